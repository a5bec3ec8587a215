"""Emulate hosts on one machine with Linux network namespaces, joined by a bridge and throttled by ``tc tbf``.

The namespaces are anonymous and kept alive only by this process's file descriptors, so the kernel removes them and
their links however the process ends. The machine's own namespace is never modified. Host processes exit with their
parent (``PR_SET_PDEATHSIG``).

The token bucket charges up to MTU + 14 bytes per frame, even when the kernel forwards several frames as one batch, or
"piece" (``qdisc_pkt_len_init``). A full TCP segment carries MTU - 52 payload bytes (20 IP, 20 TCP, 12 timestamps), so a
stream gets rate * 1448 / 1514 at MTU 1500. Acknowledgments take 66 bytes of the reverse path per two segments or per
batch.
"""

from __future__ import annotations

import json
import math
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import IO, Any

from simdist._src.base.errors import InputError, RunError

#: Interface name inside each host's namespace.
INTERFACE = "eth0"
#: Ethernet overhead that Linux counts: addresses and type, but not preamble, checksum or gap.
FRAME_BYTES = 14
#: Far larger than any sender's window, so that no packet is dropped.
QUEUE_BYTES = 64 * 2**20
#: Timer lateness (s) that the token bucket absorbs. A larger value allows a larger burst after a pause.
TIMER_SLACK = 100e-6
#: Linux's default limit on a stream's queued bytes.
_LONG_BACKLOG = 4 * 2**20
#: Total batch rate that two cores can sustain. Each batch costs the same CPU time regardless of its size.
PIECES_PER_SECOND = 20_000

_ROOT = Path(__file__).parents[3]
_RELAY = Path(__file__).with_name("relay.py")
_COUNTERS = ["tc", "-s", "-j", "qdisc", "show", "dev", INTERFACE]
_NEEDS = {
    "ip": "iproute2",
    "tc": "iproute2",
    "unshare": "util-linux",
    "nsenter": "util-linux",
    "setpriv": "util-linux",
    "chrt": "util-linux",
}


def frames_per_piece(rate_bits: float, count: int, mtu: int = 1500) -> int:
    """Return the number of frames per batch that lets one machine emulate all hosts."""
    return math.ceil(count * rate_bits / 8 / (mtu + FRAME_BYTES) / PIECES_PER_SECOND)


def burst_bytes(rate_bits: float, count: int, mtu: int = 1500) -> int:
    """Return the token bucket size: one batch, plus ``TIMER_SLACK`` of traffic (at least one frame)."""
    frame = mtu + FRAME_BYTES
    return frames_per_piece(rate_bits, count, mtu) * frame + max(frame, round(rate_bits / 8 * TIMER_SLACK))


def backlog_bytes(rate_bits: float) -> int:
    """Return the limit on a stream's queued bytes (``tcp_limit_output_bytes``).

    The limit is about four packets of 2.5 KB each, or three plus the traffic during timer slack. Short queues
    approximate fq_codel (RFC 8290), which the kernel may lack. In a long queue, a stream's share would depend on its
    window, and control packets would wait behind whole messages.
    """
    return max(10240, 8192 + round(rate_bits / 8 * 3 * TIMER_SLACK))


def own_tx_bytes() -> int:
    """Return the frame bytes that the calling host has sent so far. Takes a few milliseconds.

    This reads the token bucket's counter, because the interface's ``tx_bytes`` counts headers only once per batch.
    """
    return _tx_bytes(subprocess.run(_COUNTERS, capture_output=True, text=True, check=True, timeout=30).stdout)


class Hosts:
    """Context manager for hosts that each have a throttled full-duplex link to one switch.

    Example::

        with Hosts(4, 100e6) as hosts:
            results = hosts.launch(Path("script.py"), ["--steps", "5"], timeout=60)

    Args:
        count: number of hosts.
        rate_bits: bit/s per link and direction, including packet headers and 14 bytes per frame.
        download_bits: bit/s from the switch to each host, if different.
        delay: one-way delay between hosts in seconds (:mod:`.relay`).
        cold: whether idle connections return to slow start (RFC 5681, 4.1), as they do by default in Linux after about
            200 ms.
        fair: whether to use short, evenly shared queues instead of BBR with one long queue.
        mtu: maximum IP packet size in bytes.
        priority: real-time priority of launched processes, or None for normal scheduling. The kernel's packet threads
            (ksoftirqd) run one level higher, which shields measurements from other load.

    Raises:
        InputError: without Linux, root, iproute2 or the kernel's veth, bridge and tbf.
    """

    def __init__(
        self,
        count: int,
        rate_bits: float,
        *,
        download_bits: float | None = None,
        delay: float = 0.0,
        cold: bool = True,
        fair: bool = True,
        mtu: int = 1500,
        priority: int | None = 10,
    ) -> None:
        self.count = count
        self.rate_bits = rate_bits
        self.delay = delay
        self._download_bits = download_bits
        self._cold = cold
        self._fair = fair
        self.mtu = mtu
        self._priority = priority
        self._open = ExitStack()

    def __enter__(self) -> Hosts:
        _check_machine()
        with ExitStack() as undo:
            undo.enter_context(_awake())
            if self._priority is not None:
                undo.enter_context(_prompt_packets(self._priority + 1))
            self._hub = undo.enter_context(_namespace())
            self._spaces = [undo.enter_context(_namespace()) for _ in range(self.count)]
            self._wire()
            self.set_rate(self.rate_bits)
            if self.delay:
                undo.enter_context(self._relay())
            self._open = undo.pop_all()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._open.close()

    def set_rate(self, rate_bits: float) -> None:
        """Change the rate of all links in both directions. Existing connections keep their batch size."""
        self.rate_bits = rate_bits
        shape = self._shape(rate_bits)
        for space in self._spaces:
            _run(space, ["tc", "-batch", "-"], f"qdisc replace dev {INTERFACE} {shape}\n")
            pieces = frames_per_piece(rate_bits, self.count, self.mtu)
            _run(space, ["ip", "link", "set", INTERFACE, "gso_max_segs", str(pieces)])
            backlog = backlog_bytes(rate_bits) if self._fair else _LONG_BACKLOG
            limit = f"echo {backlog} > /proc/sys/net/ipv4/tcp_limit_output_bytes"
            _run(space, ["sh", "-c", limit])
        shape = self._shape(self._download_bits or rate_bits)
        ports = "".join(f"qdisc replace dev port{i} {shape}\n" for i in range(self.count))
        _run(self._hub, ["tc", "-batch", "-"], ports)

    def limit_receive_buffer(self, size: int) -> None:
        """Limit the receive buffer of new TCP connections to ``size`` bytes, most of which becomes their window."""
        for space in self._spaces:
            _run(space, ["sh", "-c", f"echo 4096 {size} {size} > /proc/sys/net/ipv4/tcp_rmem"])

    def _shape(self, rate_bits: float) -> str:
        # Batches are sized for the uplink. A slower link's bucket must also hold one, or it loses throughput.
        pieces, own = (frames_per_piece(rate, self.count, self.mtu) for rate in (self.rate_bits, rate_bits))
        bucket = burst_bytes(rate_bits, self.count, self.mtu) + max(0, pieces - own) * (self.mtu + FRAME_BYTES)
        return f"root tbf rate {round(rate_bits)}bit burst {bucket} limit {QUEUE_BYTES}"

    def address(self, host: int) -> str:
        """Return the IPv4 address of a host."""
        return f"10.77.{(host + 1) // 256}.{(host + 1) % 256}"

    def tx_bytes(self) -> tuple[int, ...]:
        """Return the frame bytes that each host has sent so far."""
        return tuple(_tx_bytes(_run(space, _COUNTERS)) for space in self._spaces)

    def launch(
        self, script: Path, args: Sequence[str] = (), env: Mapping[str, str] | None = None, timeout: float = 300.0
    ) -> list[Any]:
        """Run a Python script on every host, ready for ``init_process_group("gloo")``, and return the outputs.

        Each single-threaded process gets ``RANK``, ``WORLD_SIZE``, ``MASTER_ADDR``, ``MASTER_PORT`` and
        ``GLOO_SOCKET_IFNAME``, and can import this repository's packages. Its last output line must be JSON.

        Raises:
            RunError: if a process fails, prints no JSON or exceeds ``timeout`` seconds. All are then stopped.
        """
        with ExitStack() as stack:
            processes = []
            files = []
            for host, space in enumerate(self._spaces):
                out, err = (stack.enter_context(tempfile.TemporaryFile("w+")) for _ in range(2))
                setting = {
                    **os.environ,
                    "OMP_NUM_THREADS": "1",
                    "PYTHONPATH": str(_ROOT),
                    **(env or {}),
                    "RANK": str(host),
                    "WORLD_SIZE": str(self.count),
                    "MASTER_ADDR": self.address(0),
                    "MASTER_PORT": "29500",
                    "GLOO_SOCKET_IFNAME": INTERFACE,
                }
                prompt = [] if self._priority is None else ["chrt", "-r", str(self._priority)]
                command = [*_inside(space), "setpriv", "--pdeathsig", "KILL", *prompt, sys.executable]
                process = subprocess.Popen(
                    [*command, str(script), *args], stdin=subprocess.DEVNULL, stdout=out, stderr=err, env=setting
                )
                stack.callback(_end, process)
                processes.append(process)
                files.append((out, err))
            _wait(processes, [err for _, err in files], timeout)
            return [_answer(host, out, err) for host, (out, err) in enumerate(files)]

    def _wire(self) -> None:
        # The relay replaces the bridge.
        hub = [] if self.delay else ["link add switch type bridge mcast_snooping 0", "link set switch up"]
        for host, space in enumerate(self._spaces):
            port = f"port{host}"
            hub += [
                f"link add {port} type veth peer name {INTERFACE} netns {_path(space)}",
                f"link set {port} mtu {self.mtu}" + ("" if self.delay else " master switch"),
                f"link set {port} up",
            ]
        # Disable IPv6, whose periodic announcements would add to the byte counts.
        quiet = "for file in /proc/sys/net/ipv6/conf/*/disable_ipv6; do echo 1 > $file; done"
        _run(self._hub, ["sh", "-c", quiet])
        _run(self._hub, ["ip", "-batch", "-"], "\n".join(hub) + "\n")
        for host, space in enumerate(self._spaces):
            inside = [
                f"link set {INTERFACE} mtu {self.mtu}",
                "link set lo up",
                f"link set {INTERFACE} up",
                f"address add {self.address(host)}/16 dev {INTERFACE}",
            ]
            control = "reno" if self._fair else "bbr"
            # Use Reno, which does not pace, and do not reuse metrics from earlier connections.
            tcp = (
                f"cd /proc/sys/net/ipv4; echo {control} > tcp_congestion_control; echo 1 > tcp_no_metrics_save; "
                f"echo {int(self._cold)} > tcp_slow_start_after_idle; "
                "if [ -e tcp_timestamps ]; then echo 1 > tcp_timestamps; fi"
            )
            _run(space, ["sh", "-c", f"{quiet}; {tcp}"])
            _run(space, ["ip", "-batch", "-"], "\n".join(inside) + "\n")

    @contextmanager
    def _relay(self) -> Iterator[None]:
        """Run the delaying switch, which exits with this process."""
        first = [] if self._priority is None else ["chrt", "-r", str(self._priority + 1)]
        ports = [f"port{host}" for host in range(self.count)]
        command = [*_inside(self._hub), "setpriv", "--pdeathsig", "KILL", *first, sys.executable, str(_RELAY)]
        relay = subprocess.Popen([*command, str(self.delay), *ports], stdout=subprocess.PIPE)
        assert relay.stdout is not None
        try:
            if relay.stdout.readline() != b"ready\n":
                raise InputError("the kernel denied packet sockets (CONFIG_PACKET), which delay frames")
            yield
        finally:
            _end(relay)
            relay.stdout.close()


def _check_machine() -> None:
    instead = "use the committed measurements, or a Linux machine where you are root and iproute2 is installed"
    if not sys.platform.startswith("linux"):
        raise InputError(f"got the system {sys.platform!r}; real links need Linux's network namespaces: {instead}")
    if os.geteuid() != 0:
        raise InputError(f"got user {os.geteuid()}; making network namespaces needs root (sudo): {instead}")
    for tool, package in _NEEDS.items():
        if shutil.which(tool) is None:
            raise InputError(f"got no command {tool!r}; expected the package {package}: {instead}")


@contextmanager
def _prompt_packets(priority: int) -> Iterator[None]:
    """Raise the priority of the kernel's packet threads so that other programs cannot delay them."""
    threads = []
    for name in Path("/proc").glob("[0-9]*/comm"):
        with suppress(OSError):  # the process may have exited
            if name.read_text().startswith("ksoftirqd/"):
                threads.append(int(name.parent.name))
    # This shell restores the priorities when its stdin closes, even if this process is killed.
    back = "read _; " + "; ".join(f"chrt --other --pid 0 {pid}" for pid in threads)
    with subprocess.Popen(["sh", "-c", back], stdin=subprocess.PIPE, start_new_session=True):
        for pid in threads:
            os.sched_setscheduler(pid, os.SCHED_RR, os.sched_param(priority))
        yield


@contextmanager
def _awake() -> Iterator[None]:
    """Keep every CPU awake with a lowest-priority busy loop that exits with this process.

    An idle virtual CPU wakes slowly, and with short queues that delays every packet (see ../README.md).
    """
    spin = f"while kill -0 {os.getpid()} 2>/dev/null; do :; done"
    with ExitStack() as undo:
        for _ in range(os.cpu_count() or 1):
            # In a session of its own, Linux's autogroups would give it as much CPU time as all other processes.
            spinner = subprocess.Popen(["chrt", "--idle", "0", "sh", "-c", spin])
            undo.callback(_end, spinner)
        yield


@contextmanager
def _namespace() -> Iterator[int]:
    """Create a network namespace and yield the file descriptor that keeps it alive."""
    maker = subprocess.Popen(
        ["unshare", "--net", "sh", "-c", "echo ready; read _"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert maker.stdin is not None
    assert maker.stdout is not None
    assert maker.stderr is not None
    with maker:
        if maker.stdout.readline() != "ready\n":
            raise InputError(f"could not create a network namespace: {maker.stderr.read().strip()}")
        space = os.open(f"/proc/{maker.pid}/ns/net", os.O_RDONLY)
    try:
        yield space
    finally:
        os.close(space)


def _path(space: int) -> str:
    return f"/proc/{os.getpid()}/fd/{space}"


def _inside(space: int) -> list[str]:
    return ["nsenter", f"--net={_path(space)}"]


def _run(space: int, command: Sequence[str], text: str = "") -> str:
    done = subprocess.run([*_inside(space), *command], input=text, capture_output=True, text=True, timeout=30)
    if done.returncode != 0:
        raise InputError(
            f"could not create a throttled link: {shlex.join(command)}: {done.stderr.strip()}; expected veth, bridge "
            "and sch_tbf (CONFIG_VETH, CONFIG_BRIDGE, CONFIG_NET_SCH_TBF)"
        )
    return done.stdout


def _tx_bytes(counters: str) -> int:
    return int(json.loads(counters)[0]["bytes"])


def _wait(processes: Sequence[subprocess.Popen[bytes]], errors: Sequence[IO[str]], timeout: float) -> None:
    deadline = time.monotonic() + timeout
    while any(process.poll() is None for process in processes):
        for host, process in enumerate(processes):
            if process.poll():
                raise RunError(f"host {host} failed with status {process.returncode}:\n{_tail(errors[host])}")
        if time.monotonic() > deadline:
            late = [host for host, process in enumerate(processes) if process.poll() is None]
            raise RunError(f"hosts {late} timed out after {timeout} s:\n{_tail(errors[late[0]])}")
        time.sleep(0.02)


def _answer(host: int, out: IO[str], err: IO[str]) -> Any:
    out.seek(0)
    lines = out.read().splitlines()
    try:
        return json.loads(lines[-1])
    except IndexError, ValueError:
        raise RunError(f"host {host} printed no JSON as its last line:\n{_tail(out)}\n{_tail(err)}") from None


def _tail(file: IO[str]) -> str:
    file.seek(0)
    return file.read()[-2000:].strip()


def _end(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.wait()
