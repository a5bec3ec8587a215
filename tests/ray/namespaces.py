"""Hosts of a cluster on this machine, each in a network namespace with its own address; needs root.

It touches no other Ray cluster here: every host has its own ``/tmp/ray``, and only its own processes are ended.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.ray.private_home import make_private_home

PORT = 6379
ROOT = Path(__file__).parents[2]

#: a test with this runs where there is root
needs_root = pytest.mark.skipif(
    os.geteuid() != 0 or shutil.which("ip") is None, reason="needs root and iproute2 for network namespaces"
)


@dataclass(frozen=True)
class Host:
    """A network namespace.

    Attributes:
        name: of the namespace.
        address: its IPv4 address.
        folder: its ``/tmp/ray``.
    """

    name: str
    address: str
    folder: Path

    def begin(self, *command: str, cwd: Path = ROOT, **environment: str) -> subprocess.Popen[str]:
        """Start a command on this host; its errors go where its output goes."""
        # what this process tells its own Ray and gloo does not hold for other machines
        ours = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "GLOO_"))}
        inside = f'mkdir -p /tmp/ray; mount --bind "{self.folder}" /tmp/ray; exec "$@"'
        return subprocess.Popen(
            ["ip", "netns", "exec", self.name, "sh", "-c", inside, "sh", *command],
            cwd=cwd,
            env={**ours, "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1", **QUIET, **environment},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def simdist(self, *arguments: str, cwd: Path) -> subprocess.Popen[str]:
        """Start a command of simdist on this host."""
        return self.begin(sys.executable, "-m", "simdist", *arguments, cwd=cwd)

    def ray(self, *arguments: str, cpus: int = 1, **environment: str) -> None:
        """Start a Ray node on this host, and wait until its command says that it runs."""
        ray = str(Path(sys.executable).with_name("ray"))
        own = ("--node-ip-address", self.address, "--num-cpus", str(cpus), "--object-store-memory", str(100 * 2**20))
        environment["HOME"] = make_private_home(self.folder)
        starting = self.begin(ray, "start", *arguments, *own, "--disable-usage-stats", cwd=self.folder, **environment)
        said = self.folder / "said.txt"
        said.write_text(starting.communicate(timeout=300)[0])
        assert starting.returncode == 0, said.read_text()

    def ip(self, *arguments: str) -> None:
        """Change the network of this host."""
        subprocess.run(["ip", "-n", self.name, *arguments], check=True, timeout=30)

    def drop_answers(self, to: Host, ports: str) -> None:
        """Let nobody on another host reach some ports here: calls go unanswered, as at a firewall that drops."""
        rule = ("from", self.address, "to", to.address, "ipproto", "tcp", "sport", ports, "priority", "10", "blackhole")
        self.ip("rule", "add", *rule)

    def isolate(self, wanted: bool) -> None:
        """Have the switch drop all between this host and others that are isolated, or no longer."""
        switch, _, port = self.name.partition("-")
        _ip("-n", switch, "link", "set", f"p{port}", "type", "bridge_slave", "isolated", "on" if wanted else "off")

    def processes(self) -> str:
        """Return the commands of all processes on this host, a line each."""
        found = subprocess.run(["ip", "netns", "pids", self.name], capture_output=True, text=True, timeout=30)
        commands = []
        for process in found.stdout.split():
            with suppress(OSError):  # it has ended meanwhile
                commands.append(Path(f"/proc/{process}/cmdline").read_text().replace("\0", " "))
        return "\n".join(commands)

    def end(self) -> None:
        """Kill every process on this host."""
        for _ in range(20):
            found = subprocess.run(["ip", "netns", "pids", self.name], capture_output=True, text=True, timeout=30)
            if not found.stdout.split():
                return
            for process in found.stdout.split():
                try:
                    os.kill(int(process), signal.SIGKILL)
                except ProcessLookupError:
                    continue
            time.sleep(0.2)


QUIET = {"RAY_USAGE_STATS_ENABLED": "0", "RAY_raylet_start_wait_time_s": "120", "RAY_AUTH_MODE": "disabled"}


@contextmanager
def hosts(count: int, folder: Path) -> Iterator[list[Host]]:
    """Yield hosts that reach each other through a switch.

    Args:
        folder: an empty one, with a short path, as Ray makes sockets in it.
    """
    mark = f"sd{os.getpid()}"
    found = [Host(f"{mark}-{n}", f"10.77.0.{n + 1}", folder / str(n)) for n in range(count)]
    with ExitStack() as held:
        _ip("netns", "add", mark)
        held.callback(_ip, "netns", "delete", mark)
        _ip("-n", mark, "link", "add", "switch", "type", "bridge")
        _ip("-n", mark, "link", "set", "switch", "up")
        for index, host in enumerate(found):
            host.folder.mkdir()
            _ip("netns", "add", host.name)
            held.callback(_ip, "netns", "delete", host.name)
            held.callback(host.end)
            port = ("-n", mark, "link")
            _ip(*port, "add", f"p{index}", "type", "veth", "peer", "name", "eth0", "netns", host.name)
            _ip(*port, "set", f"p{index}", "master", "switch", "up")
            host.ip("address", "add", f"{host.address}/24", "dev", "eth0")
            for name in ("lo", "eth0"):
                host.ip("link", "set", name, "up")
        yield found


def _ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, timeout=30)
