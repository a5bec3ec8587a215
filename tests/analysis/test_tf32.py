"""The emulation of TF32, and the verdicts of its experiment."""

import pytest
import torch

from analysis.findings.tf32.compare import Size, round_to_tf32, summarize, train, use_tf32


def test_rounding_keeps_the_mantissa_of_float16():
    x = torch.tensor([1 + 2**-10, 1 + 2**-12, -(1 + 3 * 2**-12), 2 - 2**-13, 0.0, 0.3])
    assert torch.equal(round_to_tf32(x * 2.0**40), x.half().float() * 2.0**40)


def test_only_the_factors_of_a_matmul_are_rounded():
    x = torch.full((1, 1, 1), 1 + 2**-12)
    with use_tf32("cpu"):
        results = [x @ x, x[0] @ x[0], x.baddbmm(x, x), x[0].clone().addmm_(x[0], x[0]), x * 1]
    assert [one.item() for one in results] == [1, 1, 2 + 2**-12, 2 + 2**-12, 1 + 2**-12]


@pytest.mark.slow
def test_the_emulation_reaches_the_update():
    size = Size(64, 1, 4, 1, 0.0, (), steps=10)
    plain, rounded = (train(size, 0.02, variant, 0, "cpu") for variant in ("float32", "TF32"))
    assert 0 < abs(plain - rounded) < 0.1


def test_variants_are_paired_by_seed():
    losses = {"a": [1.0, 2.0], "b": [1.0, 2.01], "c": [1.1, 2.11], "d": [0.9, 2.1]}
    assert summarize(losses, 2.0).splitlines() == [
        "a: 1.5000",
        "b: 1.5050, +0.0050 (-0.0050 to +0.0150), as good",
        "c: 1.6050, +0.1050 (+0.0950 to +0.1150), worse",
        "d: 1.5000, +0.0000 (-0.2000 to +0.2000), undecided",
    ]
