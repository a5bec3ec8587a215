"""Inline workers share gathered parameters and running gradient sums, without changing any result."""

import weakref

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from simdist._src.engines.block_memory import RunningSum
from simdist._src.engines.collective_ops import covering_subtrees, pairwise_sum
from simdist._src.engines.inline import inline_worker
from simdist._src.engines.ipc.base import SingleBlockExchange
from simdist._src.engines.lockstep import BlockResolver, LockstepBlock
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist.program import MeshShape
from tests.engines.asked import Asked, wired


@pytest.mark.slow
@given(st.integers(1, 40).flatmap(lambda n: st.tuples(st.just(n), st.integers(0, n - 1), st.integers(1, n))))
def test_running_sum_equals_the_pairwise_tree(case):
    size, first, count = case
    stop = min(size, first + count)
    values = list(torch.randn(size, 16, generator=torch.Generator().manual_seed(size)))
    running = RunningSum(values[0].shape, torch.float32, None, {})
    for rank in range(first, stop):
        running.add(values[rank], rank, size)
        assert len(running.subtrees) <= 2 * size.bit_length()
    assert list(running.subtrees) == covering_subtrees(0, size, first, stop)
    assert all(torch.equal(x, pairwise_sum(values[low:high])) for (low, high), x in running.subtrees.items())


@pytest.mark.parametrize("codec", ["fp32", "bf16", "int8"])
@pytest.mark.parametrize("scatter", [False, True])
def test_started_reduction_equals_the_ordinary_one(codec, scatter):
    mesh = MeshShape(3, 2) if not scatter else MeshShape(2, 3)

    async def reduce(worker):
        x = torch.randn(12, generator=torch.Generator().manual_seed(worker.index))
        axes = worker.labelled("grad_reduce", "x", "grads").mesh
        if scatter:
            use = axes.shards.reduce_scatter_request(None, -1, mean=True)
            return await axes.shards.reduce_scatter(worker.ops.start_reduction(x, use, "x"), -1, mean=True)
        return await axes.replicas.mean(worker.ops.start_reduction(x, axes.replicas.mean_request(None), "x"))

    def run(shared):
        resolver = BlockResolver(mesh, wired(codec), SingleBlockExchange(mesh.workers))
        workers = [inline_worker(mesh, i, 0, resolver.memory if shared else None) for i in range(mesh.workers)]
        block = LockstepBlock(Asked(reduce), workers, resolver)
        block.start()
        return block.launch(1).wait().ops, torch.stack(block.states)

    (ops, result), (expected_ops, expected) = run(True), run(False)
    assert ops == expected_ops
    assert torch.equal(result, expected)


@pytest.mark.parametrize("mesh", [{"shards": 4}, {"replicas": 4, "shards": 1}])
def test_workers_hold_one_gradient_and_one_gathered_model_at_a_time(mesh, monkeypatch):
    from simdist._src.engines import inline

    workload = {"name": "byte_gpt", "width": 16, "depth": 1, "heads": 2, "context": 8, "batch": 1}
    scenario = Scenario.from_dict({"workload": workload, "optimizer": {"name": "adamw", "lr": 1e-3}, "mesh": mesh})
    compute_gradients, gradients, gathered = inline.compute_gradients, [], []

    def spy(objective, params, buffers, worker):
        assert all(reference() is None for reference in gradients)
        result = compute_gradients(objective, params, buffers, worker)
        gradients.extend(weakref.ref(x) for x in result.gradients.values())
        gathered.append(dict(params))
        return result

    monkeypatch.setattr(inline, "compute_gradients", spy)
    with build_engine(scenario, build_job(scenario, build_task(scenario))) as engine:
        list(engine.steps(1, 1))
    assert len(gathered) == 4
    if scenario.mesh.shards > 1:
        assert all(x is gathered[0][name] for params in gathered for name, x in params.items())


def test_the_shards_of_a_replica_factorize_each_gram_matrix_once(monkeypatch):
    from simdist._src.engines.inline import InlineOps
    from simdist._src.training.optimizers.low_rank import sharded_qr

    workload = {"name": "teacher", "rows": 9, "columns": 8, "matrices": 3}
    optimizer = {"name": "orth_dion", "lr": 0.02, "rank": 2}
    scenario = Scenario(workload=workload, optimizer=optimizer, mesh={"replicas": 2, "shards": 3})
    factorize_gram, calls = sharded_qr.factorize_gram, []

    def spy(gram, *arguments, **options):
        calls.extend([] if gram.is_meta else [gram])
        return factorize_gram(gram, *arguments, **options)

    def train():
        calls.clear()
        with build_engine(scenario, build_job(scenario, build_task(scenario))) as engine:
            list(engine.steps(1, 1))
            return len(calls), engine.parameters()

    monkeypatch.setattr(sharded_qr, "factorize_gram", spy)
    shared_calls, shared = train()
    monkeypatch.setattr(InlineOps, "apply_shared", lambda self, function, x: function(x))
    separate_calls, separate = train()
    assert (shared_calls, separate_calls) == (4, 12)  # two passes for each replica or worker
    torch.testing.assert_close(shared, separate, rtol=0, atol=0)
