"""After a signal, closing a group of actors does not wait for a head that no longer answers."""

import threading
from unittest import mock

import pytest

from simdist._src.engines.ray import actors


@pytest.mark.parametrize("head_answers", [True, False])
def test_ray_is_disconnected_only_after_the_actors_are_released(monkeypatch, head_answers):
    answered = threading.Event()
    if head_answers:
        answered.set()
    else:
        monkeypatch.setattr(actors, "RELEASE_SECONDS", 0)
    monkeypatch.setattr(actors, "is_interrupted", lambda: True)
    monkeypatch.setattr(actors, "disconnect", mock.Mock())
    group = mock.Mock(_actors=["actor"], _started_ray=True, _release=answered.wait)
    actors.ActorGroup.close(group)
    answered.set()
    assert actors.disconnect.called == head_answers
    assert group._started_ray != head_answers
