"""The real engines satisfy the harness invariants: reference results, sharing and communication."""

from __future__ import annotations

from functools import cache

import pytest
import torch

from simdist._src.clock.communication.descriptors import CollectiveOp
from simdist._src.engines.engine import LocalEngine
from simdist._src.extras.catalog.optimizers.ada_orth_dion import AdaOrthDion
from simdist._src.extras.catalog.optimizers.adadion_v3 import AdaDionV3
from simdist._src.extras.catalog.optimizers.dion2 import Dion2
from simdist._src.extras.catalog.optimizers.dion3 import Dion3
from simdist._src.extras.catalog.optimizers.dog import DoG
from simdist._src.extras.catalog.optimizers.frugal import Frugal
from simdist._src.extras.catalog.optimizers.nadam import NAdam
from simdist._src.extras.catalog.optimizers.signum import Signum
from simdist._src.extras.catalog.optimizers.swan import SWAN
from simdist._src.training.optimizers import MeshShape, Rule
from simdist._src.training.optimizers.adamw import AdamW
from simdist._src.training.optimizers.dion import Dion
from simdist._src.training.optimizers.lion import Lion
from simdist._src.training.optimizers.muon import Muon
from simdist._src.training.optimizers.orth_dion import OrthDion
from simdist._src.training.optimizers.sgd import SGD
from simdist._src.worker.program.transfer_labels import OWNER_OPS
from tests.engines.asked import Asked, wired
from tests.training.optimizers.harness import (
    MESHES,
    Coroutines,
    Driver,
    Outcome,
    Parameter,
    Program,
    Transfer,
    first_value,
    random_gradient,
    train,
)

PARAMETERS = [
    Parameter("a", (10, 7)),
    Parameter("b", (10, 7)),
    Parameter("c", (10, 7)),
    Parameter("d", (5, 9)),
    Parameter("e", (9, 4), "embedding"),
    Parameter("v", (7,), "vector"),
]
RULES: list[Rule] = [
    SGD(lr=0.1, momentum=0.9),
    AdamW(lr=0.1, weight_decay=0.1),
    Muon(lr=0.1),
    Muon(lr=0.1, form="gather"),
    Dion(lr=0.1, rank=2),
    Dion(lr=0.1, rank=5),
    OrthDion(lr=0.1, rank=2),
    OrthDion(lr=0.1, rank=5),
    OrthDion(lr=0.1, rank=2, right_factor="polar"),
    OrthDion(lr=0.1, rank=5, right_factor="interp", tau=0.5),
    OrthDion(lr=0.1, rank=3, right_factor="block_qr", block=2),
    OrthDion(lr=0.1, rank=2, gram_passes="auto"),
    OrthDion(lr=0.1, rank=2, orthonormalization="all_to_all"),
    OrthDion(lr=0.1, rank=2, right_factor="polar", orthonormalization="all_to_all"),
    OrthDion(lr=0.1, rank=2, right_factor="exact_svd"),
    OrthDion(lr=0.1, rank=2, right_factor="exact_svd", orthonormalization="all_to_all"),
    Dion(lr=0.1, rank=2, left_factor="rcqr"),
    Dion(lr=0.1, rank=2, left_factor="cqr", cqr_warmup=2, average_buffers_every=2),
    OrthDion(lr=0.1, rank=2, right_factor="qr_raw"),
]
#: these choose rows or ranks or take signs, which a rounding on the wire may turn round: not held to staying close
CHOOSING: list[Rule] = [
    Dion2(lr=0.1),
    Dion2(lr=0.1, scope="global"),
    Dion3(lr=0.1),
    Lion(lr=0.1),
    SWAN(lr=0.1),
    Frugal(lr=0.1, period=2),
    DoG(initial_distance=0.1, layerwise=True),
    NAdam(lr=0.1),
    Signum(lr=0.1, sign_of_zero=1),
    AdaOrthDion(lr=0.1, rank=2, rank_min=1, rank_multiple=1, step_up=1),
    AdaDionV3(lr=0.1, rank=4, rank_min=1, rank_multiple=1, align_modes=True, replica_sync="factors"),
]
OPS = {
    "all_reduce": "Reduce",
    "all_gather": "AllGather",
    "reduce_scatter": "ReduceScatter",
    "all_to_all": "AllToAll",
    "broadcast": "Broadcast",
}


class Real(Driver):
    """A real engine behind the harness' face; every payload travels in one codec."""

    def __init__(self, name: str, codec: str = "fp64", width: int = 8) -> None:
        self.name, self.width = name, width
        self.wiring = wired(codec)

    def run(self, mesh: MeshShape, program: Program, seed: int = 0) -> Outcome:
        make = LocalEngine.inline if self.name == "inline" else LocalEngine.stacked
        with make(Asked(program), mesh, self.wiring, seed) as engine:
            (done,) = engine.steps(1, 1)
            outcome = Outcome(list(engine.states), observations=done.observations)
        for op in (op for wave in done.ops for op in wave):
            if isinstance(op, CollectiveOp):
                numbers = op.payload_bytes // self.width
                size = mesh.size(op.axis)
                kind = OPS[OWNER_OPS[op.op][0] if op.op in OWNER_OPS else op.op]
                outcome.transfers.append(Transfer(kind, op.axis, size, op.purpose, op.tensor, "", numbers))
        return outcome


def booked(outcome: Outcome) -> list[tuple[object, ...]]:
    return [(t.op, t.axis, t.group, t.purpose, t.tensor, t.numbers) for t in outcome.transfers]


STEPS = 3
GRADIENT = cache(random_gradient(PARAMETERS))
HSDP = MeshShape(2, 2)


@cache
def expected_of(rule: Rule, mesh: MeshShape, measure: bool) -> Outcome:
    return train(Coroutines(), mesh, rule, PARAMETERS, GRADIENT, steps=STEPS, measure=measure)


#: each rule where both axes have members; what else a mesh changes, it changes for owners and for low ranks
PLACES = [
    *((rule, HSDP) for rule in [*RULES, *CHOOSING]),
    *((rule, mesh) for rule in (RULES[2], RULES[6]) for mesh in MESHES if mesh != HSDP),
]


@pytest.mark.slow
@pytest.mark.cover(6)
@pytest.mark.parametrize("name", ["inline", "stacked"])
@pytest.mark.parametrize(("rule", "mesh"), PLACES, ids=lambda value: getattr(value, "name", None) or str(value))
def test_engines_do_what_the_harness_does(name: str, mesh: MeshShape, rule: Rule) -> None:
    """Values, messages and what is measured."""
    expected = expected_of(rule, mesh, True)
    got = train(Real(name), mesh, rule, PARAMETERS, GRADIENT, steps=STEPS, measure=True)
    assert len(got.results) == (mesh.workers if name == "inline" else 1)
    for trained in got.results:
        for key, value in expected.results[0].parameters.items():
            torch.testing.assert_close(trained.parameters[key], value, rtol=0, atol=1e-10)
            assert torch.equal(trained.parameters[key], got.results[0].parameters[key])
    assert booked(got) == booked(expected)
    for row, other in zip(got.observations, expected.observations, strict=True):
        assert row["matrix"] == other["matrix"]
        numbers = ({k: float(v) for k, v in one.items() if k != "matrix"} for one in (row, other))
        assert next(numbers) == pytest.approx(next(numbers), abs=1e-7)


@pytest.mark.slow(quick=2)
@pytest.mark.cover(5)
@pytest.mark.parametrize("name", ["inline", "stacked"])
@pytest.mark.parametrize("rule", RULES[:-1], ids=lambda r: r.name)  # raw QR's signs are decided by rounding
@pytest.mark.parametrize(("codec", "width", "tolerance"), [("fp32", 4, 1e-5), ("bf16", 2, 0.1)])
def test_lossy_wires_stay_close_and_replicas_equal(
    name: str, rule: Rule, codec: str, width: int, tolerance: float
) -> None:
    expected = expected_of(rule, HSDP, False)
    got = train(Real(name, codec, width), HSDP, rule, PARAMETERS, GRADIENT, steps=STEPS, measure=True)
    # "auto" sees what the wire has done to a Gram matrix
    assert getattr(rule, "gram_passes", None) == "auto" or booked(got) == booked(expected)
    for trained in got.results:
        for parameter in PARAMETERS:
            value, key = expected.results[0].parameters[parameter.name], parameter.name
            moved = float((value - first_value(parameter)).norm())
            assert float((trained.parameters[key] - value).norm()) < tolerance * moved
            assert torch.equal(trained.parameters[key], got.results[0].parameters[key])
    if rule in RULES[6:8]:
        # Vbar is orthonormal by the Gram matrix that travelled, hence to its precision
        assert all(abs(row["nu"] - 1) < {"fp32": 1e-6, "bf16": 0.02}[codec] for row in got.observations)
