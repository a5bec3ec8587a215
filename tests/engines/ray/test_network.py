"""Clusters of hosts with separate addresses: messages name mismatched nodes, lost nodes and blocked paths."""

from __future__ import annotations

import json
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

import simdist
from tests.engines.ray.namespaces import PORT, Host, hosts, needs_root

pytestmark = [pytest.mark.slow, needs_root]

SCENARIO = """
name: apart
steps: 2
workload: {name: teacher, rows: 8, columns: 8}
mesh: {replicas: 2}
optimizer: {name: adamw, lr: 0.01}
engine: {name: ray, actors: 2, ports: 20000-20009}
"""

#: a workload whose workers say when they are in step 3, and stay there until they are told to go
HELD = """
import time
from pathlib import Path
from simdist._src.models.synthetic_regression import Teacher
from simdist._src.engines.ipc import socket_transport

socket_transport.ACK_TIMEOUT_SECONDS = 10  # of 45


class Held(Teacher):
    name: str = "held"

    def build(self, seed, dtype, device):
        task, folder = super().build(seed, dtype, device), Path({folder!r})
        batch = task.batch

        def held(slot, step):
            while step == 3 and not (folder / "go").exists():
                (folder / f"held-{{slot}}").touch()
                time.sleep(0.1)
            return batch(slot, step)

        task.batch = held
        return task
"""

#: Code for the driver that makes its actors wait 5 s instead of 60 s for a connection to each other.
IMPATIENT = """
from simdist._src.engines.ray import engine


class Impatient(engine.BlockActor):
    def open_endpoint(self, ports, loopback):
        from simdist._src.engines.ipc import rendezvous

        rendezvous.RENDEZVOUS_TIMEOUT_SECONDS = 5
        return super().open_endpoint(ports, loopback)


start = engine.ActorGroup.start
engine.ActorGroup.start = lambda group, kind, *args: start(group, {engine.BlockActor: Impatient}.get(kind, kind), *args)
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[list[Host]]:
    """A head without CPUs, a node, and a node with an older processor."""
    with tempfile.TemporaryDirectory(dir="/tmp", prefix="sd") as folder, hosts(3, Path(folder)) as (head, near, old):
        head.ray("--head", "--port", str(PORT), "--include-dashboard=false", cpus=0)
        near.ray("--address", f"{head.address}:{PORT}")
        old.ray("--address", f"{head.address}:{PORT}", ATEN_CPU_CAPABILITY="default")
        yield [head, near, old]


def begin(head: Host, folder: Path, before: str = "") -> subprocess.Popen[str]:
    (folder / "scenario.yaml").write_text(SCENARIO)
    address = f"{head.address}:{PORT}"
    return head.simdist("run", "scenario.yaml", "--quiet", "--ray-address", address, cwd=folder, before=before)


@pytest.mark.cover(0)
@pytest.mark.skipif(torch.backends.cpu.get_cpu_capability() == "DEFAULT", reason="this is such an old processor")
def test_numerics_warning_names_the_node_with_an_older_cpu(cluster: list[Host], tmp_path: Path) -> None:
    head, near, old = cluster
    running = begin(head, tmp_path)
    news = " ".join(running.communicate(timeout=600)[0].split())
    assert running.returncode == 0, news
    assert re.search("warning: .*different numerics", news)
    assert f"DEFAULT on {old.address}" in news
    nodes = json.loads((tmp_path / "runs" / "apart" / "environment.json").read_text())["nodes"]
    assert {node["name"].split()[0] for node in nodes} == {near.address, old.address}


@pytest.mark.cover(0)
@pytest.mark.skipif(torch.backends.cpu.get_cpu_capability() == "DEFAULT", reason="this is such an old processor")
def test_sweep_warns_about_a_node_with_an_older_cpu(cluster: list[Host], tmp_path: Path) -> None:
    head, _, old = cluster
    (tmp_path / "scenario.yaml").write_text(SCENARIO)
    sweep = ("sweep", "scenario.yaml", "--over", "seed=0", "--quiet", "--ray-address", f"{head.address}:{PORT}")
    news = " ".join(head.simdist(*sweep, cwd=tmp_path).communicate(timeout=600)[0].split())
    assert re.search(f"warning: nodes .*different .*DEFAULT on {old.address}", news), news


@pytest.mark.cover(0)
def test_lost_connection_is_reported_and_the_run_recovers(cluster: list[Host], tmp_path: Path) -> None:
    """Both nodes reach the head, so Ray sees nothing; both have sent, so the system's keep-alive asks nothing."""
    head, near, old = cluster
    running = _held_in_a_step(head, tmp_path)
    try:
        for host in (near, old):
            host.isolate(True)
        (tmp_path / "go").touch()
        news = _line_with("Restarting", running, seconds=120)
    finally:
        for host in (near, old):
            host.isolate(False)
    assert re.search(f"lost connection .*actor . on ({near.address}|{old.address})", news), news
    news = running.communicate(timeout=300)[0]
    assert running.returncode == 0, news


@pytest.mark.cover(0)
@pytest.mark.skipif(torch.backends.cpu.get_cpu_capability() == "DEFAULT", reason="this is such an old processor")
def test_replacement_node_is_checked_for_different_numerics(cluster: list[Host], tmp_path: Path) -> None:
    head, _, old = cluster
    old.end()
    old.ray("--address", f"{head.address}:{PORT}")
    running = _held_in_a_step(head, tmp_path, "--set", "engine.other_arithmetic=refuse")
    running.send_signal(signal.SIGSTOP)  # or it may make do with the node that is left
    old.end()
    old.ray("--address", f"{head.address}:{PORT}", ATEN_CPU_CAPABILITY="default")
    running.send_signal(signal.SIGCONT)
    (tmp_path / "go").touch()
    news = " ".join(running.communicate(timeout=300)[0].split())
    assert running.returncode == 2, news
    assert re.search(f"Restarting .* DEFAULT on {old.address}", news), news
    assert [*tmp_path.glob("runs/apart/checkpoints/step-*")]


@pytest.mark.cover(0)
def test_blocked_ports_are_reported_and_the_wait_is_interruptible(cluster: list[Host], tmp_path: Path) -> None:
    """A firewall that opens Ray's ports only."""
    head, near, old = cluster
    for one, other in ((near, old), (old, near)):
        one.drop_answers(other, "20000-20009")
    running = begin(head, tmp_path, IMPATIENT)
    news = " ".join(running.communicate(timeout=600)[0].split())
    assert running.returncode == 2, news
    assert "no answer within 5 s" in news
    ways = [f"{one.address} cannot .* {other.address}, port 20000"
            for one, other in ((near, old), (old, near))]  # fmt: skip
    assert any(re.search(way, news) for way in ways), news
    assert "engine.ports=" in news
    assert not (tmp_path / "runs" / "apart").exists()

    running = begin(head, tmp_path)
    _wait_until_actors_listen(near, old)
    running.send_signal(signal.SIGTERM)
    news = running.communicate(timeout=100)[0]
    assert running.returncode == 130, news
    # A busy machine also says that it is still waiting.
    assert [line for line in news.strip().splitlines() if "waiting for Ray" not in line] == ["Interrupted"]


@pytest.mark.cover(0)
def test_sweep_reports_a_lost_node_and_retries_its_point(cluster: list[Host], tmp_path: Path) -> None:
    head, near, _ = cluster
    inline = SCENARIO.replace("{name: ray, actors: 2, ports: 20000-20009}", "{name: inline}")
    (tmp_path / "scenario.yaml").write_text(inline.replace("steps: 2", "steps: 400"))
    sweep = ("sweep", "scenario.yaml", "--over", "seed=0,1", "--quiet", "--out", "points")
    running = head.simdist(*sweep, "--ray-address", f"{head.address}:{PORT}", cwd=tmp_path)
    deadline = time.monotonic() + 300
    while "ray::_run_remote" not in near.processes():
        assert time.monotonic() < deadline
        assert running.poll() is None, running.communicate()[0]
        time.sleep(0.1)
    near.end()
    news = " ".join(running.communicate(timeout=600)[0].split())
    assert running.returncode == 0, news
    assert re.search(f"died .*node on {near.address}.*retry 1 of 3", news), news


@pytest.mark.cover(0)
@pytest.mark.timeout(900)
def test_head_loss_prints_a_command_that_resumes_exactly(cluster: list[Host], tmp_path: Path) -> None:
    """The driver is on a node, and the head's whole machine goes. Last here: it needs the cluster anew."""
    head, near, old = cluster
    old.end()
    near.end()
    head.end()
    soon = {"RAY_gcs_rpc_server_reconnect_timeout_s": "5"}  # of a minute

    def start() -> None:
        head.ray("--head", "--port", str(PORT), "--include-dashboard=false", cpus=0)
        near.ray("--address", f"{head.address}:{PORT}", cpus=2, **soon)

    start()
    long = SCENARIO.replace("steps: 2", "steps: 800\ncheckpoint: {every: 20}")
    (tmp_path / "scenario.yaml").write_text(long)
    (tmp_path / "inline.yaml").write_text(long.replace("{name: ray, actors: 2, ports: 20000-20009}", "{name: inline}"))
    address = f"{head.address}:{PORT}"
    command = [sys.executable, "-m", "simdist", "run", "scenario.yaml", "--quiet", "--ray-address", address]
    running = near.begin(*command, cwd=tmp_path, **soon)
    deadline = time.monotonic() + 300
    while not list(tmp_path.glob("runs/apart/checkpoints/step-*")):
        assert time.monotonic() < deadline
        assert running.poll() is None, running.communicate()[0]
        time.sleep(0.1)
    head.end()
    news = " ".join(running.communicate(timeout=300)[0].split())
    assert running.returncode != 0
    found = re.search(r"head node is lost[^`]*`simdist (resume [^`]*)`", news)
    assert found, news
    near.end()
    start()
    again = near.simdist(*shlex.split(found[1]), "--quiet", cwd=tmp_path)
    news = again.communicate(timeout=600)[0]
    assert again.returncode == 0, news
    assert "resuming after step" in news
    simdist.run(tmp_path / "inline.yaml", tmp_path / "inline", progress=False)
    summaries = [json.loads((tmp_path / each / "summary.json").read_text()) for each in ("runs/apart", "inline")]
    for key in ("params_sha256", "ledger_sha256", "steps"):
        assert summaries[0][key] == summaries[1][key]


def _held_in_a_step(head: Host, folder: Path, *more: str) -> subprocess.Popen[str]:
    """Begin a run, and return once both workers wait for a file called ``go``, with a checkpoint behind them."""
    (folder / "held.py").write_text(HELD.format(folder=str(folder)))
    longer = SCENARIO.replace("steps: 2", "steps: 4\ncheckpoint: {every: 2}")
    (folder / "held.yaml").write_text(longer.replace("teacher", "'held.py:Held'"))
    address = f"{head.address}:{PORT}"
    running = head.simdist("run", "held.yaml", "--quiet", "--trust", "--ray-address", address, *more, cwd=folder)
    deadline = time.monotonic() + 300
    while len([*folder.glob("held-*")]) < 2:
        assert time.monotonic() < deadline
        assert running.poll() is None, running.communicate()[0]
        time.sleep(0.1)
    return running


def _line_with(words: str, running: subprocess.Popen[str], seconds: float) -> str:
    """Return a command's next line with some words; it is ended where none comes in time."""
    assert running.stdout is not None
    limit = threading.Timer(seconds, running.kill)
    limit.start()
    found = next((line for line in running.stdout if words in line), f"no {words!r} within {seconds} s")
    limit.cancel()
    return found


def _wait_until_actors_listen(*on: Host) -> None:
    """Wait until the actors on some hosts take connections."""
    deadline = time.monotonic() + 300
    while True:
        tables = [subprocess.check_output(["ip", "netns", "exec", host.name, "cat", "/proc/net/tcp"]) for host in on]
        if all(b":4E20 00000000:0000 0A" in table for table in tables):  # port 20000, listening
            return
        assert time.monotonic() < deadline
        time.sleep(0.2)
