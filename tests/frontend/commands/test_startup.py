"""Short commands import no heavy library that they do not use, because startup dominates a one-step run."""

from __future__ import annotations

import importlib.util
import json
import pkgutil
import subprocess
import sys
from pathlib import Path

import pytest

from simdist._src.base.settings.registry import get_import_path
from simdist._src.clock.network import topologies
from simdist._src.models import workloads
from simdist._src.training.aggregation import compressions
from simdist._src.training.optimizers import optimizers
from simdist._src.training.schedules import schedules
from simdist._src.worker.codecs import codecs

#: libraries that a one-step run on one machine has no use for
HEAVY = {
    "ray",  # other engines
    "matplotlib",
    "pandas",
    "PIL",
    "scipy",
    "fsspec",  # results elsewhere
    "jsonschema",
    "torch._dynamo",  # compilers and what they bring along
    "torch._inductor",
    "sympy",
    "torch.distributed.tensor",
    "torch.distributed.fsdp",
    "torchvision",
    "IPython",
    "pytest",
}

#: Modules and packages that only other kinds of runs and reports use.
OPTIONAL = (
    "simdist._src.extras.catalog.aggregation.attacks",
    "simdist._src.training.parallelism.privacy.mechanism",
    "simdist._src.training.parallelism.privacy.noise",
    "simdist._src.training.parallelism.privacy.per_example",
    "simdist._src.training.parallelism.privacy.sampling",
    "simdist._src.runs.privacy",
    "simdist._src.runs.privacy_accounting",
    "simdist._src.training.schedules.decentralized",
    "simdist._src.reports.compare",
    "simdist._src.reports.summary_tables",
    "simdist._src.extras.studies",
)

PLAIN_RUNS = """
import simdist
simdist.run("short.yaml", progress=False)
simdist.run("short.yaml", settings={"optimizer": {"name": "orth_dion", "lr": 0.01, "rank": 2}})
"""

PROGRAM = """
import json, sys
from simdist._src.frontend.commands.cli import app
for command in json.loads(sys.argv[1]):
    try:
        app(command)
    except SystemExit as end:
        assert not end.code, end.code
print(json.dumps([*sys.modules]))
"""

SCENARIO = """
name: short
steps: 1
workload: {name: teacher}
optimizer: {name: adamw, lr: 0.01}
mesh: {shards: 2}
"""


def loaded(*commands: tuple[str, ...], code: str = "") -> set[str]:
    """Return the modules that a new process has loaded after running ``code`` and then ``commands``."""
    arguments = [sys.executable, "-c", code + PROGRAM, json.dumps(commands)]
    done = subprocess.run(arguments, capture_output=True, text=True, check=True, timeout=300)
    return set(json.loads(done.stdout.splitlines()[-1]))


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("start_up")


@pytest.mark.slow
def test_plain_runs_load_no_attack_privacy_gossip_or_comparison(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("short.yaml").write_text(SCENARIO, encoding="utf-8")
    every = loaded(("run", "short.yaml"), code=PLAIN_RUNS)
    assert "simdist._src.training.optimizers.orth_dion" in every
    assert all(importlib.util.find_spec(name) for name in OPTIONAL)
    assert not every.intersection(OPTIONAL)


@pytest.mark.slow
def test_short_commands_import_no_heavy_library(folder: Path) -> None:
    (folder / "short.yaml").write_text(SCENARIO, encoding="utf-8")
    run = str(folder / "run")
    retime = ("retime", run, "--set", "network.bandwidth=10Mbit/s")
    every = loaded(("run", str(folder / "short.yaml"), "--out", run, "--quiet"), retime)
    assert not every & HEAVY
    assert "networkx" in every, "this looks at the right process"
    methods = [pair for registry in (optimizers, schedules, compressions) for pair in registry.items()]
    imported = {name for name, method in methods if method.__module__ in every}
    aggregators = {"median", "trimmed_mean", "mean_around_median", "powersgd", "touched_rows"}
    assert imported == {"adamw", "sgd", "lion", "every_step", *aggregators}
    assert {name for name, workload in workloads.items() if workload.__module__ in every} == {"teacher"}
    assert {name for name, codec in codecs.items() if codec.__module__ in every} == {"fp32", "bf16", "fp16", "fp64"}
    every = loaded(retime, ("report", run), ("compare", run, run), ("list",), ("list", "muon"))
    assert "torch" not in every, "these train nothing"
    every = loaded(retime)
    assert not every & {"pandas", "pyarrow.compute"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("registry", "public", "packages"),
    [
        (optimizers, "optimizers", ["training.optimizers", "extras.catalog.optimizers"]),
        (schedules, "schedules", ["training.schedules", "extras.catalog.schedules"]),
        (compressions, "aggregation", ["training.aggregation", "extras.catalog.aggregation"]),
        (codecs, "codecs", ["worker.codecs"]),
        (topologies, "network", ["clock.network"]),
        (workloads, "workloads", ["models"]),
    ],
    ids=["optimizers", "schedules", "compressions", "codecs", "topologies", "workloads"],
)
def test_every_method_module_is_listed_in_its_package(registry, public, packages):
    for name in packages:
        package = importlib.import_module(f"simdist._src.{name}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            importlib.import_module(module.name)
    package = importlib.import_module(f"simdist.{public}")
    paths = {key: get_import_path(method) for key, method in registry._entries.items()}
    assert {key: path for key, path in paths.items() if path.startswith("simdist.")} == registry._declared
    assert all(hasattr(package, exported) for exported in package.__all__)
