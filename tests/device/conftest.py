"""Fixtures that provide the device: the stand-in, or CUDA with ``SIMDIST_TEST_DEVICE=cuda`` (``make test-gpu``)."""

import os
import shutil

import pytest
import torch

from tests.device import stand_in
from tests.device.process import start_process


@pytest.fixture(scope="session")
def uses_stand_in():
    """Whether the device is the stand-in. It is compiled on first use."""
    choice = os.environ.get("SIMDIST_TEST_DEVICE", stand_in.NAME)
    if choice == "cuda":
        if not torch.cuda.device_count():
            pytest.exit(
                f"no GPU test was run: torch {torch.__version__} finds no CUDA device here. "
                "`pytest tests/device -m slow` runs the same tests on a stand-in device",
                returncode=1,
            )
        return False
    if choice != stand_in.NAME:
        pytest.exit(f"SIMDIST_TEST_DEVICE: got {choice!r}; expected 'cuda' or {stand_in.NAME!r}", returncode=1)
    if shutil.which(stand_in.COMPILER) is None:
        report = pytest.fail if os.environ.get("CI") else pytest.skip
        report(f"the stand-in device needs the C++ compiler {stand_in.COMPILER!r}: install it, or set CXX")
    stand_in.build_library()
    return True


@pytest.fixture(scope="session")
def needs_stand_in(uses_stand_in):
    """Skip a test that inspects the stand-in itself, or its counters."""
    if not uses_stand_in:
        pytest.skip("applies only to the stand-in device")


@pytest.fixture(scope="module")
def on_device(uses_stand_in):
    """A function that calls ``function(*args, **kwargs)`` in a process that has the device."""
    with start_process() as call:
        if uses_stand_in:
            call(stand_in.install)
        yield call
