"""Training results of every cataloged optimizer are independent of the number and identity of workers.

See ``test_invariants_inputs.py`` for invariants about gradients, state and inputs.
"""

from __future__ import annotations

from typing import Any

import pytest
import torch

from simdist._src.base.settings.contributed import METHODS
from simdist._src.training.optimizers import MeshShape, optimizers
from simdist._src.training.optimizers.sam import SAM
from tests.training.optimizers.catalogue import CASES, Case, Limit, with_owners
from tests.training.optimizers.harness import DRIVERS, Cohort, Driver, Parameter, random_gradient, train
from tests.training.optimizers.invariant_runs import (
    ALONE,
    EVERYWHERE,
    FINELY,
    GRADIENT,
    PARAMETERS,
    SMALL,
    STEPS,
    bits,
    differing,
    identical_run,
    in_turn,
    joint_run,
    over_runs,
    random_run,
    watched_run,
)

MANY = [(driver, mesh) for driver, mesh in EVERYWHERE if mesh.workers > 1]
REPLICAS = [(driver, mesh) for driver, mesh in EVERYWHERE if mesh.replicas > 1]


def test_every_registered_optimizer_is_in_the_catalogue() -> None:
    # SAM needs a loss, which this harness lacks: see test_sam.py. Contributed methods are in
    # tests/extras/catalog/contrib.
    known = {SAM, *(type(case.rule) for case in CASES)}
    missing = [name for name, rule in optimizers.items() if rule not in known and name not in METHODS["optimizer"]]
    assert not missing, f"add a line to tests/training/optimizers/catalogue.py for {', '.join(missing)}"


def test_names_in_the_catalogue_are_unique() -> None:
    assert len({case.id for case in CASES}) == len(CASES)


def apart(results: list[Any], expected: Any) -> dict[str, float]:
    """How far any worker's parameters are from those expected."""
    return {
        name: max(float((trained.parameters[name] - value).abs().max()) for trained in results)
        for name, value in expected.parameters.items()
    }


def agree(results: list[Any], expected: Any, tolerance: float) -> None:
    distances = apart(results, expected)
    assert all(distance <= tolerance for distance in distances.values()), f"{distances}; expected at most {tolerance}"


def single(case: Case, mesh: MeshShape) -> MeshShape:
    """One worker; where the number of shards matters by design, one replica with as many shards."""
    return ALONE if case.sharded is not None else MeshShape(1, mesh.shards)


@pytest.mark.slow(quick=7)
@pytest.mark.cover(31)
@over_runs(
    [*EVERYWHERE, FINELY],
    only=lambda case, mesh: mesh == single(case, mesh) or mesh.replicas == 1 or case.replicated is not None,
)
def test_many_workers_match_one_worker_on_the_mean_gradient(case: Case, driver: Driver, mesh: MeshShape) -> None:
    """Sharded is unsharded, and replicas are one."""
    promised = [1e-10, case.sharded if mesh.shards > 1 else None, case.replicated if mesh.replicas > 1 else None]
    expected = joint_run(case.rule, mesh, single(case, mesh)).results[0]
    agree(random_run(case.rule, mesh, driver).results, expected, max(one for one in promised if one is not None))


@pytest.mark.slow(quick=17)
@pytest.mark.parametrize("case", CASES, ids=[case.id for case in CASES])
def test_cases_without_a_tolerance_depend_on_the_mesh(case: Case) -> None:
    """What the catalogue says to depend on the workers does; otherwise write the tolerance there."""
    shards, replicas, both = MeshShape(1, 4), MeshShape(4, 1), MeshShape(2, 2)
    cohort = DRIVERS[-1]
    found = {}
    if case.sharded is None:
        one = joint_run(case.rule, shards, ALONE).results[0]
        found["sharded"] = apart(random_run(case.rule, shards, cohort).results, one)
    if case.replicated is None:
        one = joint_run(case.rule, replicas, ALONE).results[0]
        found["replicated"] = apart(random_run(case.rule, replicas, cohort).results, one)
    if case.identical is None:
        one = identical_run(case.rule, single(case, both)).results[0]
        found["identical"] = apart(identical_run(case.rule, both).results, one)
    assert all(max(distances.values()) > 1e-8 for distances in found.values()), found


@pytest.mark.slow(quick=5)
@pytest.mark.cover(49)
@over_runs(REPLICAS)
def test_replicas_are_bitwise_equal(case: Case, driver: Driver, mesh: MeshShape) -> None:
    results = random_run(case.rule, mesh, driver).results
    for i, trained in enumerate(results):
        for at, (x, assignment) in enumerate(zip(trained.shards, trained.assignments, strict=True)):
            copies = (
                list(x) if isinstance(driver, Cohort) else [results[w].shards[at] for w in mesh.group("replicas", i)]
            )
            assert all(torch.equal(copy, copies[0]) for copy in copies), assignment.stack.title


def with_identical_workers(case: Case, mesh: MeshShape) -> bool:
    """On all meshes, but where the promises for other gradients include this one a single mesh will do."""
    included = None not in (case.sharded, case.replicated)
    return case.identical is not None and mesh != single(case, mesh) and (not included or mesh == MeshShape(2, 4))


@pytest.mark.slow(quick=6)
@pytest.mark.cover(31)
@over_runs(MANY, only=with_identical_workers)
def test_identical_workers_match_a_single_worker(case: Case, driver: Driver, mesh: MeshShape) -> None:
    assert case.identical is not None
    expected = identical_run(case.rule, single(case, mesh)).results[0]
    agree(identical_run(case.rule, mesh, driver).results, expected, case.identical)


@pytest.mark.slow(quick=14)
@pytest.mark.cover(180)
@over_runs([*EVERYWHERE, FINELY], only=lambda case, mesh: case.sent is not None)
def test_bytes_match_the_closed_form(case: Case, driver: Driver, mesh: MeshShape) -> None:
    """DDP, FSDP, HSDP and one worker, with uneven shards, empty ones, and dummies."""
    assert case.sent is not None
    outcome = random_run(with_owners(case.rule), mesh, driver)
    stacks = [assignment.stack for assignment in outcome.results[0].assignments]
    expected = STEPS * sum(case.sent(*stack.shape, len(stack.names), mesh) for stack in stacks)
    assert outcome.sent(factors=4, statistics=4, grads=4, params=4, packed=1) == pytest.approx(expected, rel=1e-12)


@pytest.mark.slow(quick=4)
@pytest.mark.parametrize("case", CASES, ids=[case.id for case in CASES])
def test_drivers_agree_on_transfers_and_flops(case: Case) -> None:
    """One coroutine per worker or one for all: the same collectives in the same order, the same work."""
    one, other = (random_run(case.rule, MeshShape(2, 2), driver) for driver in DRIVERS)
    assert one.transfers == other.transfers
    assert one.flops == other.flops


@pytest.mark.slow(quick=42)
@over_runs([*EVERYWHERE, FINELY])
def test_dummies_and_padding_rows_stay_zero(case: Case, driver: Driver, mesh: MeshShape) -> None:
    """In parameters, and in whatever of the state has their shape."""
    outcome = random_run(case.rule, mesh, driver)
    for i, trained in enumerate(outcome.results):
        for assignment, x in zip(trained.assignments, trained.shards, strict=True):
            stack, mine = assignment.stack, f"worker {i}, {assignment.stack.title},"
            for path, value in bits(outcome):
                if not path.startswith(mine) or not isinstance(value, torch.Tensor) or value.shape[-3:] != x.shape[-3:]:
                    continue
                assert not value[..., len(stack.names) :, :, :].any(), f"{path}: dummies"
                for at, part in enumerate(value.unbind(1) if isinstance(driver, Cohort) else [value]):
                    shard = at if isinstance(driver, Cohort) else mesh.place("shards", i)
                    real = max(0, stack.shape[0] - shard * stack.rows)
                    assert not part[..., real:, :].any(), f"{path}: padding rows of shard {shard}"


@pytest.mark.slow(quick=7)
@pytest.mark.cover(29)
@in_turn
def test_training_is_bitwise_deterministic(case: Case, driver: Driver, mesh: MeshShape) -> None:
    first, (again, _) = random_run(case.rule, mesh, driver), watched_run(case.rule, mesh, driver)
    assert not differing(first, again)
    assert first.transfers == again.transfers


@pytest.mark.slow(quick=4)
@pytest.mark.cover(24)
@in_turn
def test_diagnostics_do_not_change_results_or_traffic(case: Case, driver: Driver, mesh: MeshShape) -> None:
    plain = random_run(case.rule, mesh, driver)
    measured = train(driver, mesh, case.rule, PARAMETERS, GRADIENT, steps=STEPS, measure=True)
    assert not differing(plain, measured)
    assert plain.transfers == measured.transfers
    assert plain.flops == measured.flops


LIMITS = [(case.id, limit) for case in CASES for limit in case.same_as]


@pytest.mark.slow(quick=6)
@pytest.mark.cover(26)
@pytest.mark.parametrize(("driver", "mesh"), SMALL, ids=["inline", "stacked"])
@pytest.mark.parametrize(
    "limit", [limit for _, limit in LIMITS], ids=[f"{name}-is-{limit.other.name}" for name, limit in LIMITS]
)
def test_limiting_cases_match_the_equivalent_optimizer(limit: Limit, driver: Driver, mesh: MeshShape) -> None:
    assert limit.rule != limit.other
    parameters = [Parameter(name, limit.shape) for name in "abc"]
    one, other = (
        train(driver, mesh, rule, parameters, random_gradient(parameters), steps=STEPS)
        for rule in (limit.rule, limit.other)
    )
    agree(one.results, other.results[0], limit.tolerance)
