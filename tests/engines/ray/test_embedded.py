"""The embedded Ray starts once per process, is replaced when it no longer fits, and ends with the process."""

from __future__ import annotations

import os
import subprocess
import sys
import time
import uuid
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import ray
import torch

from simdist._src.engines.ray import embedded
from simdist._src.engines.ray.event_engine import MAX_INLINE_BYTES, pack_parcel, resolve_payload_ref
from simdist._src.frontend.commands.declarations import training
from simdist.ray.cluster import keep_connected
from tests.runs.test_bad_runs import descendants

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="needs the fork server and /proc")


def describe_session(cpus: int = 1) -> tuple[str, int, bool, str | None]:
    """Connect and return Ray's node ID, and a worker's process ID, whether torch was preloaded and $SIMDIST_PROBE."""
    with keep_connected(None, cpus):
        probe = ray.remote(lambda: (os.getpid(), "torch" in sys.modules, os.environ.get("SIMDIST_PROBE")))
        return ray.get_runtime_context().get_node_id(), *ray.get(probe.remote())


@pytest.mark.slow
@linux_only
@pytest.mark.cover(0)
def test_ray_is_reused_with_new_workers_until_it_no_longer_fits(monkeypatch: pytest.MonkeyPatch) -> None:
    node, worker, preloaded, _ = describe_session()
    assert preloaded
    assert not ray.is_initialized(), "users can call ray.init between runs"
    same_node, next_worker, preloaded, _ = describe_session()
    assert (same_node, preloaded) == (node, True)
    assert next_worker != worker, "a worker would keep the user's modules, which may have been edited"

    running = embedded._running[os.getpid()]
    server, instance = running.server, running.instance
    assert instance is not None
    assert instance.is_reusable(instance.cpus)
    assert not instance.is_reusable(instance.cpus + 1)
    with monkeypatch.context() as patch:
        patch.chdir(Path(__file__).parent)
        assert not instance.is_reusable(1)

    monkeypatch.setenv("SIMDIST_PROBE", "new")
    new_node, _, preloaded, variable = describe_session()
    assert (new_node != node, preloaded, variable) == (True, True, "new")
    assert running.server is server
    assert all(process.poll() is not None for process in instance.processes)

    assert running.instance is not None
    raylet = running.instance.processes[-1]
    raylet.kill()
    raylet.wait()
    assert not running.instance.is_reusable(1)


@pytest.mark.slow
def test_only_large_payloads_use_the_object_store() -> None:
    with keep_connected(None, 1):
        for size, kind in ((4, bytes), (MAX_INLINE_BYTES, ray.ObjectRef)):
            payload = torch.arange(size, dtype=torch.bfloat16).view(2, -1).T
            payload_ref = pack_parcel(payload)
            assert isinstance(payload_ref, kind)
            torch.testing.assert_close(resolve_payload_ref(payload_ref), payload, rtol=0, atol=0, check_stride=True)


SCRIPT = """
import os, sys, ray
from simdist._src.engines.ray import embedded
embedded.start_embedded(1)
embedded.shutdown_ray()
child = os.fork()
if not child:
    embedded.stop_embedded()
    os._exit(0)
os.waitpid(child, 0)
assert embedded._running[os.getpid()].instance.is_reusable(1), "a forked child must not stop its parent's Ray"
print(*(path for path in os.listdir(os.environ["TMPDIR"]) if path.startswith("simdist-")))
"""


@pytest.mark.slow
@linux_only
def test_no_process_or_folder_outlives_a_script() -> None:
    mark = uuid.uuid4().hex
    temp = Path("/tmp") / mark[:8]  # short enough for Ray's sockets
    temp.mkdir()
    environment = {**os.environ, "SIMDIST_TEST_MARK": mark, "TMPDIR": str(temp), "RAY_USAGE_STATS_ENABLED": "0"}
    done = subprocess.run([sys.executable, "-c", SCRIPT], env=environment, capture_output=True, text=True, timeout=250)
    assert done.returncode == 0, done.stderr
    assert len(done.stdout.split()) == 2
    assert list(temp.iterdir()) == []
    temp.rmdir()
    while descendants(mark):  # workers may still be exiting
        time.sleep(0.1)


@pytest.mark.parametrize(
    ("options", "preloads"),
    [
        ((None, "ray", None), True),
        ((["engine.name=ray"], None, "local"), True),
        ((None, None, None, 2), True),
        ((["engine.name=ray"], "inline", None), False),
        ((None, "ray", "auto"), False),
        ((None, None, None, 1), False),
    ],
)
def test_commands_preload_workers_only_for_an_embedded_ray(options, preloads, monkeypatch):
    calls = []
    monkeypatch.setattr(embedded, "preload_workers", lambda: calls.append(True))
    training._preload_ray_workers(*options)
    assert bool(calls) == preloads


@pytest.mark.parametrize(("server", "expected"), [(None, {11}), (SimpleNamespace(pid=33), {11, 33})])
def test_ending_ray_kills_the_sessions_of_its_living_processes_and_of_the_fork_server(monkeypatch, server, expected):
    kill_sessions = Mock()
    monkeypatch.setattr(embedded, "IS_SHIELDED", True)
    monkeypatch.setattr(embedded, "kill_sessions", kill_sessions)
    processes = [Mock(pid=11, returncode=None), Mock(pid=22, returncode=0)]
    embedded._kill_all(processes, server)
    kill_sessions.assert_called_once_with(expected, spare_leaders=True)
    assert [process.kill.call_count for process in processes] == [1, 1]
