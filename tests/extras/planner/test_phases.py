"""The phases of a planned step, and the steps that stand for a long run."""

from types import SimpleNamespace

import pytest

from simdist._src.extras.planner.steps import find_passes, split_phases
from simdist._src.extras.planner.whole_run import _choose_repetition
from simdist._src.runs.replay.recording import OpSpan
from simdist._src.runs.storage.repetition import Repetition
from simdist._src.worker.program.step_pattern import StepPattern

#: Two micro-batches, as (wave, purpose, begin, end).
SPANS = [
    OpSpan(wave, SimpleNamespace(purpose=purpose), begin, end)
    for wave, purpose, begin, end in [
        (0, "param_gather", 1, 2),
        (1, "forward", 2, 5),
        (1, "forward", 3, 4),
        (2, "backward", 5, 11),
        (3, "forward", 11, 13),
        (4, "backward", 13, 20),
        (5, "grad_reduce", 15, 24),
        (6, "optimizer", 24, 27),
    ]
]


def test_the_backward_phase_includes_the_reduction_and_the_rest_is_the_optimizers():
    assert split_phases(SPANS, 31, start=1) == {"forward": 4 + 2, "backward": 6 + 11, "optimizer": 7}
    assert split_phases(SPANS, 31)["forward"] == 7


def test_a_pass_spans_its_wave():
    assert find_passes(SPANS) == [(2, 5), (5, 11), (11, 13), (13, 20)]


@pytest.mark.parametrize(
    ("steps", "pattern", "checked", "expected"),
    [
        (100, StepPattern(), 1, Repetition(1, 1, 97)),
        (100, StepPattern(1, startup=10, ending=5), 20, Repetition(11, 1, 63)),
        (13, StepPattern(5), 1, Repetition(1, 5, 2)),
        (12, StepPattern(5), 1, Repetition()),
        (1000, StepPattern(7, random=True), 1, Repetition(1, 245, 4, True)),
        (1000, StepPattern(50, random=True), 1, Repetition(1, 400, 2, True)),
    ],
)
def test_the_cycle_leaves_the_first_last_and_checked_steps(steps, pattern, checked, expected):
    assert _choose_repetition(SimpleNamespace(steps=steps, workers=2, accumulate=1), pattern, checked) == expected
