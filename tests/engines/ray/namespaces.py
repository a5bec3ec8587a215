"""Simulated cluster hosts on this machine, each in a network namespace with its own address. Requires root.

Other Ray clusters are unaffected: each host has a private ``/tmp/ray``, and only its own processes are killed.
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

from tests.engines.ray.private_home import make_private_home

PORT = 6379
ROOT = Path(__file__).parents[3]

#: The ``ray`` command for nodes other than the head, which start seconds sooner without their monitoring processes.
LEAN_RAY = """
from ray.scripts.scripts import main
from simdist._src.engines.ray.monitoring import skip_monitoring
with skip_monitoring():
    main()
"""

#: Skips a test unless network namespaces can be created.
needs_root = pytest.mark.skipif(
    os.geteuid() != 0 or shutil.which("ip") is None, reason="needs root and iproute2 for network namespaces"
)


@dataclass(frozen=True)
class Host:
    """A host in its own network namespace.

    Attributes:
        name: the namespace's name.
        address: the host's IPv4 address.
        folder: the directory mounted as the host's ``/tmp/ray``.
    """

    name: str
    address: str
    folder: Path

    def begin(self, *command: str, cwd: Path = ROOT, **environment: str) -> subprocess.Popen[str]:
        """Start a command on this host, with stderr merged into stdout."""
        # This process's Ray and gloo settings must not leak to other hosts.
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

    def simdist(self, *arguments: str, cwd: Path, before: str = "") -> subprocess.Popen[str]:
        """Start a simdist command on this host, in a process that first runs the Python code ``before``."""
        program = ("-c", f"{before}\nfrom simdist.__main__ import main\nmain()") if before else ("-m", "simdist")
        return self.begin(sys.executable, *program, *arguments, cwd=cwd)

    def ray(self, *arguments: str, cpus: int = 1, **environment: str) -> None:
        """Start a Ray node on this host and wait until ``ray start`` succeeds."""
        script = str(Path(sys.executable).with_name("ray"))
        ray = (script,) if "--head" in arguments else (sys.executable, "-c", LEAN_RAY)
        own = ("--node-ip-address", self.address, "--num-cpus", str(cpus), "--object-store-memory", str(100 * 2**20))
        environment["HOME"] = make_private_home(self.folder)
        starting = self.begin(*ray, "start", *arguments, *own, "--disable-usage-stats", cwd=self.folder, **environment)
        said = self.folder / "said.txt"
        said.write_text(starting.communicate(timeout=300)[0])
        assert starting.returncode == 0, said.read_text()

    def ip(self, *arguments: str) -> None:
        """Run an ``ip`` command in this host's namespace."""
        subprocess.run(["ip", "-n", self.name, *arguments], check=True, timeout=30)

    def drop_answers(self, to: Host, ports: str) -> None:
        """Silently drop replies from ``ports`` to another host, as a firewall would."""
        rule = ("from", self.address, "to", to.address, "ipproto", "tcp", "sport", ports, "priority", "10", "blackhole")
        self.ip("rule", "add", *rule)

    def isolate(self, wanted: bool) -> None:
        """Set whether the switch drops traffic between this host and other isolated hosts."""
        switch, _, port = self.name.partition("-")
        _ip("-n", switch, "link", "set", f"p{port}", "type", "bridge_slave", "isolated", "on" if wanted else "off")

    def processes(self) -> str:
        """Return the command lines of all processes on this host, one per line."""
        found = subprocess.run(["ip", "netns", "pids", self.name], capture_output=True, text=True, timeout=30)
        commands = []
        for process in found.stdout.split():
            with suppress(OSError):  # the process has exited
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


QUIET = {
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_raylet_start_wait_time_s": "120",
    "RAY_AUTH_MODE": "disabled",
    "RAY_health_check_period_ms": "1000",  # notice a killed node after 5 s instead of 15 s
}


@contextmanager
def hosts(count: int, folder: Path) -> Iterator[list[Host]]:
    """Yield ``count`` hosts connected by a switch.

    Args:
        folder: an empty directory. Its path must be short because Ray creates sockets in it.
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
