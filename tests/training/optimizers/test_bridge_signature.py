"""The arguments of a PyTorch optimizer that a scenario can give as plain data."""

from collections.abc import Sequence

import pytest
from torch import Tensor

from simdist._src.training.optimizers.torch_bridge.signature import MISSING, _narrow_to_plain


@pytest.mark.parametrize(
    ("annotation", "expected"),
    [
        (list[int], tuple[int, ...]),
        (Sequence[float], tuple[float, ...]),
        (tuple[float | Tensor, float], tuple[float, float]),
        (list[Tensor], MISSING),
    ],
)
def test_an_annotation_keeps_the_types_of_plain_data(annotation, expected):
    assert _narrow_to_plain(annotation) == expected
