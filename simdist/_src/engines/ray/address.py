"""Check that a Ray head is running at an address before connecting to it.

If nothing listens at the address, or another service does, Ray's client blocks for minutes and cannot be interrupted.
The check therefore runs in a subprocess with a timeout of a few seconds.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from simdist._src.base.errors import InputError, join_first
from simdist._src.engines.ray.internals import find_private

#: Timeouts, in seconds, for opening the connection and for the reply of the Ray head.
OPEN_SECONDS = 4
ANSWER_SECONDS = 6

#: Probe script. Arguments: the port, the two timeouts, and candidate hosts. It prints the first host that accepts a
#: connection, then the result of the query and, for a Ray head, each live node as ID@ADDRESS@SOCKET. SIGALRM ends the
#: process even during a system call.
_PROBE_SCRIPT = """
import signal, sys
sys.path = [path for path in sys.path if path]  # never import from the working directory
import socket
port, to_open, to_answer, *hosts = sys.argv[1:]
signal.alarm(int(to_open))
for host in hosts:
    try:
        socket.create_connection((host, int(port)), timeout=int(to_open) / len(hosts)).close()
        break
    except OSError:
        pass
else:
    sys.exit()
print(host, flush=True)
signal.alarm(0)
try:
    from ray._raylet import GcsClient
except ImportError:  # this Ray cannot be queried, so leave the check to ray.init
    print("ray")
    sys.exit()
signal.alarm(int(to_answer))
try:
    head = GcsClient(address=f"[{host}]:{port}" if ":" in host else f"{host}:{port}")
except Exception as error:  # Ray raises various exception types if the service is not a Ray head
    print(type(error).__name__)
else:
    print("ray", flush=True)
    for node in head.get_all_node_info(timeout=int(to_answer)).values():
        if node.state == node.ALIVE:
            print(f"{node.node_id.hex()}@{node.node_manager_address}@{node.raylet_socket_name}")
"""

_EXPECTED = "expected HOST:PORT of a running Ray head (see `ray start --head`), or no address for an embedded Ray"


@dataclass(frozen=True)
class RayHead:
    """A reachable Ray head.

    Attributes:
        address: the address in the form that ``ray.init`` accepts.
        loopback: whether the head is reachable only from its own machine.
    """

    address: str
    loopback: bool


def find_head(address: str) -> RayHead:
    """Return the Ray head at ``HOST:PORT`` or ``auto``, waiting at most OPEN_SECONDS + ANSWER_SECONDS.

    Raises:
        InputError: if there is no head, it requires a token, or this machine is not a node of its cluster.
    """
    find_address = find_private("ray._private.services:get_ray_address_from_environment")
    canonicalize = find_private("ray._private.services:canonicalize_bootstrap_address") or str
    prefix = f"--ray-address: got {address!r}"
    reject_client_address(address)
    if address == "auto" and find_address is None:  # Leave the search to ray.init.
        return RayHead(address, loopback=False)
    try:
        resolved = find_address(address, None) if address == "auto" else address
        # Ray replaces 127.0.0.1 with this machine's network address, on which the head may not be listening.
        host, port = _split_address(canonicalize(resolved) or "")
    except (ConnectionError, ValueError, OSError) as error:
        raise InputError(f"{prefix}, which is not the address of a Ray head ({error}); {_EXPECTED}") from error
    answer = _ask(port, *dict.fromkeys([host, _split_address(resolved)[0]]))
    if not answer:
        raise InputError(f"{prefix}, which did not respond within {OPEN_SECONDS} s; {_EXPECTED}")
    if answer[1:] == ["AuthenticationError"] and address != "auto":
        raise InputError(
            f"{prefix}, a Ray cluster that requires a token; expected RAY_AUTH_MODE=token in the environment and the "
            "cluster's ~/.ray/auth_token on this machine (on the head node, --ray-address auto is enough)"
        )
    if answer[1:2] not in (["ray"], ["AuthenticationError"]):
        raise InputError(f"{prefix}, but the service listening there is not a Ray head; {_EXPECTED}")
    nodes = [_Node(*node.split("@", 2)) for node in answer[2:]]
    _check_local_node(prefix, f"[{host}]:{port}" if ":" in host else f"{host}:{port}", nodes)
    return RayHead(address, loopback=answer[0] != host)


class _Node(NamedTuple):
    """A live cluster node; ``socket`` is the path of its raylet's Unix socket."""

    id: str
    address: str
    socket: str


def reject_client_address(address: str) -> None:
    """Reject a Ray Client (``ray://``) or dashboard URL based on its syntax alone.

    Raises:
        InputError: if the address, or ``RAY_ADDRESS`` in the case of ``auto``, is a URL.
    """
    resolved = os.environ.get("RAY_ADDRESS", "") if address == "auto" else address
    if "://" in resolved:
        source = "--ray-address" if resolved == address else "RAY_ADDRESS, for --ray-address auto"
        raise InputError(
            f"{source}: got {resolved!r}, but a run needs the head's own address, not a Ray Client (ray://) or "
            f"dashboard URL; {_EXPECTED}"
        )


def _check_local_node(what: str, head: str, nodes: Sequence[_Node]) -> None:
    """Raise InputError unless this machine is a cluster node that the current user may access.

    Ray itself would wait for a minute and give an unhelpful error, or abort this process from C++.

    Args:
        nodes: the live nodes; empty if the head did not report them.
    """
    find_node_ids = find_private("ray._private.services:find_node_ids")
    if not nodes or find_node_ids is None:
        return
    submit = (
        f"`ray job submit --address=http://{head.rpartition(':')[0]}:8265 --working-dir=. -- "
        "simdist run SCENARIO --engine ray --ray-address auto`"
    )
    local = find_node_ids()
    local_nodes = [node for node in nodes if node.id in local]
    if not local_nodes:
        addresses = sorted({node.address for node in nodes})
        raise InputError(
            f"{what}, but this machine is not a node of that Ray cluster (its nodes: "
            f"{join_first(addresses, 4)}); expected the command to run on one of its nodes. Either join the "
            f"cluster without offering CPUs: `ray start --address={head} --num-cpus=0`; or submit the command as a "
            f"job: {submit}"
        )
    if all(os.path.exists(node.socket) and not os.access(node.socket, os.W_OK) for node in local_nodes):
        raise InputError(
            f"{what}, but the cluster's node on this machine is private to another account; expected no address, to "
            "start an embedded Ray; or a node that all accounts may use (run `umask 0` before `ray start`); or the "
            f"command submitted as a job: {submit}"
        )


def _split_address(address: str) -> tuple[str, int]:
    """Split ``HOST:PORT`` into host and port.

    Raises:
        ValueError: if the address has another form.
    """
    host, _, port = address.rpartition(":")
    if not host or not 0 < int(port) < 1 << 16:
        raise ValueError("missing host or invalid port")
    return host.strip("[]"), int(port)


def _ask(port: int, *hosts: str) -> list[str]:
    """Query the Ray head in a subprocess and return its output lines, which are incomplete if it timed out."""
    command = [sys.executable, "-c", _PROBE_SCRIPT, str(port), str(OPEN_SECONDS), str(ANSWER_SECONDS), *hosts]
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True).stdout.splitlines()
