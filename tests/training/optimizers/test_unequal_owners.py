"""Unpadded stacks give the results of padded ones, and their cost does not grow with the square of the shards."""

import json
import queue
import random
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import product

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

import simdist
from simdist._src.engines import block_collectives, transfer_probe
from simdist._src.engines.cohort.stacked_block import StackedBlockResolver, make_block_cohort_worker
from simdist._src.engines.inline import inline_worker
from simdist._src.engines.lockstep import BlockResolver, LockstepBlock
from simdist._src.engines.payload_encoding import GroupRanks, RequestCodec
from simdist._src.extras.catalog.optimizers.numuon import NuMuon
from simdist._src.runs.builders import build_job, build_program, build_task, build_wiring
from simdist._src.runs.storage.checkpoints import FORMAT, PADDED_FORMAT
from simdist._src.training.optimizers import MeshShape, muon, stacks
from simdist._src.training.optimizers.muon import Muon
from simdist._src.training.optimizers.orth_dion import OrthDion
from simdist._src.training.optimizers.real_matrices import StackAxis
from simdist._src.worker.codecs.config import get_cached_codec
from simdist._src.worker.program import Axis, Label
from simdist._src.worker.program.requests import AllToAll
from simdist._src.worker.program.transfer_labels import Owners
from tests.compat.test_checkpoints import copy_run
from tests.engines.threads import Threads
from tests.training.optimizers.harness import Parameter
from tests.training.optimizers.test_padding import COLUMNS, MUON, ORTH_DION, ROWS, RULES, make_scenario

WARM_NUMUON = NuMuon(lr=0.02, krylov={"warm_start": True})
DRAWN_RULES = {name: case.rule for name, case in RULES.items()} | {"owned state": WARM_NUMUON}


def train(scenario, stacked, padded=False, block_size=None):
    """Return the parameters and the last step's outcome, with a thread for each block of workers."""
    mesh = scenario.mesh.shape
    size = block_size or mesh.workers
    blocks = [range(first, first + size) for first in range(0, mesh.workers, size)]
    pipes = {pair: queue.Queue() for pair in product(range(len(blocks)), repeat=2)}

    def build_block(me):
        job = replace(build_job(scenario, build_task(scenario)), pads_stacks=padded)
        kind = StackedBlockResolver if stacked else BlockResolver
        resolver = kind(mesh, build_wiring(scenario), Threads(blocks, me, pipes))
        own = blocks[me]
        workers = [make_block_cohort_worker(mesh, own, 0)] if stacked else [inline_worker(mesh, i, 0) for i in own]
        return LockstepBlock(build_program(scenario, job), workers, resolver)

    def run(block):
        block.start()
        outcomes = [block.launch(step + 1).wait() for step in range(scenario.steps)]
        return block.parameters(), outcomes[-1]

    first, *others = map(build_block, range(len(blocks)))
    with ThreadPoolExecutor(len(blocks)) as pool:
        pending = pool.map(run, others)
        return (run(first), *pending)[0]


def list_transfers(outcome):
    return [[op for op in wave if hasattr(op, "payload_bytes")] for wave in outcome.ops]


@pytest.mark.slow(quick=6)
@pytest.mark.parametrize("stacked", [False, True])
@pytest.mark.parametrize("name", DRAWN_RULES)
def test_blocks_without_padding_match_one_block_with_it(name, stacked):
    draw = random.Random(f"{name}/{stacked}").choice
    rule = DRAWN_RULES[name]
    mesh = draw([(1, 6), (2, 6), (6, 1)])
    changes = {"wire.factors": draw(["fp64", "natural"]), "diagnostics.every": 2, "workload.noise": 0.1}
    scenario = make_scenario(rule, *mesh, draw([1, 2, 3, 7, 8]), steps=2, dtype="float64", **changes)
    expected, padded = train(scenario, stacked, padded=True)
    params, bare = train(scenario, stacked, block_size=draw([2, 3, 6]))
    torch.testing.assert_close(params, expected, rtol=0, atol=1e-7 if stacked else 0)
    assert list_transfers(bare) == list_transfers(padded)
    assert bare.observations == [pytest.approx(row, abs=1e-4) for row in padded.observations]


def test_owned_state_costs_the_same_memory_traffic_without_padding():
    def count_traffic(padded):
        _, outcome = train(make_scenario(WARM_NUMUON, 1, 4, 3, steps=1), stacked=True, padded=padded)
        return sum(getattr(op, "memory_bytes", 0) for wave in outcome.ops for op in wave)

    assert count_traffic(False) == pytest.approx(count_traffic(True), rel=0.05)


class LargestStorage(TorchDispatchMode):
    nbytes = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **kwargs or {})
        if isinstance(result, torch.Tensor) and result.ndim >= 5:
            self.nbytes = max(self.nbytes, result.untyped_storage().nbytes())
        return result


@pytest.mark.slow
@pytest.mark.parametrize("name", RULES)
def test_stacked_tensors_grow_at_most_linearly_with_the_shards(name):
    def measure(shards):
        changes = {"steps": 1, "diagnostics.every": 1, "workload.rows": 2 * shards}
        with LargestStorage() as largest:
            train(make_scenario(RULES[name].rule, 1, shards, 3, **changes), stacked=True)
        return largest.nbytes

    assert 0 < measure(32) <= 2 * measure(16)


@pytest.mark.parametrize("stacked", [False, True])
@pytest.mark.parametrize("mesh", [(1, 8), (8, 1)])
def test_only_owners_orthogonalize(mesh, stacked, monkeypatch):
    sizes = []
    monkeypatch.setattr(muon, "newton_schulz", lambda x, *_: sizes.append(x.numel() * x.is_cpu) or x)
    train(make_scenario(MUON, *mesh, 3, steps=1), stacked)
    assert sum(sizes) == 3 * ROWS * COLUMNS


def test_stacked_blocks_sum_no_gradient_for_each_rank(monkeypatch):
    sizes = []
    monkeypatch.setattr(block_collectives, "pairwise_sum", lambda xs: sizes.append(xs[0].numel()) or sum(xs))
    scenario = make_scenario(MUON, 1, 6, 3, steps=1, dtype="float64", **{"workload.noise": 0.1})
    torch.testing.assert_close(train(scenario, stacked=True, block_size=3)[0], train(scenario, stacked=True)[0])
    assert max(sizes, default=0) < ROWS * COLUMNS


@pytest.mark.parametrize(("send", "shape"), [(True, (20, 2)), (False, (50, 5))])
def test_probe_of_transfers_answers_with_the_owners_chunks(send, shape):
    request = AllToAll(Axis.from_rank("shards", 5, 0), torch.ones(10, 10), -1, -2, Label(owners=Owners(2, send)))
    assert transfer_probe._mirror_collective(request).shape == shape


def test_a_rank_without_matrices_allocates_no_rows_to_return():
    worker = inline_worker(MeshShape(1, 8), 3, 0)
    returning = StackAxis(worker.mesh.shards, 3, 3, worker).return_from_owners(torch.zeros(1, 5, 4), "update", rows=1)
    [request] = returning.send(None)
    assert request.tensor.shape == (1, 8, 4)
    assert request.tensor.untyped_storage().nbytes() == 4


def test_owners_get_the_noise_of_the_even_collective_in_every_draw():
    def draw_twice(owners, chunks):
        request = AllToAll(Axis.from_rank("shards", 5, 0), None, -1, -1, Label(owners=owners))
        noise = RequestCodec(get_cached_codec("natural"), request)._noise(GroupRanks([0]))
        return torch.cat([noise((chunks, 3)), noise((chunks, 40))], -1)

    assert torch.equal(draw_twice(Owners(2, send=False), 2), draw_twice(None, 5)[:2])


class OwnUpdate(Muon):
    async def orthogonalise(self, x, worker):
        return x.mul_(2)


class DeclaredUpdate(OwnUpdate):
    supports_unequal_owners = True


class OwnExchange(OrthDion):
    rank: int = 2

    async def exchange_factor(self, stack, part, factor, channel):
        return await channel.axis.mean(factor), factor


class PaddedMuon(Muon):
    supports_unequal_owners = False


@pytest.mark.parametrize(
    ("kind", "matrices", "count"),
    [(Muon, 3, 3), (Muon, 1, 2), (OwnUpdate, 3, 8), (DeclaredUpdate, 3, 3), (OwnExchange, 3, 3), (PaddedMuon, 3, 8)],
)
def test_stacks_stay_padded_for_code_that_may_rely_on_it(kind, matrices, count):
    parameters = [Parameter(f"w{index}", (16, 8)) for index in range(matrices)]
    [padded] = stacks(kind(lr=0.1), parameters, MeshShape(1, 8))
    [bare] = stacks(kind(lr=0.1), parameters, MeshShape(1, 8), padded=False)
    assert padded.stack.count == 8
    assert bare.stack == replace(padded.stack, count=count, keys=padded.stack.keys[:count])


def test_every_rank_may_overwrite_its_matrices_of_a_padded_stack():
    scenario = make_scenario(OwnUpdate(lr=0.1), 1, 4, 2, steps=1)
    torch.testing.assert_close(train(scenario, stacked=False)[0], train(scenario, stacked=True)[0])


def read_last_format(folder):
    return json.loads(max(folder.glob("checkpoints/*/manifest.json")).read_text())["format"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "format"),
    [({"mesh.replicas": 1, "mesh.shards": 8}, FORMAT), ({}, PADDED_FORMAT)],
    ids=["moved", "same"],
)
def test_released_checkpoint_stays_padded_until_the_mesh_changes(changes, format, tmp_path):
    folder = copy_run("11979342/padded-hsdp", tmp_path)
    simdist.resume(folder, settings={"steps": 5, "checkpoint.every": 1, **changes}, progress=False)
    run = simdist.resume(folder, settings={"steps": 7}, progress=False)
    assert read_last_format(folder) == format
    assert list(run.steps.train_loss) == pytest.approx(json.loads((folder / "losses.json").read_text()), rel=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["inline", "stacked"])
@pytest.mark.parametrize("optimizer", [ORTH_DION, WARM_NUMUON], ids=["orth_dion", "numuon"])
def test_resumed_run_can_begin_to_send_padding(optimizer, engine, tmp_path):
    changes = {"checkpoint.every": 2, "engine.name": engine}
    whole = simdist.run(make_scenario(optimizer, 1, 4, 3, **changes), tmp_path / "whole", progress=False)
    simdist.run(make_scenario(optimizer, 1, 4, 3, steps=2, **changes), tmp_path / "run", progress=False)
    run = simdist.resume(tmp_path / "run", settings={"steps": 4, "mesh.send_padding": True}, progress=False)
    torch.testing.assert_close(dict(run.parameters), dict(whole.parameters))
    assert run.summary["padding_share"] > 0
