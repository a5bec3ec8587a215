"""Counting runs a user's method once more, which must not show in any state that the method keeps."""

import functools
import itertools
import os
import random
import sys
import threading
from typing import Any, ClassVar

import numpy as np
import pytest
import torch
from pydantic import PrivateAttr

import simdist
from simdist._src.worker.counting import codecs, methods
from simdist._src.worker.program import isolation
from simdist._src.worker.program.isolation import IsolationError, call_isolated
from tests.worker.counting.test_methods import PRODUCTS, Plain, RefreshingMean, Scaled, record, sum_flops


class Traces:
    """Every kind of state that outlives a call."""

    calls = 0

    def __init__(self, path):
        Traces.calls = 0
        self.path = path
        self.log = []
        self.counter = itertools.count()
        self.sequence = (n for n in itertools.count())
        self.cached = functools.cache(lambda device: len(self.log))
        self.generators = torch.Generator().manual_seed(0), np.random.default_rng(0), random.Random(0)
        self.total = torch.zeros(())

    def leave(self, x):
        """Change all state, and return a factor that depends on it."""
        global calls
        calls += 1
        Traces.calls += 1
        self.total += 1
        self.log.append(x.device.type)
        with self.path.open("a") as file:
            file.write(f"{calls}\n")
        drawn = [torch.rand((), generator=self.generators[0]).item(), *(one.random() for one in self.generators[1:])]
        counts = [calls, Traces.calls, next(self.counter), next(self.sequence), self.cached(x.device), int(self.total)]
        return 1 + 1 / (1 + sum(drawn) + sum(counts))


calls = 0
traces: Any = None


class TracingRule(Plain):
    def rule_for(self, role):
        return self

    async def update(self, stack, x, grad, state, lr, worker):
        return x - lr * traces.leave(grad) * grad, state._replace(step=state.step + 1)


class ReadingRule(TracingRule):
    async def update(self, stack, x, grad, state, lr, worker):
        new, state = await super().update(stack, x, grad, state, lr, worker)
        return new + 0 * grad.sum().item() * int(state.step), state


class TracingMean(RefreshingMean):
    async def mean(self, x, state, link):
        return traces.leave(x) * await link.axis.mean(x), state


class TracingCodec(Scaled):
    def encode(self, x, noise):
        return super().encode(traces.leave(x) * x, noise)


@pytest.mark.slow(quick=2)
@pytest.mark.parametrize(
    "changes",
    [
        {"optimizer": TracingRule(lr=0.01)},
        {"optimizer": ReadingRule(lr=0.01)},
        {"optimizer": {"name": "sam", "lr": 0.01, "base": TracingRule(lr=0.01)}},
        {"optimizer": {"name": "dion", "lr": 0.01, "rank": 2, "factor_codec": TracingCodec()}},
        {"compression": {"replicas": TracingMean()}},
        {"compression": {"replicas": {"name": "error_feedback", "codec": TracingCodec()}}},
        {"wire": {"grads": TracingCodec()}},
    ],
    ids=["optimizer", "values", "wrapped", "factor codec", "compressor", "inner codec", "codec"],
)
def test_a_method_trains_as_if_it_were_not_counted(changes, tmp_path, monkeypatch):
    def train(name):
        monkeypatch.setattr(sys.modules[__name__], "calls", 0)
        monkeypatch.setattr(sys.modules[__name__], "traces", Traces(tmp_path / f"{name}.log"))
        monkeypatch.setattr(methods, "_counts", {})
        settings = {"workload": {"name": "teacher"}, "optimizer": {"name": "sgd", "lr": 0.01}, **changes}
        run = simdist.run(simdist.Scenario(steps=2, mesh={"replicas": 2}, **settings), tmp_path / name, progress=False)
        return run.summary["params_sha256"], traces.log, traces.path.read_text()

    codecs._count_coding.cache_clear()
    counted = train("counted")
    assert set(counted[1]) == {"cpu"}
    monkeypatch.setattr(methods, "_count_anyhow", lambda stand_ins, steps, *_: [methods.Count()] * len(steps))
    monkeypatch.setattr(codecs, "_count_coding", lambda *_: (None, None))
    assert counted == train("uncounted")


class Locked(Plain):
    _lock: Any = PrivateAttr(default_factory=threading.Lock)

    def refreshes(self, state, grad):
        with self._lock:
            return True


def test_an_object_that_cannot_be_copied_is_counted():
    assert list(map(sum_flops, record(steps=1, optimizer=Locked(lr=0.01)))) == [PRODUCTS]


class Crashing(Plain):
    process: ClassVar[int] = 0

    def refreshes(self, state, grad):
        return os.getpid() != self.process and os._exit(1)


def test_a_method_whose_fork_ends_is_reported(monkeypatch):
    monkeypatch.setattr(Crashing, "process", os.getpid())
    with pytest.warns(UserWarning, match="cannot be counted .*crashed"):
        assert len(record(steps=2, optimizer=Crashing(lr=0.01))) == 2


def test_open_files_keep_their_contents_and_positions(tmp_path, capfd):
    (tmp_path / "input").write_text("abc")

    def use_files():
        output.write(b"x")
        os.write(1, b"x")
        with open(tmp_path / "new", "x") as new:
            new.write("x")
        return source.read(1), (tmp_path / "input").read_text()

    with open(tmp_path / "input", "rb", 0) as source, open(tmp_path / "output", "wb", 0) as output:
        assert call_isolated(use_files) == (b"", "abc")
        assert source.read() == b"abc"
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"input": "abc", "output": ""}
    assert capfd.readouterr().out == ""


def test_a_call_that_waits_for_another_thread_ends(monkeypatch):
    monkeypatch.setattr(isolation, "_CHECK_SECONDS", 0.001)
    with pytest.raises(IsolationError, match="another thread"):
        call_isolated(threading.Event().wait)


def test_only_torchs_imports_are_repeated(monkeypatch):
    imported = []
    monkeypatch.setattr(isolation, "import_module", imported.append)
    call_isolated(lambda: sys.modules.update(dict.fromkeys(["torch.lazy_part", "users_module"], os)))
    assert imported == ["torch.lazy_part"]


def test_a_nested_call_stays_in_its_fork():
    outer, inner = call_isolated(lambda: (os.getpid(), call_isolated(os.getpid)))
    assert outer == inner != os.getpid()
