"""Compare optimizers with the outputs of public implementations in ``recorded_outputs.py``."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
import torch
from torch import Tensor

from simdist._src.extras.catalog.optimizers import frugal
from simdist._src.extras.catalog.optimizers.adadion import AdaDionV1, AdaDionV2
from simdist._src.extras.catalog.optimizers.adadion_v3 import AdaDionV3
from simdist._src.extras.catalog.optimizers.dion2 import Dion2
from simdist._src.extras.catalog.optimizers.dion3 import Dion3
from simdist._src.extras.catalog.optimizers.ef21_muon import EF21Muon
from simdist._src.extras.catalog.optimizers.frugal import Frugal
from simdist._src.extras.catalog.optimizers.muon_bp import MuonBP
from simdist._src.extras.catalog.optimizers.normuon import NorMuon
from simdist._src.extras.catalog.optimizers.numuon import NuMuon
from simdist._src.extras.catalog.optimizers.swan import SWAN
from simdist._src.training.optimizers import MeshShape, Rule, stacks
from simdist._src.training.optimizers.adamw import AdamW
from simdist._src.training.optimizers.dion import Dion
from simdist._src.training.optimizers.low_rank import adaptive_rank
from simdist._src.training.optimizers.low_rank import power_iteration as low_rank
from simdist._src.training.optimizers.orth_dion import OrthDion
from tests.reference_inputs import gradient, sums
from tests.training.optimizers.harness import Cohort, Coroutines, Driver, Parameter, first_value, train
from tests.training.optimizers.recorded_outputs import COMMITS, MOVED

LR = 0.1
EVEN = ((10, 4), (4, 10), (8, 8))
SMALL, LARGE = ((9, 5), (5, 9), (6, 6)), ((96, 80), (80, 96), (72, 72))


@dataclass(frozen=True)
class Method:
    """A rule in the setting that is its public code's, the matrices that were trained, and the mesh.

    Without a mesh one worker was, which any number of replicas must equal that see its gradients.
    """

    rule: Rule
    shapes: tuple[tuple[int, int], ...] = SMALL
    mesh: MeshShape | None = None


METHODS = {
    "normuon": Method(NorMuon(lr=LR)),
    "microsoft's normuon": Method(
        NorMuon(lr=LR, convention="sum", nesterov=False, coefficients="polar_express", scale="spectral")
    ),
    "dion": Method(Dion(lr=LR, rank_fraction=0.5)),
    "dion2": Method(Dion2(lr=LR)),
    "dion3": Method(Dion3(lr=LR)),
    "orth_dion raw": Method(OrthDion(lr=LR, rank=3, left_side="rows", right_factor="qr_raw")),
    "orth_dion": Method(OrthDion(lr=LR, rank=3, left_side="rows")),
    "adadion_v1": Method(AdaDionV1(lr=LR), LARGE),
    "adadion_v2": Method(AdaDionV2(lr=LR), LARGE),
    "adadion_v3": Method(AdaDionV3(lr=LR), LARGE),
    "muon_bp, two shards": Method(MuonBP(lr=LR, convention="ema", block_lr=LR / 2), EVEN, MeshShape(1, 2)),
    "numuon": Method(NuMuon(lr=LR, scale="spectral_clipped")),
    "ef21_muon": Method(EF21Muon(lr=LR, codec="sign", kernel="svd", scale="none")),
    "swan": Method(SWAN(lr=LR, ns_steps=6)),
    "frugal": Method(Frugal(lr=LR, density=0.5, period=3, stateless_lr_scale=0.5)),
    "dion, two replicas": Method(Dion(lr=LR, rank_fraction=0.25), EVEN, MeshShape(2, 1)),
    "dion, two shards": Method(Dion(lr=LR, rank_fraction=0.25), EVEN, MeshShape(1, 2)),
    "dion2, two shards": Method(Dion2(lr=LR), SMALL, MeshShape(1, 2)),
    "dion3, two shards": Method(Dion3(lr=LR, rescale="shard"), SMALL, MeshShape(1, 2)),
    "microsoft's normuon, two shards": Method(
        NorMuon(
            lr=LR,
            convention="sum",
            nesterov=False,
            coefficients="polar_express",
            scale="spectral",
            rescale="shard",
        ),
        SMALL,
        MeshShape(1, 2),
    ),
}


@pytest.fixture
def _drawn(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hand out what public code was handed for random matrices."""
    for module in (low_rank, adaptive_rank):
        monkeypatch.setattr(module, "normal", lambda shape, *_, **__: gradient(shape, 7))
    monkeypatch.setattr(frugal, "draw_permutation", lambda n, seed, name, step: torch.arange(n).roll(step))


WHERE = [(Coroutines(), MeshShape(1, 1)), (Cohort(), MeshShape(4, 1))]
RUNS = [
    pytest.param(name, driver, method.mesh or mesh, id=f"{name}-{driver.name}")
    for name, method in METHODS.items()
    for driver, mesh in WHERE
]


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.usefixtures("_drawn")
@pytest.mark.parametrize("steps", [1, 10])
@pytest.mark.parametrize(("name", "driver", "mesh"), RUNS)
def test_update_matches_the_public_implementation(name: str, driver: Driver, mesh: MeshShape, steps: int) -> None:
    method = METHODS[name]
    parameters = [Parameter(str(i), shape) for i, shape in enumerate(method.shapes)]

    def own(parameter: str, step: int, worker: int) -> Tensor:
        return gradient(method.shapes[int(parameter)], step, worker if method.mesh else 0)

    trained = train(driver, mesh, method.rule, parameters, own, steps=steps).results[0]
    moved = torch.stack([sums(trained.parameters[p.name] - first_value(p)) for p in parameters])
    printed = torch.tensor([*map(float, MOVED[name].split())], dtype=torch.float64)
    torch.testing.assert_close(moved.flatten(), printed.chunk(2)[steps > 1], rtol=2e-6, atol=2e-6)


def test_every_recorded_output_has_a_source_commit() -> None:
    assert set(COMMITS) == set(MOVED) == set(METHODS)


@pytest.mark.parametrize("small", [(63, 80), (64, 1025)], ids=str)
def test_adadion_v3_leaves_small_and_elongated_matrices_to_adamw(small: tuple[int, int]) -> None:
    """``benchmark/adadion_v3/adadion_v3.py``, line 221; its AdamW has betas of its own."""
    rule = AdaDionV3(lr=LR, weight_decay=0.5)
    parameters = [Parameter("taken", (64, 1024)), Parameter("left", small)]
    taken, left = stacks(rule, parameters, MeshShape(1, 1))
    assert taken.rule is rule
    assert isinstance(left.rule, AdamW)
    assert (left.rule.betas, left.stack.decay) == ((0.9, 0.999), 0.5)
