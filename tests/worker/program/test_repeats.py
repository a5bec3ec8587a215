"""A dry run repeats an iteration only after two equal ones that left the state unchanged."""

import pytest
import torch

from simdist._src.worker.program.repeats import MAX_COMPARED_ELEMENTS, RepeatOffer, summarize_state


@pytest.mark.parametrize(
    ("iterations", "states", "expected"),
    [
        (["ab", "ab"], "sss", slice(3, 5)),
        (["c", "ab", "ab"], "rsss", slice(4, 6)),
        (["ab"], "ss", None),
        (["ab", "ac"], "sss", None),
        (["ab", "ab"], "rss", None),
        (["ab", "ab"], "srs", None),
        (["ab", "ab"], "ssr", None),
    ],
)
def test_the_latest_iteration_is_repeated_if_nothing_changed(iterations, states, expected):
    starts = []
    issued = ["before the loop"]
    for waves, state in zip(["", *iterations], states, strict=True):
        issued += waves
        found = RepeatOffer(5, state, starts).find_repeated(issued)
    assert found == expected


def test_states_differ_by_shapes_and_by_small_values():
    def summarize(shape=(2,), count=1, key="a"):
        return summarize_state({key: [torch.empty(shape, device="meta"), torch.tensor(count), None]})

    assert summarize() == summarize()
    assert len({summarize(), summarize(shape=(3,)), summarize(count=2), summarize(key="b")}) == 4
    assert summarize_state(torch.zeros(MAX_COMPARED_ELEMENTS)) is not None
    assert summarize_state(torch.zeros(MAX_COMPARED_ELEMENTS + 1)) is None
    assert summarize_state(object()) is None
