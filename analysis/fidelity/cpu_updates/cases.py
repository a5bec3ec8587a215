"""The jobs whose updates are timed: the demo's methods, on models and meshes that are fitted or held out."""

from __future__ import annotations

from pathlib import Path
from runpy import run_path
from typing import NamedTuple

from simdist import Scenario
from simdist._src.runs.scenario.overrides import override

_DEMO = run_path(str(Path(__file__).parents[3] / "scenarios" / "encoded_optimizers.py"))


class Case(NamedTuple):
    """A model's width and depth, and its mesh."""

    width: int
    depth: int
    replicas: int
    shards: int


FITTED = [
    Case(64, 2, 2, 1),
    Case(64, 6, 2, 2),
    Case(128, 6, 2, 1),
    Case(128, 3, 1, 2),
    Case(256, 2, 2, 1),
    Case(256, 2, 2, 2),
]
#: The demo, and a model with ten times its parameters.
HELD_OUT = [Case(96, 4, 2, 4), Case(320, 4, 2, 1)]


def build_methods(case: Case) -> dict[str, Scenario]:
    """Return each method in float32, and between replicas also in its selected encoding. None of them overlaps."""
    shape = {"workload.width": case.width, "workload.depth": case.depth}
    mesh = {"mesh.replicas": case.replicas, "mesh.shards": case.shards}
    wire = {f"wire.{kind}": "fp32" for kind in ("params", "grads", "factors")}
    plain = {"overlap.policy": "none", "engine": {"name": "inline"}, "network": {"topology": "star"}}
    base = override(_DEMO["scenario"](1), {**shape, **mesh, **wire, **plain})
    runs = [*((method, 32) for method in _DEMO["BEST"]), *(_DEMO["RUNS"] if case.replicas > 1 else ())]
    return {
        f"{bits}-bit {method.split()[0]}": override(base, _DEMO["build_method"](method, bits)) for method, bits in runs
    }
