"""Deterministic runs turn TF32 off, whichever of torch's switches the user has set."""

import pytest
import torch

from simdist._src.engines.determinism import require_determinism


@pytest.mark.parametrize("precision", ["none", "ieee", "tf32"])
def test_tf32_is_off_during_the_run_and_restored(request, precision):
    cudnn = torch.backends.cudnn

    def read():
        return cudnn.conv.fp32_precision, cudnn.rnn.fp32_precision

    request.addfinalizer(lambda: setattr(cudnn, "allow_tf32", True))
    request.addfinalizer(lambda: setattr(torch.backends, "fp32_precision", "none"))
    torch.backends.fp32_precision = cudnn.conv.fp32_precision = precision
    before = read()
    with require_determinism(True):
        assert read() == ("ieee", "ieee")
        assert not cudnn.allow_tf32
    assert read() == before
