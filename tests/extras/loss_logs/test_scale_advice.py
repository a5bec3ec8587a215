"""A log whose tokens per step differ from the job's gets the option that explains the difference."""

import pytest

from simdist._src.extras.loss_logs.axes import Batch, BatchMismatchError
from simdist._src.extras.loss_logs.columns import ColumnOptions
from simdist._src.extras.loss_logs.local_steps import advise_scales, divide_batch
from simdist.errors import InputError


def test_a_token_scale_divides_the_tokens_and_samples_that_are_known():
    assert divide_batch(Batch(600, 30, 2, 5), 3) == Batch(200, 10, 2, 5)
    assert divide_batch(Batch(None, None, 2), 7) == Batch(None, None, 2)
    for scale, size in ((7, "600 tokens"), (4, "30 samples")):
        with pytest.raises(InputError, match=f"got {scale}; expected a divisor of the {size}"):
            divide_batch(Batch(600, 30, 2), scale)


@pytest.mark.parametrize(
    ("logged", "round_steps", "scales", "hint"),
    [
        (200, 5, {}, ". If each replica or worker of 3 counts its own tokens, use --token-scale 3"),
        (
            100,
            5,
            {"token_scale": 2},
            " under --token-scale 2. If each replica or worker of 6 counts its own tokens, use --token-scale 6",
        ),
        (3000, 5, {}, ". If the steps are rounds of 5, use --step-scale 5"),
        (1800, None, {"step_scale": 2}, ". If the steps are rounds of 6, use --step-scale 6"),
        (1800, 5, {}, ""),
        (700, None, {}, ""),
        (600, None, {}, ""),
        (0, None, {}, ""),
    ],
)
def test_the_advice_is_the_scale_that_gives_the_jobs_tokens(logged, round_steps, scales, hint):
    options = ColumnOptions(None, None, None, None, None, **scales)
    error = advise_scales(BatchMismatchError("mismatch", logged), Batch(600, 30, 1, round_steps), options)
    assert str(error) == f"mismatch{hint}"
    assert error.tokens_per_step == logged * scales.get("token_scale", 1)
