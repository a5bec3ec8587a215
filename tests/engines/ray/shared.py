"""An embedded Ray instance and actors that tests share, because starting them costs more than a tiny run."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

import ray

from simdist._src.engines.ray.actors import ActorGroup
from simdist.ray.cluster import keep_connected

_held = ExitStack()
#: The group whose actors are alive, by its actor class and number of actors.
_kept = {}


def begin() -> None:
    """Start the shared instance with capacity for four actors, unless Ray is already running."""
    if not ray.is_initialized():
        _held.enter_context(keep_connected(None, 4))


def end() -> None:
    """Stop the shared instance if it is running."""
    stop_actors()
    _held.close()


class ReusingGroup(ActorGroup):
    """Gives each run the reinitialized actors of the previous one."""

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


@contextmanager
def reuse_actors() -> Iterator[None]:
    """Keep the actors of runs alive until :func:`stop_actors`, and give them to later runs of the same kind."""
    ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])  # an actor cannot import a test
    with (
        patch("simdist._src.engines.ray.engine.ActorGroup", ReusingGroup),
        patch("simdist._src.engines.ray.event_engine.ActorGroup", ReusingGroup),
    ):
        yield


def stop_actors() -> None:
    """Release the kept actors, so that the next run starts new processes."""
    while _kept:
        ActorGroup.close(_kept.popitem()[1])
