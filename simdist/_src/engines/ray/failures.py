"""Classification of Ray errors, and user-facing descriptions of lost actors and tasks."""

from __future__ import annotations

import re
import socket
from typing import Any, NamedTuple

from simdist._src.base.errors import InputError
from simdist._src.engines.ipc.rendezvous import PeerDisconnectedError, PeerUnreachableError
from simdist._src.engines.ray.cluster import first_line

#: Timeout, in seconds, for connecting to a node's raylet.
ANSWER_SECONDS = 3


class RayletAddress(NamedTuple):
    """The host and port on which a node's raylet listens."""

    host: str
    port: int


#: Phrases in Ray's actor and task errors that indicate a dead node.
_NODE_GONE = ("node has died", "node was terminated", "NODE_DIED", "node it was running on is dead")

_LOW_ON_MEMORY = ("running low on memory", "memory pressure", "memory monitor")


def is_lost_error(error: BaseException | None) -> bool:
    """Return whether an error means that a process, node or object was lost, as opposed to a program bug."""
    from ray import exceptions

    lost = (
        exceptions.RayActorError,
        exceptions.ActorUnschedulableError,
        exceptions.OutOfMemoryError,
        exceptions.NodeDiedError,
        exceptions.LocalRayletDiedError,
        exceptions.WorkerCrashedError,
        exceptions.ObjectLostError,
        exceptions.RaySystemError,
    )
    return isinstance(error, lost)


def is_disconnect(error: BaseException | None) -> bool:
    """Return whether an actor's error is a broken connection, which may just be a symptom of a peer's death."""
    return is_lost_error(error) or isinstance(error, (PeerDisconnectedError, PeerUnreachableError))


def describe_loss(error: BaseException, helps: str, node: RayletAddress | None = None) -> str:
    """Describe how an actor or task was lost, as a phrase that follows its name in an error message.

    Args:
        helps: advice to append if the node ran out of memory.
        node: the actor's node, which is probed directly because Ray may take 15 s to notice a dead node.
    """
    from ray import exceptions

    text = str(error)
    if isinstance(error, exceptions.OutOfMemoryError) or any(words in text for words in _LOW_ON_MEMORY):
        used = re.search(r"was\s+(\S+) used / (\S+) limit", text)
        full = f" ({used[1]} of {used[2]} used)" if used else ""
        return (
            f"was killed by Ray's memory monitor: its node{_format_node_address(text)} ran out of memory{full}; {helps}"
        )
    if (gone := None if node is None else probe_dead_node(node)) is not None:
        return f"died with its node {gone}, which no longer responds"
    if isinstance(error, PeerDisconnectedError):  # both nodes are alive, but the network between them failed
        return first_line(error)
    if isinstance(error, exceptions.ActorUnavailableError):
        return "is no longer reachable (its process or its node is gone)"
    if isinstance(error, (exceptions.ActorDiedError, exceptions.NodeDiedError)):
        return _describe_death(text)
    if isinstance(error, exceptions.LocalRayletDiedError):
        return "was lost together with the Ray node that this process was connected to"
    if isinstance(error, exceptions.ObjectLostError):
        return "requested a tensor that was lost together with the process that held it"
    return f"was lost ({first_line(error)})"


def probe_dead_node(node: RayletAddress) -> str | None:
    """Return the node's address if its raylet does not accept connections, or None if it does.

    The node is probed directly, because Ray terminates a process that queries a dead head.
    """
    try:
        socket.create_connection((node.host, node.port), timeout=ANSWER_SECONDS).close()
    except OSError:
        return node.host
    return None


def get_init_failure(error: BaseException) -> str | None:
    """Return the reason why an actor's constructor failed, such as a missing library, or None for other errors."""
    return extract_remote_error(error) if getattr(error, "actor_init_failed", False) else None


def make_runtime_env_error(error: BaseException) -> InputError:
    """Convert Ray's error about a failed runtime environment setup to an InputError."""
    expected = "nodes with the same Python, Ray and torch as here"
    if "No space left" in str(error):
        expected = (
            "free space in Ray's temporary folder on every node: empty /tmp/ray, or choose another folder with `ray "
            "start --temp-dir`"
        )
    return InputError(
        "got a Ray cluster whose nodes cannot set up this package and the working directory "
        f"({extract_remote_error(error)}); "
        f"expected {expected}"
    )


def extract_remote_error(error: BaseException) -> str:
    """Return the last exception line of the traceback that is embedded in a Ray error."""
    lines = [line.strip() for line in str(error).strip().splitlines()] or [type(error).__name__]
    return next((line for line in reversed(lines) if re.match(r"[\w.]+(Error|Exception|Interrupt)\b", line)), lines[-1])


def _describe_death(text: str) -> str:
    where = _format_node_address(text)
    if any(words in text for words in _NODE_GONE):
        return f"died with its node{where}, which is gone"
    if "ray.kill" in text or "INTENDED_USER_EXIT" in text:
        return f"died{where}: it was terminated through Ray"
    pid = re.search(r"^\s*pid: (\d+)", text, re.MULTILINE)
    process = f" (process {pid[1]}{where})" if pid else where
    return f"died{process}: it was killed, or crashed (check dmesg on that node for out-of-memory kills)"


def _format_node_address(text: str) -> str:
    match = re.search(r"(?:^\s*ip: |IP: |ip=)([\w.:]+)", text, re.MULTILINE)
    return f" on {match[1].rstrip(',.')}" if match else ""


def find_root_cause(errors: dict[int, Any]) -> int:
    """Return the actor most likely to be the root cause, preferring a dead actor to an unreachable one."""
    from ray import exceptions

    return min(errors, key=lambda actor: (isinstance(errors[actor], exceptions.ActorUnavailableError), actor))
