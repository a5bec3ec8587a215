"""A run on hosts that share no folder: gloo between the nodes, checkpoints through the driver, and a lost node."""

import json
import os
import re
import sys
import tempfile
from contextlib import contextmanager
from itertools import takewhile
from pathlib import Path

import pytest

import simdist
from tests.engines.ray.namespaces import PORT, hosts, needs_root

pytestmark = [pytest.mark.slow, needs_root]

#: Each matrix is large enough for sliced sums and for a checkpoint part of its own.
SCENARIO = """
steps: 4
workload: {name: teacher, rows: 256, columns: 256}
mesh: {replicas: 3}
optimizer: {name: adamw, lr: 0.01}
checkpoint: {every: 2}
"""

#: Code for the driver, which waits for the test after step 3.
DRIVER = """
import pathlib, sys, simdist

def pause(row):
    if row["step"] == 3 and not pathlib.Path("paused").exists():
        pathlib.Path("paused").touch()
        print("paused", flush=True)
        pathlib.Path("pipe").read_text()

simdist.run("scenario.yaml", "/tmp/ray/run", settings={"engine.name": "ray"}, ray_address=sys.argv[1], on_step=pause)
"""

#: Code for a driver whose staging folder no node sees, and which fails if it has to store a part.
WITHOUT_RELAY = """
import tempfile
from simdist._src.engines.ray import checkpoint_transfer

def write_own_file(path, chunks, write=checkpoint_transfer.write_new_file):
    assert not path.name.startswith("part-")
    write(path, chunks)

tempfile.tempdir = "/tmp/ray"
checkpoint_transfer.write_new_file = write_own_file
"""


@contextmanager
def pause_run(work, scenario, count=3):
    """Start a run on ``count`` hosts, and yield the hosts, the paused driver and its output so far."""
    (work / "scenario.yaml").write_text(scenario)
    os.mkfifo(work / "pipe")
    (work / ".rayignore").write_text("pipe")
    with tempfile.TemporaryDirectory(dir="/tmp", prefix="sd") as folder, hosts(count, Path(folder)) as (head, *nodes):
        address = f"{head.address}:{PORT}"
        head.ray("--head", "--port", str(PORT), "--include-dashboard=false")
        for node in nodes:
            node.ray("--address", address)
        with head.begin(sys.executable, "-c", DRIVER, address, cwd=work) as running:
            before = "".join(takewhile(lambda line: "paused" not in line, running.stdout))
            assert (work / "paused").exists(), before
            yield (head, *nodes), running, before


def test_a_run_on_two_hosts_equals_inline(tmp_path):
    with pause_run(tmp_path, SCENARIO, count=2) as ((head, _), running, before):
        (tmp_path / "pipe").write_text("")
        after = running.communicate(timeout=180)[0]
        assert running.returncode == 0, after
        summary = json.loads((head.folder / "run" / "summary.json").read_text())
    assert re.search(r"2 Ray actors .* 2 of 2 nodes, .* connected by sockets", before), before
    inline = simdist.run(tmp_path / "scenario.yaml", progress=False).summary
    assert summary["params_sha256"] == inline["params_sha256"]
    assert summary["ledger_sha256"] == inline["ledger_sha256"]


@pytest.mark.cover(0)
def test_a_run_follows_the_cluster_through_the_loss_of_a_node(tmp_path):
    with pause_run(tmp_path, SCENARIO) as ((head, *nodes), running, before):
        nodes[-1].end()
        (tmp_path / "pipe").write_text("")
        after = running.stdout.read()
        running.wait()
        assert running.returncode == 0, after
        assert re.search(r"3 Ray actors .* 3 of 3 nodes, with 3 of 3 CPUs, connected by sockets", before), before
        assert "resuming after step 2" in after
        run = head.folder / "run"
        summary = json.loads((run / "summary.json").read_text())
        # The replicas share the parameters and both moments.
        assert len([*run.glob("checkpoints/step-00000002/part-*")]) == 3
    inline = simdist.run(tmp_path / "scenario.yaml", progress=False).summary
    assert len(summary["recoveries"]) == 1
    assert [summary[key] == inline[key] for key in ("params_sha256", "ledger_sha256")] == [True, True]


@pytest.mark.cover(0)
def test_actors_store_their_tensors_at_the_url(tmp_path):
    (tmp_path / "work").mkdir()
    (tmp_path / "work" / "scenario.yaml").write_text(SCENARIO + "schedule: {name: diloco, every: 4}")
    store = tmp_path / "store"
    with tempfile.TemporaryDirectory(dir="/tmp", prefix="sd") as folder, hosts(2, Path(folder)) as (head, node):
        address = f"{head.address}:{PORT}"
        head.ray("--head", "--port", str(PORT), "--include-dashboard=false", cpus=0)
        node.ray("--address", address, cpus=2)
        common = ("--engine", "ray", "--ray-address", address)
        commands = [
            ("run", "scenario.yaml", "--out", store.as_uri(), *common),
            ("resume", store.as_uri(), "--set", "steps=8", *common),
        ]
        for command in commands:
            with head.simdist(*command, cwd=tmp_path / "work", before=WITHOUT_RELAY) as running:
                output = running.communicate(timeout=300)[0]
            assert running.returncode == 0, output
    assert "resuming after step 4" in output
    inline = simdist.run(tmp_path / "work" / "scenario.yaml", settings={"steps": 8}, progress=False).summary
    assert json.loads((store / "summary.json").read_text())["params_sha256"] == inline["params_sha256"]
    assert {path.parent.name for path in store.rglob("part-*")} == {"step-00000006", "step-00000008"}


@pytest.mark.cover(0)
def test_gloo_reports_a_firewall_that_closes_during_a_run(tmp_path):
    scenario = SCENARIO + "engine: {name: ray, retries: 0, transport: gloo}"
    with pause_run(tmp_path, scenario) as ((_, *nodes), running, before):
        # The nodes still reach the head, so Ray itself notices nothing.
        for node in nodes:
            node.isolate(True)
        (tmp_path / "pipe").write_text("")
        after = running.communicate(timeout=180)[0]
    assert "connected by gloo" in before
    assert running.returncode != 0
    assert "WorkersLost" in after, after
