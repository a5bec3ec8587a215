"""The Ray of the device tests. These functions run in the driver's process, which has no stand-in device."""

from contextlib import ExitStack
from functools import partial
from unittest.mock import patch

import ray
import torch

from simdist.ray.actors import ActorGroup
from simdist.ray.cluster import keep_connected
from tests.device import stand_in

_connection = ExitStack()
#: The group whose actors are alive, by its actor class and number of actors.
_kept = {}


class ReusingGroup(ActorGroup):
    """Gives each run the reinitialized actors of the previous one, since starting them costs more than a tiny run."""

    def start(self, actor_class, *args):
        key = (actor_class, len(self.blocks))
        if key not in _kept:
            stop_actors()
            _kept[key] = self
            super().start(actor_class, *args)
            return
        self._actors = _kept[key]._actors
        self.wait_for([actor.__ray_call__.remote(_reinitialize, i, *args) for i, actor in enumerate(self._actors)])

    def close(self):
        """Leave the actors running for the next run."""


def _reinitialize(actor, *args):
    vars(actor).clear()
    actor.__init__(*args)


def stop_actors():
    """Release the kept actors, so that the next run starts new processes."""
    while _kept:
        ActorGroup.close(_kept.popitem()[1])


def start_ray(uses_stand_in):
    """Start an embedded Ray. With the stand-in, it declares two GPUs and installs the device in its workers only."""
    hook = {"worker_process_setup_hook": f"{stand_in.__name__}.install"}
    with patch("ray.init", partial(ray.init, num_gpus=2, runtime_env=hook) if uses_stand_in else ray.init):
        _connection.enter_context(keep_connected(None, 4))
    for module in ("engine", "event_engine"):
        _connection.enter_context(patch(f"simdist.ray.{module}.ActorGroup", ReusingGroup))


def stop_ray():
    """Stop Ray, and return whether this process has used CUDA."""
    with _connection:
        stop_actors()
    return torch.cuda.is_initialized()
