"""Compare the plans of drawn scenarios with their trained runs.

``python -m tests.extras.planner.drawn_plans 0 2000`` checks the seeds from 0 to 1999, and any other range works alike.
Each seed draws a method with its settings, a mesh, an overlap policy and a network. On a slow and on a fast link, the
plan must have the run's bytes and its steady step within 2%, and retiming must equal training again. Every plan and
retiming also checks the physical lower bound.
"""

import argparse
import io
import sys
import warnings
from collections import Counter
from contextlib import redirect_stderr, suppress
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from types import NoneType, UnionType
from typing import Annotated, Literal, Union, get_args, get_origin

import numpy as np

import simdist
from simdist._src.base.errors import Diverged, InputError
from simdist._src.clock.communication.algorithms import collectives
from simdist._src.clock.network.topology import Topology, find_links, topologies
from simdist._src.clock.timing.overlap.policy import overlaps
from simdist._src.extras.planner.core import plan
from simdist._src.extras.planner.model_scenarios import use_default_steps
from simdist._src.runs.builders import build_job, build_program, build_task
from simdist._src.runs.replay.core import replay
from simdist._src.runs.scenario.assumed_values import list_adaptive_parts
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.variable_length import find_variable_length_codecs
from tests.extras.planner import user_methods as own
from tests.training.aggregation.catalogue import CATALOGUE
from tests.training.optimizers.catalogue import CASES as OPTIMIZERS
from tests.training.schedules.test_invariants import CASES, DEVICE, TIMELESS, configure

TOLERANCE = 0.02
#: A run that differs from its plan is extended up to this length, since a queue can take many periods to fill.
MAX_STEPS = 1500
#: Limits the cost of a draw: the micro-batches of all workers in one cycle of its schedule.
MAX_PASSES = 24
USER_SCHEDULES = [own.EagerDiLoCo, own.StaleAverage, own.DreamDDP, own.TakingTurns, own.LateGossip]
#: Drawn more often: the default, and the schedules whose transfers outlast their steps.
FAVORED = 6 * ["every_step", "streaming_diloco"] + 2 * ["async_pipeline", "async_mesh"]


def draw_value(rng, annotation):
    """Return a small value of a field's type, or None if the type is not a simple one."""
    origin = get_origin(annotation)
    if origin is Annotated:
        return draw_value(rng, get_args(annotation)[0])
    if origin in (Union, UnionType):
        return draw_value(rng, rng.choice([one for one in get_args(annotation) if one is not NoneType]))
    if origin is Literal:
        return rng.choice(get_args(annotation))
    return rng.choice({bool: [False, True], int: range(7), float: [0.1, 0.25, 0.5, 1.0]}.get(annotation, [None]))


def draw_settings(rng, settings, kept=("lr",)):
    """Return ``settings`` with drawn values in about half of its fields, as far as its schema accepts them."""
    for name, field in type(settings).model_fields.items():
        if name not in kept and rng.random() < 0.5 and (value := draw_value(rng, field.annotation)) is not None:
            given = {key: getattr(settings, key) for key in settings.model_fields_set}
            with suppress(InputError):
                settings = type(settings)(**{**given, name: value})
    return settings


def draw_network(rng):
    name = rng.choice([*(name for name in topologies.names() if name not in ("file", "wan")), "sites", "sites", "star"])
    topology = topologies.get(name)(
        bandwidth=10 ** rng.uniform(4, 6.5),
        latency=rng.choice([0.0, 1e-5, 1e-3, 0.03]),
        collectives=rng.choice([*collectives.names(), *3 * ["ring", "nccl", "gloo"]]),
        duplex=rng.choice(["full", "full", "full", "half"]),
        workers_per_host=rng.choice([1, 1, 1, 2]),
    )
    rates = [key for key in type(topology).model_fields if key.endswith(("bandwidth", "latency", "download"))]
    return draw_settings(rng, topology, kept=(*Topology.model_fields, *rates))


def draw_changes(rng, name):
    stages = 1
    if "stages" in (CASES[name].changes or {}).get("mesh", {}) or rng.random() < 0.1:
        stages = 2
    mesh = {"replicas": rng.choice([2, 2, 3, 4]), "shards": rng.choice([1, 1, 2]), "stages": stages}
    policy = overlaps.get(rng.choice([one for one in overlaps.names() if one != "streams"]))()
    changes = {
        "mesh": {**mesh, "one_hop": rng.random() < 0.2},
        "accumulate": rng.choice([1, 1, 1, 2, 3]),
        "overlap": draw_settings(rng, policy),
        "network": draw_network(rng),
        "optimizer": {"name": rng.choice(["sgd", "sgd", "adamw"]), "lr": 0.01},
        "evaluation": {"every": 0},
        "compute": {**DEVICE, "speeds": {rng.randrange(2): 0.5} if rng.random() < 0.25 else {}},
    }
    if rng.random() < 0.25:
        optimizer = own.LionCub(lr=0.01) if rng.random() < 0.2 else rng.choice(OPTIMIZERS).rule
        changes["optimizer"] = draw_settings(rng, optimizer)
    if rng.random() < 0.25:
        methods = [own.GreedyLore(), own.Radius()] if rng.random() < 0.4 else [x.method for x in CATALOGUE.values()]
        changes["compression"] = {"replicas": draw_settings(rng, rng.choice(methods))}
    if rng.random() < 0.25:
        changes["wire"] = {"grads": rng.choice(["bf16", "int8", own.ScaledHalf()])}
    return changes


def draw_scenario(seed):
    """Return the first scenario of a seed that can be trained, and whose bytes do not depend on values."""
    rng = Random(seed)
    while True:
        is_own = rng.random() < 0.25
        name = "diloco" if is_own else rng.choice([*TIMELESS, *FAVORED])
        with suppress(InputError):
            schedule = rng.choice(USER_SCHEDULES)() if is_own else configure(name).schedule
            scenario = configure(name, schedule=draw_settings(rng, schedule), **draw_changes(rng, name))
            period = scenario.schedule.find_step_pattern(scenario.mesh.shape, MAX_STEPS).period
            if period * scenario.workers * scenario.accumulate > MAX_PASSES:
                continue
            build_program(scenario, build_job(scenario, build_task(scenario)))
            is_fixed = not (list_adaptive_parts(scenario) or find_variable_length_codecs(scenario))
            has_slow_links = find_links(scenario.network, scenario.network.network(scenario.workers))
            if is_fixed and has_slow_links and scenario.schedule.timeless:
                return scenario


def check_scenario(slow, folder, fast_rate=1e9):
    """Assert that a scenario's plans equal its runs, on its own link and at ``fast_rate``; return what was compared."""
    fast = {"network.bandwidth": fast_rate}
    planned = plan(use_default_steps(slow))
    plans = [planned, replay(planned.recorded_steps, override(slow, fast), shortcuts=True)]  # as in a ranking
    period = planned.steps
    is_steady = planned.recorded_steps.is_cycle
    pattern = slow.schedule.find_step_pattern(slow.mesh.shape, MAX_STEPS)
    first = max(pattern.startup, len(planned.startup.ends) if planned.startup else 0) if is_steady else 0

    def train(name, steps, changes):
        return simdist.run(override(slow, {**changes, "steps": steps}), folder / f"{name}-{steps}", progress=False)

    least = 2
    for periods in (least, 12, 60, 240):
        # A schedule without a period is planned over its first steps. Otherwise, some periods settle and some drain.
        start = first + periods // 2 * period if is_steady else 0
        stop = start + (periods if is_steady else 1) * period
        run = train("slow", stop + is_steady * (1 + pattern.ending + periods // 6 * period), {})
        [retimed] = run.retime(fast)
        if periods == least:
            again = train("fast", run.summary["steps"], fast)
            for column in ("simulated_seconds", "sent_bytes_total"):
                assert list(retimed.steps[column]) == list(again.steps[column]), f"retiming gives other {column}"
        ratios = []
        for estimate, steps in zip(plans, (run.steps, retimed.steps), strict=True):
            sent = np.diff(np.append(0, steps["sent_bytes_total"])[first : stop + 1 : period])
            assert (sent == estimate.ledger.total_bytes).all(), f"planned {estimate.ledger.total_bytes} B, sent {sent}"
            ends = np.append(0.0, steps["simulated_seconds"])
            ratios.append(float(estimate.step_seconds * (stop - start) / (ends[stop] - ends[start])))
        if all(abs(ratio - 1) <= TOLERANCE for ratio in ratios):
            return "steady period" if is_steady else "first steps"
        if not is_steady or 5 * stop > MAX_STEPS:
            break
    raise AssertionError(f"the plans take {ratios} times the steps {start + 1} to {stop} on the slow and the fast link")


def check_seed(seed, folder):
    """Check the scenario of a seed, and return what was compared."""
    with warnings.catch_warnings(), redirect_stderr(io.StringIO()):
        warnings.simplefilter("ignore")  # drawn settings are often unwise
        try:
            return check_scenario(draw_scenario(seed), folder, 10 ** Random(-1 - seed).uniform(6.5, 10))
        except Diverged:
            return "diverged"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("start", type=int, help="the first seed")
    parser.add_argument("stop", type=int, help="the seed after the last")
    arguments = parser.parse_args()
    outcomes = Counter()
    for seed in range(arguments.start, arguments.stop):
        with TemporaryDirectory() as folder:
            try:
                outcome = check_seed(seed, Path(folder))
            except Exception as error:  # a long run reports all its failures
                outcome = f"failed: {type(error).__name__}: {error}"
        outcomes[outcome.partition(":")[0]] += 1
        print(f"seed {seed}: {outcome}", flush=True)
    print(dict(outcomes))
    return bool(outcomes["failed"])


if __name__ == "__main__":
    sys.exit(main())
