"""A user's copy of a built-in method, and a subclass that only wraps its methods, tie with the original."""

import inspect
import random
import re
from pathlib import Path

import pytest

import simdist
from simdist._src.base.settings import Settings
from simdist._src.base.settings.registry import load_file
from simdist._src.extras.planner.core import plan
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.training.optimizers.torch_bridge.adapter import TorchOptimizer
from simdist._src.worker.codecs import codec_named
from simdist.aggregation import Aggregation
from simdist.errors import InputError
from simdist.optimizers import OrthDion
from tests.training.aggregation import catalogue as compressors
from tests.training.optimizers import catalogue as optimizers
from tests.training.schedules import test_invariants as schedule_cases
from tests.worker.codecs import catalogue as codecs

MAIN_METHODS = {"update", "mean", "combine", "encode", "decode", "program", "build_program"}
#: An override of this hook selects another exchange, in which every replica receives the whole factor.
OTHER_PROTOCOLS = {"exchange_factor"}
RESULTS = ("params_sha256", "final_val_loss", "sent_bytes_total", "simulated_seconds")
BASE = {
    "steps": 3,
    "workload": {"name": "teacher", "matrices": 6, "rows": 12, "columns": 12},
    "optimizer": {"name": "adamw", "lr": 0.01},
    "network": {"bandwidth": "10Mbit/s", "latency": "100us"},
    "compute": {"device": "custom", "peak_flops": 1e7, "mfu": 1.0},
}
RULES = {case.id: case.rule for case in optimizers.CASES if not isinstance(case.rule, TorchOptimizer)}
RULES["orth_dion int4"] = OrthDion(lr=0.1, rank=2, factor_codec="int4")
CASES = [
    *(("optimizer", name) for name in RULES),
    *(("compression.replicas", name) for name in compressors.CATALOGUE),
    *(("wire.grads", name) for name in codecs.CATALOGUE),
    *(("schedule", name) for name in schedule_cases.CASES),
]


def write_subclass(cls, rng):
    """Return the source of a subclass that wraps the main methods and a random half of the others."""
    lines = ["import functools", f"from {cls.__module__} import {cls.__name__} as Base", f"class {cls.__name__}(Base):"]
    for name in sorted({*dir(cls)} - {*dir(Settings), *OTHER_PROTOCOLS}):
        method = inspect.getattr_static(cls, name)
        if inspect.isfunction(method) and not name.startswith("_") and (name in MAIN_METHODS or rng.random() < 0.5):
            define, wait = ("async def", "await ") if inspect.iscoroutinefunction(method) else ("def", "")
            lines.append(f"    @functools.wraps(Base.{name}, assigned=())")
            lines.append(f"    {define} {name}(self, *args, **kwargs): return {wait}super().{name}(*args, **kwargs)")
    return "\n".join(lines)


def write_copy(cls):
    """Return the source of the class's whole module, without its registrations."""
    return re.sub(r"(?m)^@\w+\.register\(.*\n", "", Path(inspect.getfile(cls)).read_text("utf-8"))


def configure(key, name, rng):
    """Return a scenario with the built-in method, and that method."""
    if key == "schedule":
        scenario = schedule_cases.configure(name)
        return scenario, scenario.schedule
    if key == "optimizer":
        method = RULES[name]
    else:
        method = codec_named(name) if key == "wire.grads" else compressors.CATALOGUE[name].method
    meshes = [{"replicas": 2, "one_hop": True}, {"replicas": 2, "shards": 2}, {"replicas": 3}]
    mesh = {"replicas": 5} if isinstance(method, Aggregation) and method.whole else rng.choice(meshes)
    return override(Scenario.from_dict({**BASE, "mesh": mesh}), {key: method}), method


def measure(scenario, folder):
    """Return the losses, bytes and times of a run and of a plan, under each overlap policy."""
    run = simdist.run(scenario, folder, progress=False)
    results = {key: run.summary[key] for key in RESULTS}
    if not scenario.schedule.timeless:
        return results
    # DDP's buckets need unsharded parameters.
    policies = ["none", "fsdp", "dataflow", *(["ddp"] if scenario.mesh.shards == 1 else [])]
    results["retimed"] = [one.summary["simulated_seconds"] for one in run.retime({"overlap.policy": policies})]
    results["planned"] = [measure_plan(override(scenario, {"overlap.policy": name})) for name in policies]
    return results


def measure_plan(scenario):
    try:
        estimate = plan(scenario)
    except InputError:  # the method reads values, which its copy must then do too
        return None
    return estimate.step_seconds, estimate.ledger.total_bytes


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize(("key", "name"), CASES)
def test_copy_and_subclass_tie_with_the_original(key, name, tmp_path):
    rng = random.Random(f"{key} {name}")
    scenario, method = configure(key, name, rng)
    expected = measure(scenario, tmp_path / "original")
    for kind, source in {"subclass": write_subclass(type(method), rng), "copy": write_copy(type(method))}.items():
        file = tmp_path / f"own_{kind}.py"
        file.write_text(source, "utf-8")
        own = getattr(load_file(file), type(method).__name__)(**method.model_dump(exclude_unset=True))
        assert measure(override(scenario, {key: own}), tmp_path / kind) == expected, file
