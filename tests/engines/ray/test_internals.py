"""simdist keeps working if a Ray release drops a private name. No test here starts Ray."""

import os
import re
import signal
from contextlib import nullcontext
from pathlib import Path

import pytest

from simdist._src.engines.ray import address, cluster, embedded, isolation, monitoring, runtime_env
from simdist._src.engines.ray.internals import find_private

#: Private name -> the context manager that patches it, and whether its absence weakens the isolation.
PATCHES = {
    "ray._private.utils:set_sigterm_handler": (embedded.preserve_sigterm_handler, False),
    "ray._private.ray_constants:RAY_DISABLE_FAILURE_SIGNAL_HANDLER": (embedded.preserve_sigterm_handler, False),
    "ray._private.ray_constants:ENABLE_RAY_CLUSTER": (embedded.bind_to_loopback, True),
    "ray._private.services:ConsolePopen": (lambda: embedded._manage_processes([], [], print), False),
    "ray._private.node:Node.start_monitor": (monitoring.skip_monitoring, False),
    "ray._private.node:Node.start_log_monitor": (monitoring.skip_monitoring, False),
    "ray._private.services:start_ray_process": (monitoring.skip_monitoring, False),
    "ray._private.node:Node.start_api_server": (isolation.disable_api_server, True),
    "ray._private.worker:upload_py_modules_if_needed": (runtime_env.upload_full_package, False),
    "ray._private.runtime_env.packaging:ZipFile": (runtime_env.upload_full_package, False),
}


def test_tested_ray_has_every_private_name():
    """The fallbacks would otherwise hide a name that is misspelled or has moved."""
    source = "".join(file.read_text("utf-8") for file in Path(embedded.__file__).parent.glob("*.py"))
    names = [*PATCHES, "ray._private.worker:print_to_stdstream", *re.findall(r'find_private\("(.*?)"\)', source)]
    assert [name for name in names if find_private(name) is None] == []
    assert hasattr(find_private("ray._private.worker"), "_global_node")
    assert find_private("ray._private.ray_constants:ENABLE_RAY_CLUSTERS_ENV_VAR") == embedded._CLUSTER_VARIABLE


@pytest.mark.slow
@pytest.mark.parametrize("name", PATCHES)
def test_patch_is_undone(name):
    before = (find_private(name), dict(os.environ), signal.getsignal(signal.SIGTERM))
    with PATCHES[name][0]():
        assert find_private(name) is not before[0]
    assert (find_private(name), dict(os.environ), signal.getsignal(signal.SIGTERM)) == before


@pytest.mark.parametrize("name", PATCHES)
def test_missing_name_is_skipped(name, monkeypatch):
    patch, warns = PATCHES[name]
    monkeypatch.delattr(name.replace(":", "."))
    with pytest.warns(RuntimeWarning, match="isolate") if warns else nullcontext(), patch():
        assert find_private(name) is None
    assert find_private(name) is None


def test_missing_module_is_skipped(monkeypatch, tmp_path):
    assert find_private("ray._private.no_such_module:name") is None
    monkeypatch.setattr(
        "simdist._src.engines.ray.internals.pkgutil.resolve_name", lambda name: __import__("ray._no_such_module")
    )
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr(address, "_ask", lambda port, *hosts: [hosts[0], "ray", "id@127.0.0.1@socket"])
    for given in ("auto", "127.0.0.1:6379"):
        assert address.find_head(given).address == given
    assert runtime_env.measure_upload_sizes(tmp_path, []) == {}
    assert not cluster._collect_reports()
    assert not cluster._is_under_uv()
