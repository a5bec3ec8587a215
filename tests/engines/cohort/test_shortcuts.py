"""The stacked engine's shortcuts give the records and the values of the inline engine, in few operators."""

import gc
import random
from collections import Counter

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from simdist._src.engines.cohort import chunk_sizes, gradients
from simdist._src.engines.cohort.chunk_sizes import ChunkSizer
from simdist._src.models.decoder import DecoderTask
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist._src.training.parallelism.whole_stacks import WholeStacks

DECODER = {"name": "decoder", "width": 8, "depth": 2, "heads": 2, "hidden": 10, "vocabulary": 256, "context": 4}
DECODER |= {"batch": 3, "validation_batches": 2, "corpus": f"file:{__file__}", "repeat": True}
ADAMW = {"name": "adamw", "lr": 0.01}
ORTH_DION = {"name": "orth_dion", "lr": 0.01, "rank": 2}
FEEDBACK = {"name": "error_feedback", "codec": "int8"}
EXACT = dict.fromkeys(("params", "grads", "factors", "statistics"), "fp64")


def make_scenario(engine, **changes):
    job = {"steps": 3, "dtype": "float64", "workload": DECODER, "optimizer": ADAMW, "wire": EXACT}
    mesh = {"replicas": 2, "shards": 3}
    return Scenario.from_dict({**job, "mesh": mesh, **changes, "engine": {"name": engine, "threads": 1}})


def train(engine, **changes):
    scenario = make_scenario(engine, **changes)
    with build_engine(scenario, build_job(scenario, build_task(scenario))) as running:
        return list(running.steps(1, scenario.steps)), running.parameters()


def assert_equal_runs(run, expected):
    torch.testing.assert_close(run[1], expected[1], rtol=0, atol=1e-9)
    for step, other in zip(run[0], expected[0], strict=True):
        assert step.ops == other.ops
        assert step.report == pytest.approx(other.report, abs=1e-9)


def draw_settings(seed):
    choose = random.Random(seed).choice
    model = {"norm": choose(["rms", "layer"]), "positions": choose(["rotary", "learned"]), "kv_heads": choose([1, 2])}
    model |= {key: choose([False, True]) for key in ("biases", "tied", "qk_norm")}
    replicas, shards = choose([(2, 3), (3, 2), (2, 1), (1, 3)])
    mesh = {"replicas": replicas, "shards": shards, "shard_dim": choose([None, "auto"])}
    mesh["sharding"] = choose(["full", "full", "gradients"]) if shards > 1 else "full"
    local = {"schedule": {"name": "diloco", "every": 2}} if replicas > 1 else {}
    accumulation = [{}, {"accumulate": 2}, {"accumulate": 2, "accumulate_sync": "last"}]
    wire = {"params": choose(["fp64", "fp32"]), "grads": choose(["fp64", "fp64", "bf16"])}
    wire["vectors"] = choose([None, "fp64"])
    settings = {"workload": DECODER | model, "mesh": mesh, "wire": EXACT | wire}
    return settings | {"optimizer": choose([ADAMW, ORTH_DION])} | choose([{}, {}, local]) | choose(accumulation)


@pytest.mark.slow(quick=6)
@pytest.mark.parametrize("seed", range(30))
def test_drawn_runs_equal_the_inline_engine(seed):
    settings = draw_settings(seed)
    assert_equal_runs(train("stacked", **settings), train("inline", **settings))


@pytest.mark.parametrize(
    ("changes", "is_used"),
    [
        ({}, True),
        ({"schedule": {"name": "diloco", "every": 2}, "compression": {"replicas": FEEDBACK}}, True),
        ({"optimizer": ORTH_DION, "mesh": {"replicas": 2, "shards": 3, "shard_dim": "auto"}}, True),
        ({"wire": EXACT | {"params": "int8"}}, False),
        ({"compression": {"replicas": FEEDBACK}}, False),
        ({"accumulate": 2, "accumulate_sync": "shards"}, False),
        ({"clip_grad_norm": 0.1, "clip_grad_scope": "replica"}, False),
    ],
)
def test_whole_stacks_serve_only_elementwise_means(changes, is_used, monkeypatch):
    calls = []
    gather = WholeStacks.gather
    monkeypatch.setattr(WholeStacks, "gather", lambda *args: calls.append(args) or gather(*args))
    assert_equal_runs(train("stacked", steps=2, **changes), train("inline", steps=2, **changes))
    assert len(calls) == 2 * is_used


class OperatorCounter(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.counts = Counter()

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        self.counts[function.overloadpacket.__name__] += 1
        return function(*args, **(kwargs or {}))


def count_operators(**changes):
    scenario = make_scenario("stacked", **changes)
    with build_engine(scenario, build_job(scenario, build_task(scenario))) as engine:
        list(engine.steps(1, 1))
        with OperatorCounter() as counter:
            list(engine.steps(2, 2))
    return counter.counts


def test_replicas_whose_gradients_are_only_averaged_share_an_ordinary_pass():
    one, four = (count_operators(mesh={"replicas": replicas, "shards": 2}) for replicas in (1, 4))
    assert (four["mm"], four["bmm"]) == (one["mm"], one["bmm"])


def test_separate_gradients_of_replicas_take_one_pass():
    assert count_operators(mesh={"replicas": 4, "shards": 2}, optimizer=ORTH_DION)["embedding"] == 1


@pytest.fixture
def small_gpu(monkeypatch):
    """Treat the CPU as a GPU with the returned list's first entry as its free bytes. The list gets each pass's size."""
    sizes = [None]
    monkeypatch.setattr(chunk_sizes, "measure_free_memory", lambda device: sizes[0])
    monkeypatch.setattr(chunk_sizes, "MIN_GPU_BYTES", 2**10)
    for module in (chunk_sizes, gradients):
        monkeypatch.setattr(module, "may_split", lambda objective, params: objective.splits)
    loss = DecoderTask.loss

    def note_size(task, params, batch):
        if torch.is_grad_enabled():
            sizes.append(len(batch[0]))
        return loss(task, params, batch)

    monkeypatch.setattr(DecoderTask, "loss", note_size)
    return sizes


def measure_example_bytes():
    scenario = make_scenario("stacked")
    job = build_job(scenario, build_task(scenario))
    objective = job.objective(1)
    return ChunkSizer().activation_bytes(objective, job.task.initial(), objective.batches(0)[0]) // 3


@pytest.mark.parametrize(
    ("optimizer", "examples", "passes"),
    [
        (ADAMW, 18, [18]),
        (ADAMW, 15, [9, 9]),
        (ADAMW, 2, [2, 1] * 6),
        (ORTH_DION, 7, [6, 3] * 2),
        (ORTH_DION, 0, [1] * 18),
    ],
)
def test_passes_fit_half_of_the_free_memory(small_gpu, optimizer, examples, passes):
    expected = train("inline", optimizer=optimizer, steps=1)
    small_gpu[:] = [int(2 * (examples + 0.5) * measure_example_bytes())]
    assert_equal_runs(train("stacked", optimizer=optimizer, steps=1), expected)
    assert small_gpu[1:] == [1, *passes], "one example is measured first"


@pytest.mark.parametrize("limit", [4, 0])
def test_a_pass_that_runs_out_of_memory_is_repeated_smaller(small_gpu, monkeypatch, limit):
    expected = train("inline", steps=2)
    small_gpu[:] = [40 * measure_example_bytes()]
    run = gradients.run_micro_batch

    def run_if_it_fits(objective, params, buffers, micro, share):
        if len(micro.data[0]) > limit:
            raise torch.OutOfMemoryError
        return run(objective, params, buffers, micro, share)

    monkeypatch.setattr(gradients, "run_micro_batch", run_if_it_fits)
    if limit:
        assert_equal_runs(train("stacked", steps=2), expected)
        assert small_gpu[1:] == [1] + [3] * 12
    else:
        with pytest.raises(torch.OutOfMemoryError):
            train("stacked", steps=2)


def test_deterministic_passes_do_not_depend_on_the_free_memory(small_gpu, monkeypatch):
    small_gpu[0] = 2**12
    monkeypatch.setattr(torch, "are_deterministic_algorithms_enabled", lambda: True)
    assert ChunkSizer().concat_chunk_size(2**20, {"w": torch.zeros(1)}) == chunk_sizes.CONCAT_BYTES / 2**20


def test_a_finished_run_leaves_no_tensors():
    def count_parameters():
        gc.collect()
        return sum(type(x) is torch.Tensor and x.requires_grad for x in gc.get_objects())

    before = count_parameters()
    train("stacked", steps=1)
    assert count_parameters() <= before
