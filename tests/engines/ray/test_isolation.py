"""Local Ray instances contact no other host. The network is mocked, so a failing test sends nothing either."""

import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

from simdist._src.engines.ray.isolation import ensure_auth_token, requires_auth_token
from tests.engines.ray.private_home import make_private_home

ROOT = Path(__file__).parents[3]

#: ``sitecustomize`` for all of Ray's Python processes: logs each process, and logs and blocks non-local socket calls
MOCK_NETWORK = """
import os, socket, sys

LOCAL = {None, "", "localhost", "127.0.0.1", "::1", "0.0.0.0", "::", socket.gethostname()}

def log(name, line):
    with open(os.path.join(os.path.dirname(__file__), name), "a") as file:
        print(line, file=file)

def block(event, args):
    if event in ("socket.getaddrinfo", "socket.gethostbyname"):
        host = args[0]
    elif event in ("socket.connect", "socket.sendto") and isinstance(args[1], tuple):
        host = args[1][0]
    else:
        return
    if host not in LOCAL:
        log("blocked", host)
        raise ConnectionRefusedError(host)

sys.addaudithook(block)
log("processes", sys.orig_argv)
"""

DRIVER = """
import contextlib, sys, ray
from simdist.ray.cluster import keep_connected
from tests.engines.ray.several_nodes import cluster_of

try:  # Ray starts only if the mock is active; this raises the audit event without making the call
    sys.audit("socket.getaddrinfo", "control.invalid")
    sys.exit("the network is not mocked")
except ConnectionRefusedError:
    pass
with contextlib.ExitStack() as stack:
    address = stack.enter_context(cluster_of(1)).address if sys.argv[1] == "cluster" else None
    stack.enter_context(keep_connected(address, 1))
    assert ray.get(ray.remote(lambda: 7).remote()) == 7
"""


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["embedded", "cluster"])
def test_local_ray_contacts_no_host_and_leaves_home_empty(kind, tmp_path):
    site, home, work = (tmp_path / name for name in ("site", "home", "work"))
    for folder in (site, home, work):
        folder.mkdir()
    (site / "sitecustomize.py").write_text(MOCK_NETWORK)
    # No inherited variables: a proxy on localhost would forward requests past the mock.
    environment = {"PATH": os.environ["PATH"], "HOME": str(home), "PYTHONPATH": f"{site}{os.pathsep}{ROOT}"}
    result = subprocess.run(
        [sys.executable, "-c", DRIVER, kind], env=environment, cwd=work, capture_output=True, text=True, timeout=280
    )
    assert result.returncode == 0, result.stderr
    assert (site / "blocked").read_text().split() == ["control.invalid"]
    processes = (site / "processes").read_text()
    assert "runtime_env/agent/main.py" in processes, "the mock must reach Ray's child processes"
    assert [name for name in ("dashboard.py", "dashboard/agent.py", "log_monitor.py") if name in processes] == []
    assert list(home.iterdir()) == []


def test_private_home_prevents_cloud_detection(tmp_path):
    from ray._common.usage import usage_lib

    with mock.patch.object(usage_lib, "get_cloud_from_metadata_requests") as detect:
        usage_lib.get_cluster_config_to_report(f"{make_private_home(tmp_path)}/ray_bootstrap_config.yaml")
        assert detect.call_count == 0
        usage_lib.get_cluster_config_to_report(f"{tmp_path}/ray_bootstrap_config.yaml")
        assert detect.call_count == 1


@pytest.mark.parametrize(
    "settings", [{}, {"RAY_AUTH_TOKEN": "mine"}, {"RAY_AUTH_TOKEN_PATH": "token"}, {"RAY_AUTH_MODE": "disabled"}]
)
def test_user_authentication_settings_are_kept(settings, tmp_path):
    if not settings:
        (tmp_path / ".ray").mkdir()
        (tmp_path / ".ray" / "auth_token").write_text("mine")
    environment = {"HOME": str(tmp_path), **settings}
    with mock.patch.dict(os.environ, environment, clear=True):
        ensure_auth_token()
        assert os.environ == environment


@pytest.mark.parametrize(
    ("mode", "default", "expected"),
    [("", True, True), ("", False, False), ("token", False, True), ("Disabled", True, False)],
)
def test_authentication_follows_the_variable_or_else_the_default_of_ray(monkeypatch, mode, default, expected):
    monkeypatch.setenv("RAY_AUTH_MODE", mode)
    monkeypatch.setattr("ray._private.authentication.authentication_utils.is_token_auth_enabled", lambda: default)
    assert requires_auth_token() is expected
