"""Ray's errors about lost actors are summarized in one line with the cause and a remedy."""

from __future__ import annotations

import re
import socket

import pytest
from ray import exceptions

from simdist._src.base.machine.out_of_memory import format_failed_allocation, format_memory_advice, is_out_of_memory
from simdist._src.engines.ipc.rendezvous import PeerDisconnectedError
from simdist._src.engines.ray import failures as ray_losses
from simdist._src.engines.ray.failures import (
    RayletAddress,
    describe_loss,
    extract_remote_error,
    find_root_cause,
    get_init_failure,
    is_disconnect,
    is_lost_error,
)

# texts of Ray 2.60, cut short

KILLED = """The actor died unexpectedly before finishing this task.
\tclass_name: BlockActor
\tpid: 8064
\tip: 10.0.0.7
The actor is dead because its worker process has died. Worker exit type: SYSTEM_ERROR Worker exit detail: Worker
unexpectedly exits with a connection error code 2. End of file. Some common causes include: (1) the process was killed
by the OOM killer due to high memory usage, (2) ray stop --force was called, or (3) the worker crashed"""

MONITOR = """1 worker(s) were killed due to the node running low on memory. Memory on the node (IP: 10.0.0.7, ID: 0)
was 7.11GB used / 23.54GB limit (0.301886)
OOM kill reason: Memory usage 7603367936B exceeded threshold of 7582950912B"""

NODE = """The actor died unexpectedly before finishing this task.
\tclass_name: BlockActor
\tip: 10.0.0.7
The actor died because its node has died. Node Id: 138b6e51 the actor's node was terminated unexpectedly"""

ID = "138b6e51" * 7
TASK = f"""Task failed because the node it was running on is dead or unavailable. Node IP: 10.0.0.7, node ID: {ID}.
This can happen if the node was preempted, had a hardware failure, or its raylet crashed unexpectedly."""

CREATION = """The actor died because of an error raised in its creation task, ray::B.__init__() (pid=1, ip=10.0.0.7)
RuntimeError: The actor with name BlockActor failed to import on the worker.
  File "function_manager.py", line 1, in f
ModuleNotFoundError: No module named 'torch'
(see above)"""


def died(text: str, creation: bool = False) -> exceptions.ActorDiedError:
    error = exceptions.ActorDiedError()
    error.error_msg = text
    error._actor_init_failed = creation
    return error


@pytest.mark.parametrize(
    ("error", "pattern"),
    [
        (died(KILLED), r"died \(process 8064 on 10.0.0.7\).*dmesg"),
        (died(NODE), "died .*node on 10.0.0.7.*gone"),
        (died("The actor is dead because it was killed by `ray.kill`."), "died: .*through Ray"),
        (exceptions.OutOfMemoryError(MONITOR), r"memory monitor.* 10.0.0.7 .*7.11GB of 23.54GB.*HELP"),
        # a later call of the same actor
        (died(f"The actor died because\n{MONITOR}"), "memory monitor.* 10.0.0.7"),
        (exceptions.ActorUnavailableError("Socket closed", None), "reachable"),
        (exceptions.LocalRayletDiedError(), "lost .*Ray node"),
        (PeerDisconnectedError("lost actor 1 (timed out)"), r"^lost actor 1 \(timed out\)"),
        (exceptions.NodeDiedError(TASK), "died .*node on 10.0.0.7.*gone"),
    ],
)
def test_each_loss_is_told_in_one_line(error: Exception, pattern: str) -> None:
    said = describe_loss(error, "HELP")
    assert re.search(pattern, said), said
    assert "\n" not in said
    assert is_lost_error(error) or isinstance(error, PeerDisconnectedError)
    assert is_disconnect(error)


def test_mistakes_of_a_program_are_no_losses() -> None:
    for error in (ValueError("gloo"), RuntimeError("shapes differ"), MemoryError(), None):
        assert not is_lost_error(error)
        assert not is_disconnect(error)
    closed = PeerDisconnectedError("lost actor 1 (connection closed)")
    assert is_disconnect(closed)
    assert not is_lost_error(closed)


def test_an_actor_that_cannot_be_made_is_no_loss_but_says_what_its_node_lacks() -> None:
    assert get_init_failure(died(CREATION, creation=True)) == "ModuleNotFoundError: No module named 'torch'"
    assert get_init_failure(died(KILLED)) is None


def test_a_node_that_cannot_take_over_the_package_says_why() -> None:
    text = "Failed to set up\nTraceback\n  File 'a.py', line 1\nOSError: Failed to download gcs://_ray_pkg_1.zip\nby\n"
    error = exceptions.RuntimeEnvSetupError(text)
    assert extract_remote_error(error) == "OSError: Failed to download gcs://_ray_pkg_1.zip"
    assert not is_lost_error(error)
    assert extract_remote_error(ValueError("just this")) == "just this"


def test_the_one_that_died_explains_those_that_cannot_be_reached() -> None:
    away = exceptions.ActorUnavailableError("Socket closed", None)
    assert find_root_cause({0: away, 1: away, 2: died(KILLED)}) == 2
    assert find_root_cause({1: away, 0: away}) == 0


def test_a_node_that_is_gone_is_the_cause_whatever_ray_knows(monkeypatch: pytest.MonkeyPatch) -> None:
    lost, there = RayletAddress("10.0.0.7", 1), RayletAddress("10.0.0.8", 1)
    monkeypatch.setattr(ray_losses, "probe_dead_node", {lost: "10.0.0.7", there: None}.get)
    away = exceptions.ActorUnavailableError("Socket closed", None)
    assert re.match("died .*node 10.0.0.7", describe_loss(away, "", lost))
    assert "reachable" in describe_loss(away, "", there)
    assert "memory monitor" in describe_loss(exceptions.OutOfMemoryError(MONITOR), "", lost)


def test_a_node_is_asked_itself_as_the_head_may_be_lost() -> None:
    """Ray is not even connected here."""
    with socket.create_server(("127.0.0.1", 0)) as node:
        port = node.getsockname()[1]
        assert ray_losses.probe_dead_node(RayletAddress("127.0.0.1", port)) is None
    assert ray_losses.probe_dead_node(RayletAddress("127.0.0.1", port)) == "127.0.0.1"


# -- memory ----------------------------------------------------------------------------------------------------------


def test_what_ran_out_of_memory_is_known_by_its_error() -> None:
    import numpy as np
    import torch

    for ask in (lambda: torch.empty(10**15), lambda: np.empty(10**15)):
        with pytest.raises((RuntimeError, MemoryError)) as caught:
            ask()
        assert is_out_of_memory(caught.value)
        assert "allocate" in format_failed_allocation(caught.value)
        assert "enforce fail" not in format_failed_allocation(caught.value)
    assert is_out_of_memory(torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB"))
    assert is_out_of_memory(OSError(12, "Cannot allocate memory"))
    assert not is_out_of_memory(OSError(28, "No space left on device"))
    assert not is_out_of_memory(RuntimeError("shapes differ"))


def test_advice_speaks_of_keys_that_can_be_set() -> None:
    assert "engine.chunk below 64" in format_memory_advice(True, 64, 1)
    assert "a small engine.chunk" in format_memory_advice(True, None, 1)
    assert "engine.chunk" not in format_memory_advice(True, 1, 1)
    assert "engine.block 'stacked'" in format_memory_advice(False, None, 4)
    assert re.search("fewer engine.actors .* 4 ", format_memory_advice(False, None, 4))
    assert "engine.actors" not in format_memory_advice(False, None, 1)
