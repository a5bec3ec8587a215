"""Compiled passes give the results of eager ones, and a process compiles each repeated part once."""

import functools
import warnings
from contextlib import nullcontext
from unittest.mock import patch

import pytest
import torch
from torch import nn

from simdist._src.models import compilation, head_loss
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.scenario.overrides import override
from tests.device.process import start_process
from tests.engines.cohort.test_shortcuts import ORTH_DION, assert_equal_runs, make_scenario

# The compiler hides this warning of its own, which does not work if warnings are errors.
pytestmark = pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor")


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear, self.dropout = nn.Linear(4, 4), nn.Dropout(0.3)

    def forward(self, x):
        return x + self.dropout(self.linear(x).tanh())


class Blocks(nn.Module):
    def __init__(self):
        super().__init__()
        self.blocks, self.head = nn.ModuleList(Block() for _ in range(3)), nn.Linear(4, 1)

    def forward(self, x):
        for block in self.blocks:
            x = block(x)
        return self.head(x)


def make_data():
    x = torch.randn(200, 4, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(x, x.sum(1, keepdim=True))


MODULE = {"name": "module", "model": f"{__name__}:Blocks", "dataset": f"{__name__}:make_data", "batch": 2}
MODULE |= {"loss": "torch.nn.functional:mse_loss"}
#: Settings, and the functions that they compile.
CASES = {
    "decoder": ({}, {"_apply_block", "_average_losses"}),
    "copies": ({"optimizer": ORTH_DION}, {"_apply_block", "_sum_losses"}),
    "teacher": ({"workload": "teacher"}, {"loss"}),
    "module": ({"workload": MODULE}, {"forward"}),
}


def train(compiles, **changes):
    scenario = override(make_scenario("stacked", steps=2, **changes), {"engine.compile": compiles})
    with build_engine(scenario, build_job(scenario, build_task(scenario))) as engine:
        return list(engine.steps(1, scenario.steps)), engine.parameters()


@pytest.mark.parametrize("case", CASES)
def test_only_training_passes_call_the_compiler(case, monkeypatch):
    calls = []

    def note_calls(function):
        return lambda *args, **kwargs: (
            calls.append((function.__name__, torch.is_grad_enabled())) or function(*args, **kwargs)
        )

    monkeypatch.setattr(compilation, "_compile", note_calls)
    changes, names = CASES[case]
    eager = train(False, **changes)
    assert not calls
    assert_equal_runs(train(True, **changes), eager)
    assert set(calls) == {(name, True) for name in names}


def count_traced_graphs(case):
    """Compare a compiled run with an eager one, and return the graphs that it and another compiled run need."""
    graphs = []

    def backend(graph, inputs):
        graphs.append(graph)
        return torch._dynamo.lookup_backend("aot_eager")(graph, inputs)

    changes, _ = CASES[case]
    trace = functools.cache(functools.partial(torch.compile, backend=backend, dynamic=False))
    with patch.object(compilation, "_compile", trace), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "The .grad attribute of a Tensor")
        assert_equal_runs(train(True, **changes), train(False, **changes))
        train(True, **changes, seed=1)
    return len(graphs)


@pytest.mark.slow
def test_traced_passes_equal_eager_ones_and_are_reused(monkeypatch):
    # The compiler's caches and switches are global, so the result in this process would depend on earlier tests.
    monkeypatch.delenv("TORCHDYNAMO_DISABLE", raising=False)
    with start_process() as call:
        graphs = {case: call(count_traced_graphs, case) for case in CASES}
    # The first block of the module gets an input without a gradient.
    assert graphs == {case: len(names) + (case == "module") for case, (_, names) in CASES.items()}


def test_a_changed_loss_is_not_compiled_since_it_may_be_differentiated_twice():
    scenario = override(make_scenario("inline"), {"engine.compile": True})
    job = build_job(scenario, build_task(scenario))
    objective = job.objective(1)
    assert objective.compiling == job.task.compiling
    assert objective.override(run=objective.run).compiling is nullcontext


@pytest.mark.slow
@pytest.mark.cover(0)
@pytest.mark.parametrize("case", CASES)
def test_generated_kernels_equal_eager_ones(case, monkeypatch):
    monkeypatch.setattr(head_loss, "MAX_LOGITS", 24 * 256)
    assert_equal_runs(train(True, **CASES[case][0]), train(False, **CASES[case][0]))
