"""A driver that does not use the device trains on Ray actors that do."""

import time
from functools import partial

import pytest
import torch

from simdist._src.engines.ipc.shared_gpu_transport import SharedGpu
from simdist._src.engines.ray.tasks import FolderJob, run_folder_jobs
from tests.device import user_code
from tests.device.cases import METHODS, RAY_METHODS, is_uniform
from tests.device.driver import start_ray, stop_ray
from tests.device.process import start_process
from tests.device.test_workloads import TEXT
from tests.device.training import resume, train
from tests.engines.ray.shared import stop_actors
from tests.training.parallelism.test_streaming import describe_module

pytestmark = pytest.mark.slow

ON_RAY = {"name": "ray", "actors": 2}

_INSPECTING = f"{user_code.__file__}:Inspecting"
CASES = {
    **RAY_METHODS,
    # These fail unless the actors use the device and deterministic kernels.
    **{
        f"inspected {name}": {
            "mesh": {"replicas": 2},
            "schedule": {"name": name},
            "wire": {"grads": _INSPECTING, "params": _INSPECTING},
        }
        for name in ("every_step", "gossip")
    },
}


@pytest.fixture(scope="module")
def on_driver(uses_stand_in):
    """A function that calls ``function(*args, **kwargs)`` in a process that is connected to a Ray with GPUs."""
    with start_process() as call:
        call(start_ray, uses_stand_in)
        yield call
        assert not call(stop_ray), "a driver must not need a GPU"


@pytest.mark.cover(0)
def test_new_stacked_actors_resume_a_torch_optimizer(on_device, on_driver, tmp_path):
    changes = METHODS["optimizer torch.optim:AdamW"]
    whole = on_driver(train, changes, tmp_path / "run", **ON_RAY, block="stacked")
    whole.assert_close(on_device(train, changes))
    on_driver(stop_actors)
    assert on_driver(resume, tmp_path / "run") == whole


# One case for each kind of actor and state: test_methods.py has every method on the device, and
# tests/training/schedules every schedule on Ray. Cases with the same kind of actor are adjacent, so that they share
# processes.
@pytest.mark.cover(
    1, ids=["inspected", "optimizer (orth_dion|muon),", "schedule (streaming_diloco|scaffold|pipeline)$"]
)
@pytest.mark.parametrize("name", sorted(CASES, key=lambda name: not is_uniform(CASES[name])))
def test_ray_equals_inline_and_resumes_exactly(on_device, on_driver, tmp_path, name):
    inline = on_device(train, CASES[name])
    assert on_driver(train, CASES[name], tmp_path / "run", **ON_RAY) == inline
    assert on_driver(resume, tmp_path / "run") == inline


@pytest.mark.cover(ids=["gloo"])
@pytest.mark.parametrize("transport", ["gloo", "nccl"])
def test_torch_transports_equal_inline(on_device, on_driver, uses_stand_in, transport):
    if transport == "nccl" and (uses_stand_in or torch.cuda.device_count() < 2):
        pytest.skip("NCCL needs two real GPUs")
    changes = METHODS["optimizer orth_dion"]
    assert on_driver(train, changes, **ON_RAY, transport=transport) == on_device(train, changes)


def wait_for_others(count, folder):
    folder.mkdir()
    deadline = time.monotonic() + 120
    while len([*folder.parent.iterdir()]) < count:
        if time.monotonic() > deadline:
            return "the other tasks have not started"
        time.sleep(0.05)
    return ""


def run_together(count, folder):
    jobs = [FolderJob(str(index), partial(wait_for_others, count), cuda=True) for index in range(count)]
    return [error for _, error in run_folder_jobs(jobs, folder, count, print, here=True)]


@pytest.mark.cover(0)
def test_three_sweep_points_run_at_once_on_two_gpus(on_driver, tmp_path):
    on_driver(stop_actors)
    assert on_driver(run_together, 3, tmp_path) == [""] * 3


@pytest.mark.parametrize(
    "workload", [{"name": "decoder", **TEXT, "hidden": 32, "vocabulary": 256}, describe_module("Convolutional")]
)
@pytest.mark.cover(0)
def test_streaming_on_the_device_changes_no_bit(on_device, on_driver, workload):
    changes = {"mesh": {"shards": 2}, "workload": workload}
    assert on_driver(train, changes, **ON_RAY, streaming=True) == on_device(train, changes)


@pytest.mark.gpu
def test_another_process_opens_a_mailbox_on_the_gpu(on_device, uses_stand_in):
    if uses_stand_in:
        pytest.skip("CUDA IPC needs a real GPU")
    gpu = SharedGpu()
    mailbox = torch.arange(5, dtype=torch.uint8, device=gpu.device)
    gpu.wait()
    assert on_device(read_mailbox, gpu.share(mailbox)) == [0, 1, 2, 3, 4]


def read_mailbox(handle):
    return SharedGpu().open(handle).tolist()
