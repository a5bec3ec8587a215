"""The search for hidden state finds what a pass changes, and ignores what changes in the background."""

import threading

import pytest
from torch import nn

from simdist._src.models.module_adapter.hidden_state import StateSnapshot


@pytest.mark.parametrize(
    ("base", "package", "expected"),
    [
        (object, __name__, "helper.count"),
        (nn.Module, "peft.tuners", "helper.count"),
        (threading.Thread, __name__, None),
        (object, "tqdm.std", None),
    ],
)
def test_threads_and_progress_bars_are_not_state(base, package, expected):
    module = nn.Linear(1, 1)
    module.helper = type("Helper", (base,), {"__module__": package})()
    before = StateSnapshot(module)
    module.helper.count = 1
    assert StateSnapshot(module).first_difference(before) == expected
