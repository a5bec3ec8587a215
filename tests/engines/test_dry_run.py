"""Dry runs produce the same descriptors as real runs for every optimizer, compressor and codec."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from simdist._src.clock.communication.descriptors import StepOps
from simdist._src.engines.dry_run import META, make_meta_engine, make_meta_worker, meta_random_mode
from simdist._src.engines.engine import LocalEngine
from simdist._src.runs.builders import build_job, build_wiring
from simdist._src.runs.scenario import CompressionSettings, MeshSettings, Scenario, WireSettings
from simdist._src.worker.program.state_serialization import iter_tensors
from simdist.optimizers import SGD, AdaDionV2, AdaOrthDion, MuonBP, OrthDion, Rule
from simdist.program.random import normal, stream
from simdist.workloads import Teacher
from tests.training.aggregation.catalogue import CATALOGUE as COMPRESSIONS
from tests.training.optimizers.catalogue import CASES
from tests.worker.codecs.catalogue import CATALOGUE as CODECS

MESHES = [(1, 4), (4, 1), (2, 2)]
CPU = torch.device("cpu")
#: all but the rule whose rank follows values in a few steps: see test_ops_at_the_initial_rank_match_a_real_run
RULES = [case for case in CASES if case.id != "ada_orth_dion"]


def scenario(mesh: tuple[int, int], **changes: Any) -> Scenario:
    replicas, shards = mesh
    return Scenario(
        **{
            "workload": Teacher(rows=10, columns=7, matrices=3),
            "mesh": MeshSettings(replicas=replicas, shards=shards),
            "optimizer": SGD(lr=0.1),
            **changes,
        }
    )


def steps_of(found: Scenario, device: torch.device, steps: int) -> tuple[list[StepOps], Any]:
    """Return the descriptors of some steps, and the first worker's state after them."""
    job = build_job(found, found.workload.build(found.seed, found.torch_dtype, device))
    program: Any = found.schedule.program(job)
    wiring, mesh = build_wiring(found), found.mesh.shape
    if device == CPU:
        with LocalEngine.inline(program, mesh, wiring, found.seed) as engine:
            return [one.ops for one in engine.steps(1, steps)], engine.states[0]
    with meta_random_mode(), make_meta_engine(program, mesh, wiring, found.seed) as engine:
        return [one.ops for one in engine.steps(1, steps)], engine.states[0]


def check(found: Scenario, steps: int = 2) -> None:
    planned, state = steps_of(found, META, steps)
    run, real = steps_of(found, CPU, steps)
    assert planned == run
    # what a worker holds has the shapes and number formats of the real thing
    shapes = [[(tuple(x.shape), x.dtype) for x in iter_tensors(one)] for one in (state, real)]
    assert shapes[0] == shapes[1]


def turns(count: int) -> list[tuple[int, tuple[int, int]]]:
    """Return every case on the mesh with both axes, and on one of the other two in turn."""
    return [(i, mesh) for i in range(count) for mesh in (MESHES[i % 2], MESHES[2])]


@pytest.mark.slow
@pytest.mark.cover(10)
@pytest.mark.parametrize(("number", "mesh"), turns(len(RULES)))
def test_optimizer_ops_match_a_real_run(number: int, mesh: tuple[int, int]) -> None:
    check(scenario(mesh, optimizer=RULES[number].rule))


METHODS = list(COMPRESSIONS)


@pytest.mark.slow
@pytest.mark.cover(8)
@pytest.mark.parametrize(("number", "mesh"), turns(len(METHODS)))
def test_compression_ops_match_a_real_run(number: int, mesh: tuple[int, int]) -> None:
    method = COMPRESSIONS[METHODS[number]].method
    axes = [axis for axis in ("replicas", "shards") if axis in method.axes]
    check(scenario(mesh, compression=CompressionSettings(**dict.fromkeys(axes, method))))


@pytest.mark.slow
@pytest.mark.cover(10)
@pytest.mark.parametrize("mesh", MESHES, ids=str)
@pytest.mark.parametrize("name", CODECS)
def test_codec_payloads_match_a_real_run(name: str, mesh: tuple[int, int]) -> None:
    wire = WireSettings(params=name, grads=name, factors=name)
    check(scenario(mesh, wire=wire, optimizer=OrthDion(lr=0.1, rank=2)), steps=1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "rule",
    [
        AdaOrthDion(lr=0.1, rank=3, rank_min=1, rank_multiple=1, adapt_every=100),
        AdaOrthDion(lr=0.1, rank=3, rank_min=1, rank_multiple=1, wire_form="pad_to_cap", adapt_every=100),
        AdaDionV2(lr=0.1, rank_fraction=0.5, rank_min=1, rank_multiple=1, adapt_every=100),
    ],
    ids=["active", "padded", "v2"],
)
def test_ops_at_the_initial_rank_match_a_real_run(rule: Rule) -> None:
    check(scenario((2, 2), optimizer=rule), steps=3)


@pytest.mark.slow
def test_adaptive_rank_stays_fixed_in_a_dry_run() -> None:
    free = AdaOrthDion(lr=0.1, rank=3, rank_min=1, rank_multiple=1, step_up=1)
    planned, _ = steps_of(scenario((1, 4), optimizer=free), META, 3)
    run, _ = steps_of(scenario((1, 4), optimizer=free), CPU, 3)
    assert planned[1] == planned[2]
    assert without_growth(planned[0]) == without_growth(planned[1])  # the controller starts with fewer operators
    assert run[0] != run[1]
    # but for the columns that grow at its end, the first step is that of the run
    assert without_growth(planned[0]) == without_growth(run[0])


def without_growth(ops: StepOps) -> list[tuple[Any, ...]]:
    """Leave out the work of new columns, which is part of the elementwise update."""
    return [tuple(op for op in wave if getattr(op, "what", "") != "update") for wave in ops]


def test_periodic_optimizers_keep_their_period() -> None:
    planned, _ = steps_of(scenario((1, 4), optimizer=MuonBP(lr=0.1, period=3)), META, 4)
    assert planned[0] == planned[3] != planned[1] == planned[2]


def test_meta_random_mode_returns_meta_tensors_for_keyed_streams() -> None:
    with meta_random_mode():
        huge = normal((10**6, 10**7), 0, "huge")
        noise = torch.rand((10**7, 10**6), generator=stream(0, "noise"))
    assert huge.device == noise.device == META
    assert (huge.dtype, huge.shape) == (torch.float64, (10**6, 10**7))
    # what is no keyed stream stays a number, and so does everything afterwards
    with meta_random_mode():
        assert torch.rand(2).device == CPU
    assert normal((2,), 0, "small").device == CPU


def test_meta_worker_reports_the_full_mesh_size() -> None:
    worker = make_meta_worker(MeshSettings(replicas=3, shards=5).shape, 0, 0)
    assert (worker.count, worker.mesh.replicas.size, worker.mesh.shards.size) == (15, 3, 5)
    assert worker.mesh.shards.share(torch.empty(20, 2, device=META), -2).shape == (4, 2)
