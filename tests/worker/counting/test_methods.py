"""The counts of users' methods: on every engine and in plans, in irregular steps, and beside declared work."""

from typing import Any, NamedTuple

import pytest
import torch
from torch import Tensor

from simdist._src.base.compute_types import CodingCost
from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.engines.dry_run import META
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.worker.codecs import Codec, Messages, codec_named, decoding, encoding
from simdist._src.worker.counting import methods
from simdist.aggregation import Compression
from simdist.optimizers import Rule
from tests.engines.test_dry_run import scenario, steps_of

#: The FLOPs of ``grad @ grad.mT @ grad`` for three unsharded matrices of 10 x 7.
PRODUCTS = 3 * 2 * 2 * 10 * 10 * 7


class State(NamedTuple):
    step: Any


class Refreshing(Rule):
    """SGD that takes two more matmuls in every third step, without saying so."""

    name: str = "refreshing"
    declared: float = 0.0
    supports_stacking = True

    def rule_for(self, role):
        return self if role == "matrix" else Plain(lr=self.lr)

    def init(self, stack, x, worker):
        return State(stack.counter(x))

    def refreshes(self, state, grad):
        return int(state.step) % 3 == 1

    async def update(self, stack, x, grad, state, lr, worker):
        await worker.compute(self.declared)
        if self.refreshes(state, grad):
            grad = grad @ grad.mT @ grad
        return x - lr * grad, State(state.step + 1)


class Plain(Refreshing):
    def refreshes(self, state, grad):
        return False


class Periodic(Refreshing):
    @property
    def cycle(self):
        return 3


class WithInteger(Refreshing):
    def init(self, stack, x, worker):
        return State(0)


class ReadsValues(Refreshing):
    def refreshes(self, state, grad):
        return grad.abs().max().item() > 0


class Uncountable(Refreshing):
    def refreshes(self, state, grad):
        assert grad.min() < 0
        return True


class RefreshingMean(Compression):
    name: str = "refreshing_mean"
    supports_stacking = True

    def takes(self, shape):
        return len(shape) == 2

    def init(self, link, x):
        return ()

    async def mean(self, x, state, link):
        mean = await link.axis.mean(x)
        return mean @ mean.mT @ mean if link.step % 3 == 2 else mean, state


def record(engine="inline", steps=6, **changes):
    found = scenario((2, 1), engine={"name": engine}, **changes)
    with build_engine(found, build_job(found, build_task(found))) as running:
        return [one.ops for one in running.steps(1, steps)]


def sum_flops(step, work="products"):
    ops = (
        op for wave in step for op in wave if isinstance(op, ComputeOp) and op.purpose not in ("forward", "backward")
    )
    return sum(op.flops for op in ops if op.work == work)


@pytest.mark.slow(quick=1)
@pytest.mark.parametrize(
    "changes",
    [
        *({"optimizer": kind(lr=0.01)} for kind in (Refreshing, Periodic, WithInteger)),
        {"compression": {"replicas": RefreshingMean()}},
    ],
    ids=["undeclared", "cycle", "integer", "compressor"],
)
def test_irregular_steps_are_counted_alike_everywhere(changes):
    counts = []
    for count in (record, lambda **given: record("stacked", **given)):
        methods._counts.clear()
        counts.append(count(**changes))
    methods._counts.clear()
    assert counts[0] == counts[1] == steps_of(scenario((2, 1), **changes), META, 6)[0]
    assert list(map(sum_flops, counts[0])) == [0, PRODUCTS, 0] * 2


@pytest.mark.parametrize(
    ("changes", "first_steps"),
    [
        ({"optimizer": Plain(lr=0.01)}, 1),
        ({"optimizer": Periodic(lr=0.01)}, 4),
        ({"optimizer": ReadsValues(lr=0.01)}, 1),
        ({"optimizer": {"name": "orth_dion", "lr": 0.01, "rank": 2, "factor_codec": "int8"}}, 2),
        ({"compression": {"replicas": {"name": "error_feedback", "codec": "int8"}}}, 1),
        ({"compression": {"replicas": {"name": "error_feedback", "codec": "fedzip"}}}, 1),
    ],
)
def test_later_steps_are_not_counted_again(changes, first_steps, monkeypatch):
    record(steps=first_steps, **changes)
    monkeypatch.delattr(methods, "_count_anyhow")
    assert len(record(steps=8, **changes)) == 8


def test_a_method_that_reads_values_is_counted_on_random_ones():
    assert list(map(sum_flops, record(steps=2, optimizer=ReadsValues(lr=0.01)))) == [PRODUCTS] * 2


def test_a_method_that_cannot_be_counted_is_timed_as_declared():
    with pytest.warns(UserWarning, match="refreshing: its operators cannot be counted .*AssertionError"):
        (step,) = record(steps=1, optimizer=Uncountable(lr=0.01, declared=50))
    assert (sum_flops(step), sum_flops(step, "training")) == (0, 50)
    assert 3 * 4 * 210 in [op.memory_bytes for wave in step for op in wave if getattr(op, "what", "") == "update"]


def test_declared_work_counts_only_beyond_the_counted():
    silent, exact, more = (record(steps=2, optimizer=Refreshing(lr=0.01, declared=x))[1] for x in (0, PRODUCTS, 1e5))
    assert exact == silent
    assert sum_flops(more, "training") == pytest.approx(1e5 - PRODUCTS - 2 * 210)


class Scaled(Codec):
    name = "scaled"
    declared: float = 0.0

    def encode(self, x: Tensor, noise):
        scale = x.abs().amax(-1, keepdim=True)
        return (x / scale).half(), scale

    def decode(self, payload, length, dtype, noise):
        return payload[0].to(dtype) * payload[1]


class Declaring(Scaled):
    def encode_cost(self, sent):
        return super().encode_cost(sent) + CodingCost(self.declared, sent.plain_bytes, 1)


class WithNumPy(Scaled):
    def encode(self, x: Tensor, noise):
        x.numpy()
        return super().encode(x, noise)


@pytest.mark.parametrize("codec", [Scaled(), Declaring(), WithNumPy()], ids=["plain", "declaring", "numpy"])
def test_a_codec_takes_a_second_pass_for_the_scale_of_a_long_message(codec):
    n = 2**17
    sent = Messages(n, torch.float32, 2 * n + 4, count=3)
    cost = encoding(codec, sent)
    assert (cost.flops, cost.kernels, cost.numbers) == (3 * 3 * n, 2, 3 * n)
    assert cost.memory_bytes == pytest.approx(3 * (4 + 4 + 2) * n, rel=1e-4)
    for summed, written in ((False, 3 * 4 * n), (True, 4 * n)):
        received = Messages(n, torch.float32, 2 * n + 4, 3, summed)
        assert decoding(codec, received) == CodingCost(3 * n, 3 * (2 * n + 4) + written, 1, 3 * n)


def test_a_codec_may_declare_more_than_is_counted():
    assert encoding(Declaring(declared=1e6), Messages(100, torch.float32, 204)).flops == 1e6 + 100


def test_top_k_is_timed_as_a_radix_selection():
    n = 10**6
    cost = encoding(codec_named("topk"), Messages(n, torch.float32, 8 * n / 100))
    assert (cost.flops, cost.kernels) == (pytest.approx(550 * n, rel=0.01), 21)
    assert cost.memory_bytes == pytest.approx(28 * n, rel=0.03)


@pytest.mark.parametrize("kind", [Refreshing, WithInteger])
def test_a_fork_counts_several_steps_ahead(kind, monkeypatch):
    forks = []
    monkeypatch.setattr(methods, "_counts", {})
    monkeypatch.setattr(methods, "_latest", {})
    monkeypatch.setattr(methods, "call_isolated", lambda count: forks.append(count()) or forks[-1])
    assert list(map(sum_flops, record(steps=12, optimizer=kind(lr=0.01)))) == [0, PRODUCTS, 0] * 4
    assert [len(counts) for counts in forks if len(counts) > 1][-3:] in ([2, 4, 8], [8, 8, 8])
    assert max(max(counts) for counts in forks) == (15,)
