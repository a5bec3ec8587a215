"""The checks of ``simdist doctor --gpu`` pass on the device."""

from functools import partial
from unittest.mock import patch

import pytest

from simdist._src.frontend.checks import gpu_checks
from tests.device.driver import start_ray, stop_ray
from tests.device.process import start_process

pytestmark = pytest.mark.slow


def run_check(title):
    with patch.dict(gpu_checks.TIMED_WORKLOAD, width=16, depth=1, hidden=16, context=8):
        return gpu_checks.list_checks("h100")[title]()


@pytest.mark.cover(1)
@pytest.mark.parametrize(
    "title", ["inline engine", "stacked engine", "streaming", "bfloat16", "int8 codec", "simdist.optim"]
)
def test_the_device_trains_as_the_cpu(on_device, title):
    assert on_device(run_check, title).figures["relative_error"] <= gpu_checks.TOLERANCE


def test_a_run_resumes(on_device):
    assert len(on_device(run_check, "resume").figures["params_sha256"]) == 64


def test_the_speed_is_compared_with_a_plain_loop_and_a_plan(on_device):
    figures = on_device(run_check, "speed and memory").figures
    assert list(figures) == ["plain loop", "simdist", "plan"]
    assert all(row["step_seconds"] > 0 for row in figures.values())
    assert figures["plan"]["peak_bytes"] > 0


@pytest.mark.cover(0)
def test_ray_actors_train_as_the_cpu(uses_stand_in):
    with start_process() as call:
        call(start_ray, uses_stand_in)
        finding = call(partial(gpu_checks.check_engine, name="ray", actors=2))
        call(stop_ray)
    assert finding.figures["relative_error"] <= gpu_checks.TOLERANCE
