"""Invalid or unreachable Ray addresses are rejected promptly."""

from __future__ import annotations

import socket
import threading
from contextlib import suppress
from pathlib import Path

import pytest
import ray

from simdist._src.engines.ray import address as ray_address
from simdist._src.engines.ray.cluster import connect
from simdist._src.runs.runner import run
from simdist._src.runs.scenario import Scenario
from simdist.errors import InputError


@pytest.mark.slow
def test_an_address_where_nothing_answers_is_refused_at_once() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # taken, but not listening: connections are refused
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        with pytest.raises(InputError, match=rf"--ray-address: got '{address}'.*not respond.*ray start"):
            connect(address, 1)
    assert not ray.is_initialized()


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("answer", [b"", b"HTTP/1.0 400 Bad Request\r\n\r\n", b"-ERR unknown command\r\n"])
def test_what_is_no_ray_head_is_refused_instead_of_waited_for(answer: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ray itself would wait for minutes: for a silent socket, a web server, a Redis."""
    monkeypatch.setattr(ray_address, "ANSWER_SECONDS", 1)
    with socket.create_server(("127.0.0.1", 0)) as server:

        def serve() -> None:
            with suppress(OSError):
                while True:
                    connection, _ = server.accept()
                    open_ones.append(connection)
                    connection.sendall(answer)

        open_ones: list[socket.socket] = []
        threading.Thread(target=serve, daemon=True).start()
        with pytest.raises(InputError, match=r"--ray-address: got '127.0.0.1:\d+'.*listening .*HOST:PORT"):
            connect(f"127.0.0.1:{server.getsockname()[1]}", 1)
        server.shutdown(socket.SHUT_RDWR)
    for connection in open_ones:
        connection.close()
    assert not ray.is_initialized()


def test_ray_client_is_refused_before_a_folder_is_made(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAY_ADDRESS", "ray://10.0.0.1:10001")
    settings = {"workload": {"name": "teacher"}, "optimizer": {"name": "adamw", "lr": 1}, "engine": {"name": "ray"}}
    for address, source in (("ray://10.0.0.1:10001", "--ray-address"), ("auto", "RAY_ADDRESS, for --ray-address auto")):
        with pytest.raises(InputError, match=f"{source}: got 'ray://10.0.0.1:10001'.*Ray Client"):
            run(Scenario.from_dict(settings), ray_address=address)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("address", ["127.0.0.1:port", "127.0.0.1:99999999", "", "ray://127.0.0.1:10001"])
def test_an_address_that_is_none_is_refused(address: str) -> None:
    with pytest.raises(InputError, match=f"got '{address}'"):
        connect(address, 1)


def test_a_head_at_an_ipv6_address_is_named_as_commands_take_it(monkeypatch: pytest.MonkeyPatch) -> None:
    said = ["fd00::1", "ray", f"{'ab' * 28}@fd00::2@/tmp/ray/raylet"]
    monkeypatch.setattr(ray_address, "_ask", lambda port, *hosts: said if hosts == ("fd00::1",) else [])
    with pytest.raises(InputError, match=r"nodes: fd00::2.*start --address=\[fd00::1\]:6379 .*http://\[fd00::1\]:8265"):
        ray_address.find_head("[fd00::1]:6379")
