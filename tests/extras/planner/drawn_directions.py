"""Check that worse conditions never shorten a step, on drawn models, GPUs, meshes, methods and networks.

``python -m tests.extras.planner.drawn_directions 0 1000`` checks the seeds from 0 to 999. Each seed plans one set-up
from a dry run, and replays it with less bandwidth, more latency, a slower device and one condition that varies. It also
replays it with a condition that never occurs, which must change nothing. Where ``overlap.buckets: auto`` changes its
number with the latency, two closely spaced links on both sides of that change are compared under the varying condition.

A step that gets shorter by over 1% fails, unless :data:`FIXED_SELECTION` removes the gain.
"""

import argparse
import io
import math
import sys
import warnings
from collections import Counter
from contextlib import redirect_stderr, suppress
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import NamedTuple

import pytest

import simdist
from simdist._src.runs.replay.core import replay
from simdist._src.runs.replay.recording import Sample
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.timing_builders import build_step_simulator
from simdist.errors import InputError

TOLERANCE = 0.01
#: A systematic gain shows in few draws. A single one would count its whole gain as uncertainty.
SAMPLE = Sample(draws=4, periods=1)
#: The ratio of two closely spaced latencies. Finding them takes ten choices of buckets, too many for large meshes.
CLOSE_RATIO = 1.02
MAX_BISECTED_WORKERS = 16
MODELS = {"gpt2-124m": {}, "llama3.2-1b": {}, "llama3-8b": {"workload.depth": 8}}
DEVICES = ["h100", "h100", "a100", "b200", "mi300x", "rtx4090"]
OPTIMIZERS = ["adamw", "adamw", "muon", "dion", "orth_dion"]
LOCAL_SCHEDULES = [
    {"name": "diloco", "every": 3},
    {"name": "local_sgd", "every": 2},
    {"name": "streaming_diloco", "every": 4, "fragments": 2, "delay": 1},
    {"name": "gossip"},
]
OVERLAPS = [
    {"policy": "none"},
    {"policy": "fsdp"},
    {"policy": "ddp"},
    {"policy": "dataflow", "buckets": 4},
    *2 * [{"policy": "dataflow", "buckets": "auto"}],
]
#: NCCL ignores distance when it picks an algorithm, so a worse link can get a better one. This switches that off.
FIXED_SELECTION = {"network.collectives": "nccl(algorithm=ring,protocol=simple)"}


class Gain(NamedTuple):
    """The fraction of a step that a worse condition saves, and whether NCCL's selection explains it."""

    condition: str
    fraction: float
    is_explained: bool


def draw_network(rng, shards):
    """Return the default servers at a drawn rate, sites with one replica each, or another topology."""
    kind = rng.choice(["servers", "servers", "sites", "sites", "sites", "other"])
    if kind == "servers":
        return {"network.bandwidth": rng.choice([25e9, 100e9, 200e9, 400e9, 800e9])}
    rate = 10 ** rng.uniform(8, 11.6)
    if kind == "sites":
        network = {"topology": "sites", "site_size": shards, "latency": rng.choice([1e-4, 1e-3, 0.01, 0.03])}
    else:
        network = {"topology": rng.choice(["star", "two-level", "fat-tree"]), "latency": rng.choice([2e-6, 5e-5, 1e-3])}
    collectives = rng.choice(["nccl", "nccl", "nccl", "ring", "auto", "gloo"])
    return {"network": {**network, "bandwidth": rate, "collectives": collectives}}


def draw_plan(rng, max_workers):
    """Return the first drawn plan that is valid."""
    while True:
        model = rng.choice([*MODELS])
        mesh = {"replicas": rng.choice([1, 2, 2, 3, 4, 8]), "shards": rng.choice([1, 4, 8, 8, 16, 32, 128])}
        if rng.random() < 0.2:
            mesh[rng.choice(["stages", "tensor"])] = 2
        size = mesh["shards"] * mesh.get("stages", 1) * mesh.get("tensor", 1)
        schedule = rng.choice(LOCAL_SCHEDULES) if rng.random() < 0.35 else {"name": "every_step"}
        network = draw_network(rng, size)
        # Only NCCL on its usual servers has a closed form for hundreds of workers that differ.
        is_cheap = "network" not in network and "stages" not in mesh and schedule["name"] != "gossip"
        if not 1 < size * mesh["replicas"] <= (max_workers if is_cheap else max_workers // 8):
            continue
        settings = {
            **MODELS[model],
            **{f"mesh.{axis}": value for axis, value in mesh.items()},
            **network,
            "compute.device": rng.choice(DEVICES),
            "optimizer": rng.choice(OPTIMIZERS),
            "schedule": schedule,
            "overlap": rng.choice(OVERLAPS),
            "accumulate": 4 if "stages" in mesh else rng.choice([1, 1, 2]),
        }
        with suppress(InputError):
            return simdist.plan(model, settings)


def write_trace(path, rows, **settings):
    path.write_text("seconds,factor\n" + "".join(f"{seconds!r},{factor}\n" for seconds, factor in rows))
    return {"network.trace": {"path": str(path), **settings}}


def draw_worse_conditions(rng, plan, folder):
    """Return overrides by name. The last varies, and those that are marked ``first steps`` do not last."""
    network = plan.scenario.network
    step = plan.step_seconds
    worker = rng.randrange(plan.scenario.workers)
    dip = [(0.0, rng.choice([1, 0.2])), (rng.uniform(0.1, 1) * step, 0.5), (1.5 * step, 1)]
    varying = {
        "jitter": {"network.jitter": {"sigma": rng.choice([0.05, 0.3]), "every": step * rng.choice([0.3, 5, 1000])}},
        "trace": write_trace(folder / "dip.csv", dip, period=4 * step),
        "trace, first steps": write_trace(folder / "dip.csv", dip),
        "outage, first steps": {"network.outages": [{"start": rng.random() * step, "duration": rng.random() * step}]},
        "lognormal": {"compute.stragglers": {"name": "lognormal", "sigma": rng.choice([0.02, 0.3])}},
        "occasional": {"compute.stragglers": {"name": "occasional", "probability": 0.002, "factor": 5}},
    }
    name = rng.choice([*varying])
    slower = [{"compute.speeds": {worker: rng.choice([0.5, 0.9])}}, {"compute.scale": rng.choice([1.1, 2])}]
    return {
        "bandwidth": {"network.bandwidth": network.bandwidth * rng.choice([0.25, 0.5, 0.9])},
        "latency": {"network.latency": network.latency * rng.choice([1.2, 2, 10])},
        "device": rng.choice(slower),
        name: varying[name],
    }


def draw_idle_condition(rng, folder):
    """Return overrides that change nothing in the first day."""
    return rng.choice(
        [
            {"network.outages": [{"start": 1e5, "duration": 60}]},
            write_trace(folder / "constant.csv", [(0.0, 1), (0.01, 1)], period=0.02),
            write_trace(folder / "late.csv", [(0.0, 1), (1e9, 0.1)]),
            {"compute.stragglers": {"name": "occasional", "probability": 0, "factor": 10}},
            {"compute.stragglers": {"name": "lognormal", "sigma": 0}},
        ]
    )


def time_pair(recording, scenario, changes):
    """Return the replays without and with ``changes``."""
    return [replay(recording, one, shortcuts=True, sample=SAMPLE) for one in (scenario, override(scenario, changes))]


def measure_gain(recording, scenario, changes):
    """Return the fraction of a step that ``changes`` save beyond the uncertainty of both times."""
    before, after = time_pair(recording, scenario, changes)
    return 1 - (after.step_seconds + after.step_error + before.step_error) / before.step_seconds


def explain_gain(recording, scenario, changes):
    """Return whether ``changes`` save time only because of NCCL's selection."""
    is_nccl = scenario.network.collectives.startswith("nccl")
    return is_nccl and measure_gain(recording, override(scenario, FIXED_SELECTION), changes) <= TOLERANCE


def find_bucket_change(step, scenario, low, high):
    """Return two closely spaced latencies within a range at which ``auto`` differs; None if its ends agree."""

    def choose(latency):
        return build_step_simulator(override(scenario, {"network.latency": latency})).choose_buckets(step)

    if (first := choose(low)) == choose(high):
        return None
    while high > CLOSE_RATIO * low:
        middle = math.sqrt(low * high)
        low, high = (middle, high) if choose(middle) == first else (low, middle)
    return low, high


def check_seed(seed, folder, max_workers=512):
    """Check a seed's idle condition, and return its gains. One that is not explained is a failure."""
    rng = Random(seed)
    with warnings.catch_warnings(), redirect_stderr(io.StringIO()):
        warnings.simplefilter("ignore")  # drawn settings are often unwise
        plan = draw_plan(rng, max_workers)
        cycle = plan.recorded_steps
        first_steps = cycle.select([*range(1, plan.steps + 1)] * 2)
        idle = draw_idle_condition(rng, folder)
        for recording in (cycle, first_steps):
            expected, found = time_pair(recording, plan.scenario, idle)
            tolerance = 1e-6 * expected.step_seconds + expected.step_error
            assert found.step_seconds == pytest.approx(expected.step_seconds, abs=tolerance), idle
        worse = draw_worse_conditions(rng, plan, folder)
        cases = {name: (plan.scenario, changes) for name, changes in worse.items()}
        varied = override(plan.scenario, [*worse.values()][-1])
        latency = varied.network.latency
        if varied.workers <= MAX_BISECTED_WORKERS and (
            links := find_bucket_change(plan.ops[0], varied, latency / 10, latency * 100)
        ):
            cases["close latency"] = override(varied, {"network.latency": links[0]}), {"network.latency": links[1]}
        gains = []
        for name, case in cases.items():
            recording = first_steps if name.endswith("first steps") else cycle
            if (fraction := measure_gain(recording, *case)) > TOLERANCE:
                gains.append(Gain(name, round(fraction, 4), explain_gain(recording, *case)))
        return gains


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("start", type=int, help="the first seed")
    parser.add_argument("stop", type=int, help="the seed after the last")
    parser.add_argument("--max-workers", type=int, default=512, help="the largest mesh")
    arguments = parser.parse_args()
    outcomes = Counter()
    for seed in range(arguments.start, arguments.stop):
        with TemporaryDirectory() as folder:
            try:
                gains = check_seed(seed, Path(folder), arguments.max_workers)
                assert all(gain.is_explained for gain in gains), gains
                outcomes.update([f"{one.condition}: selection" for one in gains] or ["no gain"])
                print(f"seed {seed}: {gains or 'no gain'}", flush=True)
            except Exception as error:  # a long run reports all its failures
                outcomes["failed"] += 1
                print(f"seed {seed}: failed: {type(error).__name__}: {error}", flush=True)
    print(dict(outcomes))
    return bool(outcomes["failed"])


if __name__ == "__main__":
    sys.exit(main())
