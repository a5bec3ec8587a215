"""The Ray of the device tests. These functions run in the driver's process, which has no stand-in device."""

from contextlib import ExitStack
from functools import partial
from unittest.mock import patch

import ray
import torch

from simdist.ray.cluster import keep_connected
from tests.device import stand_in
from tests.engines.ray.shared import reuse_actors, stop_actors

_connection = ExitStack()


def start_ray(uses_stand_in):
    """Start an embedded Ray. With the stand-in, it declares two GPUs and installs the device in its workers only."""
    hook = {"worker_process_setup_hook": f"{stand_in.__name__}.install"}
    with patch("ray.init", partial(ray.init, num_gpus=2, runtime_env=hook) if uses_stand_in else ray.init):
        _connection.enter_context(keep_connected(None, 4))
    _connection.enter_context(reuse_actors())


def stop_ray():
    """Stop Ray, and return whether this process has used CUDA."""
    with _connection:
        stop_actors()
    return torch.cuda.is_initialized()
