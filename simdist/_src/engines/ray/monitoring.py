"""Start a local Ray without its monitoring processes, which simdist does not use.

Together, the autoscaler's monitor, the log forwarder and the dashboard agent take seconds of CPU time to start, and
they keep polling while workers train. Ray has no settings for them, so a version that lacks one of the private names
used here starts the process as usual.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from simdist._src.engines.ray.internals import find_private, patch_private

#: The raylet exits when its dashboard agent does, so this command waits in the agent's place. The raylet holds the
#: other end of its standard input.
_IDLE_AGENT = (sys.executable, "-I", "-S", "-c", "input()")

#: The value by which an agent tells the raylet that it does not serve a port.
_NO_PORT = -1


@contextmanager
def skip_monitoring() -> Iterator[None]:
    """Start Ray nodes in this process without the autoscaler's monitor, the log forwarder and the dashboard agent."""

    def skip(original: Any) -> Callable[..., None]:
        return lambda *args, **kwargs: None

    def wrap(original: Any) -> Callable[..., Any]:
        return lambda command, *args, **kwargs: original(_replace_dashboard_agent(command), *args, **kwargs)

    with (
        patch_private("ray._private.node:Node", "start_monitor", skip),
        patch_private("ray._private.node:Node", "start_log_monitor", skip),
        patch_private("ray._private.services", "start_ray_process", wrap),
    ):
        yield


def _replace_dashboard_agent(command: Sequence[str]) -> Sequence[str]:
    """If ``command`` starts a raylet, give it an idle agent and write the port files that the raylet waits for."""
    options = dict(word.partition("=")[::2] for word in command)
    persist_port = find_private("ray._raylet:persist_port")
    ports = [
        find_private("ray._raylet:METRICS_AGENT_PORT_NAME"),
        find_private("ray._raylet:METRICS_EXPORT_PORT_NAME"),
        find_private("ray._raylet:DASHBOARD_AGENT_LISTEN_PORT_NAME"),
    ]
    agent = "--dashboard_agent_command"
    if None in (persist_port, *ports) or not options.keys() >= {agent, "--session_dir", "--node_id"}:
        return command
    for name in ports:
        persist_port(options["--session_dir"], options["--node_id"], name, _NO_PORT)
    idle = f"{agent}={subprocess.list2cmdline(_IDLE_AGENT)}"
    return [idle if word.startswith(f"{agent}=") else word for word in command]
