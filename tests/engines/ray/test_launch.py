"""``simdist launch`` on Ray gives the results of the local host, and a failure ends all of its processes."""

from __future__ import annotations

import json
import os
import threading
import time
from multiprocessing import Pipe
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest
import torch

from simdist._src.base.errors import InputError, RunError
from simdist._src.extras.launcher.driver.execution import launch_script
from simdist._src.extras.launcher.protocol import Exit
from simdist._src.extras.launcher.relay import HostLink
from simdist._src.runs.scenario.launch_settings import configure_launch

SCRIPT = """
import os, signal, subprocess, sys, time
from pathlib import Path
import simdist, torch, torch.distributed as dist

assert not signal.pthread_sigmask(signal.SIG_BLOCK, ()), "the script inherited blocked signals"
dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
Path(f"{os.getpid()}.pid").touch()
print(f"out of {rank}\\n", end="")
print(f"err of {rank}\\n", end="", file=sys.stderr)
odd = dist.new_group([1, 3])
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(32, 32))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(3):
    x, ring = torch.randn(16, 32), torch.empty(16, 32)
    for work in [dist.isend(x, (rank + 1) % size), dist.irecv(ring, (rank - 1) % size)]:
        work.wait()
    if rank % 2:
        dist.all_reduce(ring, group=odd)
    dist.all_to_all_single(x, ring)
    if rank == 2:
        for _ in range(size - 1):
            x = x / 2 + dist.recv(ring, tag=1) * ring
    else:
        dist.send(x, 2, tag=1)
    loss = model(x).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    simdist.log(loss=loss, end_step=True)

if sys.argv[1:] == ["kill-actor"]:
    Path(f"{subprocess.Popen(['sleep', '600']).pid}.pid").touch()
    dist.barrier()
    if rank == 3:
        actor = Path(f"/proc/{os.getppid()}/stat").read_text().rpartition(")")[2].split()[1]
        os.kill(int(actor), signal.SIGKILL)
    time.sleep(600)
"""


def launch(folder: Path, name: str, *args: str, changes: dict[str, Any], **options: Any) -> Path:
    (folder / "train.py").write_text(SCRIPT)
    wire = {"all_reduce": "int8", "send": "bf16"}
    section = {"script": "train.py", "args": args, "directory": str(folder), "wire": wire}
    return launch_script(configure_launch(section, 4, changes), folder / name, **options)


def read_results(run: Path) -> tuple[list[dict[str, Any]], str]:
    rows = pq.read_table(run / "steps.parquet").drop_columns(["wall_seconds"]).to_pylist()
    return rows, json.loads((run / "summary.json").read_text())["ledger_sha256"]


def is_running(pid: str) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


@pytest.mark.slow
@pytest.mark.usefixtures("cluster")
def test_results_equal_those_of_the_local_host(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    local = read_results(launch(tmp_path, "local", changes={}))
    capfd.readouterr()
    with (tmp_path / "stdout").open("wb") as stdout:
        changes = {"engine.name": "ray", "engine.actors": 2}
        assert read_results(launch(tmp_path, "ray", changes=changes, stdout=stdout.fileno())) == local
    assert len({row["train_loss"] for row in local[0]}) == 3
    assert sorted((tmp_path / "stdout").read_text().splitlines()) == [f"out of {rank}" for rank in range(4)]
    printed = capfd.readouterr()
    assert not printed.out
    assert {f"err of {rank}" for rank in range(4)} <= set(printed.err.splitlines())


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self").exists(), reason="finds processes through /proc")
@pytest.mark.usefixtures("cluster")
@pytest.mark.cover(0)
def test_killed_actor_is_reported_and_leaves_no_process(tmp_path: Path) -> None:
    with pytest.raises(RunError, match=r"actor 1\b.* 3 to 3"):
        launch(tmp_path, "run", "kill-actor", changes={"engine.name": "ray", "engine.workers_per_actor": 3})
    assert len(read_results(tmp_path / "run")[0]) == 3
    pids = [path.stem for path in tmp_path.glob("*.pid")]
    assert len(pids) == 8
    for _ in range(600):
        if any(map(is_running, pids)):
            time.sleep(0.1)
    assert not list(filter(is_running, pids))


@pytest.mark.parametrize(
    ("changes", "address", "key"),
    [
        ({}, "auto", "--ray-address"),
        ({"engine.name": "ray", "engine.actors": 5}, None, "engine.actors.*5"),
        ({"engine.name": "ray", "engine.actors": 3, "engine.workers_per_actor": 2}, None, "engine.actors.*3"),
    ],
)
def test_unusable_settings_leave_no_folder(
    tmp_path: Path, changes: dict[str, Any], address: str | None, key: str
) -> None:
    with pytest.raises(InputError, match=key):
        launch(tmp_path, "run", changes=changes, ray_address=address)
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
def test_links_carry_large_tensors_both_ways_at_once() -> None:
    large = torch.arange(2**20, dtype=torch.float64)
    payloads = [large, None, large, torch.empty(0), torch.ones(6).bfloat16()[::2], torch.tensor([True])]
    before = set(threading.enumerate())
    links = [HostLink(connection, range(2, 4)) for connection in Pipe()]
    writers = set(threading.enumerate()) - before
    for link in links:
        for number, data in enumerate(payloads):
            link.send(2, number, data)
    for link in links:
        for number, sent in enumerate(payloads):
            ((rank, message, data),) = link.receive()
            assert (rank, message) == (2, number)
            torch.testing.assert_close(data, sent, rtol=0, atol=0)

    os.write(links[0].connection.fileno(), b"\0")  # a host that dies in the middle of a frame
    links[0].connection.close()
    lost = list(links[1].receive())
    assert links[1].closed
    assert [rank for rank, message, _ in lost if isinstance(message, Exit) and message.error] == [2, 3]
    links[1].connection.close()
    for link in links:
        link.send(2, "a failed write ends the thread")
    for writer in writers:
        writer.join()
