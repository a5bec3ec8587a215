"""A scheduler stops a job by signalling all its processes, and then repeats its command."""

import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

import psutil
import pytest

from simdist._src.base.machine.signals import discard_signal
from simdist._src.engines.ray.signal_shield import set_worker_handlers, shield_new_processes
from simdist._src.runs.lockstep.record import LockstepRecord
from tests.runs.resumed_runs import call, summary
from tests.runs.test_interruptions import before_call, make_scenario
from tests.runs.test_resume_validation import contents

__all__ = ["before_call", "call"]  # fixtures


@pytest.mark.slow
@pytest.mark.parametrize("is_url", [False, True])
def test_one_command_starts_resumes_and_finds_the_run_finished(call, before_call, tmp_path, is_url):
    Path("in.yaml").write_text(make_scenario().to_yaml())
    folder = tmp_path / "run"
    command = ["run", "in.yaml", "--quiet", "--out", folder.as_uri() if is_url else folder]
    assert call("run", "in.yaml", "--quiet", "--out", "whole")[0] == 0
    before_call(LockstepRecord, "add", 3)
    assert call(*command, "--resume")[0] == 130

    stopped = contents(folder)
    status, _, message = call(*command)
    assert (status, "--resume" in message) == (2, True)
    status, _, message = call(*command, "--resume", "--set", "optimizer.lr=0.5")
    assert (status, "optimizer.lr" in message) == (2, True)
    assert contents(folder) == stopped

    status, _, news = call(*command, "--resume")
    assert (status, "resuming after step 3" in news) == (0, True)
    assert summary(folder)["params_sha256"] == summary(tmp_path / "whole")["params_sha256"]
    finished = contents(folder)
    status, printed, _ = call(*command, "--resume")
    assert (status, printed.startswith("Already finished")) == (0, True)
    assert contents(folder) == finished


@pytest.mark.parametrize(("is_shielded", "expected"), [(True, discard_signal), (False, signal.SIG_DFL)])
def test_sigterm_ends_a_worker_unless_it_is_shielded(is_shielded, expected):
    before = {number: signal.signal(number, sys.exit) for number in (signal.SIGTERM, signal.SIGHUP)}
    try:
        with shield_new_processes() if is_shielded else nullcontext():
            for _ in range(2):  # a process runs several tasks
                set_worker_handlers()
            assert signal.getsignal(signal.SIGTERM) is expected
            assert signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, ())
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def test_resume_needs_a_place(call):
    Path("in.yaml").write_text(make_scenario().to_yaml())
    status, _, message = call("run", "in.yaml", "--resume")
    assert (status, "--out" in message) == (2, True)


@contextmanager
def start_training(folder, *options):
    """Yield the driver of an endless run on Ray, once it has trained a step."""
    file = folder / "in.yaml"
    file.write_text(make_scenario(steps=10**6, engine={"name": "ray", "actors": 2}, checkpoint={}).to_yaml())
    command = [sys.executable, "-m", "simdist", "run", file, "--quiet", "--out", "run", *options]
    progress = folder / "run" / ".progress.json"
    with psutil.Popen(command, cwd=folder, stderr=subprocess.PIPE, text=True) as driver:
        try:
            while not (progress.exists() and '"step"' in progress.read_text()):
                assert driver.poll() is None, driver.stderr.read()
                time.sleep(0.1)
            yield driver
        finally:
            with suppress(psutil.NoSuchProcess):
                driver.kill()


def terminate_all(processes):
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(signal.SIGTERM)


@pytest.mark.slow
def test_a_signal_to_all_processes_saves_the_run_and_leaves_none(tmp_path):
    with start_training(tmp_path) as driver:
        children = driver.children(recursive=True)
        terminate_all([*children, driver])
        message = driver.communicate(timeout=60)[1]
    assert driver.returncode == 130, message
    assert os.listdir(tmp_path / "run" / "checkpoints") == [f"step-{summary(tmp_path / 'run')['steps']:08d}"]
    _, alive = psutil.wait_procs(children, timeout=5)
    assert [process for process in alive if process.status() != psutil.STATUS_ZOMBIE] == []


@pytest.mark.slow
@pytest.mark.cover(0)
def test_a_signal_that_also_ends_the_cluster_keeps_the_results_so_far(tmp_path):
    from tests.engines.ray import shared
    from tests.engines.ray.several_nodes import cluster_of

    shared.end()
    with cluster_of(2) as cluster, start_training(tmp_path, "--ray-address", cluster.address) as driver:
        address = cluster.address
        nodes = cluster.list_all_nodes()
        servers = [psutil.Process(process.pid) for node in nodes for _, process in node.live_processes()]
        workers = [child for server in servers for child in server.children(recursive=True)]
        terminate_all([*workers, *servers, driver])
        message = driver.communicate(timeout=30)[1]  # Ray itself would wait for a minute
    assert driver.returncode == 130, message
    assert f"`simdist resume run --ray-address {address}`" in " ".join(message.split())
    assert summary(tmp_path / "run")["steps"] >= 1
