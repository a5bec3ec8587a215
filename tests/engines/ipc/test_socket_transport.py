"""Socket transport between blocks: rendezvous, tensor exchange and connection errors."""

from __future__ import annotations

import errno
import os
import re
import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from unittest.mock import Mock

import pytest
import torch

from simdist._src.base.errors import InputError, ProgramError
from simdist._src.engines.ipc import rendezvous, socket_transport
from simdist._src.engines.ipc.base import TensorSpec
from simdist._src.engines.ipc.desync_check import WaveHeader
from simdist._src.engines.ipc.rendezvous import (
    SECRET_BYTES,
    PeerDisconnectedError,
    PeerEndpoint,
    PeerUnreachableError,
    connect_peers,
    interface_address,
    open_listener,
    reject_shared_addresses,
)
from simdist._src.engines.ipc.socket_transport import SocketExchange
from simdist._src.engines.ray.engine import BlockActor, StackingMode
from simdist.program import MeshShape
from tests.engines.asked import Asked, wired

HERE = "127.0.0.1"


def at_once[T](count: int, act: Callable[[int], T]) -> list[T]:
    """Call ``act(0)``, ``act(1)``, ... side by side, as processes would."""
    with ThreadPoolExecutor(count) as pool:
        return [future.result(timeout=100) for future in [pool.submit(act, index) for index in range(count)]]


@contextmanager
def exchanges(count: int) -> Iterator[list[SocketExchange]]:
    """Yield so many blocks that have met."""
    secret, open_ones = os.urandom(SECRET_BYTES), [open_listener(HERE) for _ in range(count)]
    endpoints = [endpoint for _, endpoint in open_ones]
    found = at_once(count, lambda me: connect_peers(open_ones[me][0], endpoints, me, secret))
    with ExitStack() as held:
        for connections in found:
            for connection in connections.values():
                held.enter_context(connection)
        yield [SocketExchange([range(b, b + 1) for b in range(count)], me, each) for me, each in enumerate(found)]


# -- what travels ------------------------------------------------------------------------------------------------------


@pytest.mark.slow(quick=1)
@pytest.mark.parametrize("count", [2, 4])
def test_everybody_gets_what_the_others_send(count: int) -> None:
    """All kinds of tensors; more at once than the system's buffers hold, which would stop those who only send."""

    def tensors(block: int) -> list[torch.Tensor]:
        plain = torch.arange(7.0) + block
        odd = torch.arange(24.0).reshape(4, 6)[:, ::2].mT * block
        return [plain.bool(), odd, plain.bfloat16(), torch.empty(0), torch.full((2_000_000,), float(block))]

    with exchanges(count) as blocks:

        def swap(me: int) -> dict[int, list[torch.Tensor]]:
            others = [block for block in range(count) if block != me]
            for step in (1, 2):
                found = blocks[me].swap(
                    dict.fromkeys(others, tensors(me)),
                    {block: [TensorSpec.of(x) for x in tensors(block)] for block in others},
                    WaveHeader(step, 0, ("all",)),
                )
                blocks[me].barrier(WaveHeader(step, -1))
            return found

        for found in at_once(count, swap):
            for block, arrived in found.items():
                for mine, theirs in zip(arrived, tensors(block), strict=True):
                    assert mine.dtype == theirs.dtype
                    assert torch.equal(mine, theirs)


@pytest.mark.slow
def test_a_block_that_is_late_to_read_is_not_taken_for_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    """Buffers are full meanwhile, but its machine answers."""
    monkeypatch.setattr(socket_transport, "ACK_TIMEOUT_SECONDS", 0)
    large = torch.ones(8_000_000)
    with exchanges(2) as blocks:

        def swap(me: int) -> torch.Tensor:
            time.sleep(3.5 * me)
            return blocks[me].swap({1 - me: [large]}, {1 - me: [TensorSpec.of(large)]}, WaveHeader(1, 0))[1 - me][0]

        assert all(torch.equal(arrived, large) for arrived in at_once(2, swap))


def test_other_programs_are_told_before_their_tensors_are_waited_for() -> None:
    with exchanges(2) as blocks:
        blocks[0].swap({1: []}, {}, WaveHeader(1, 4, ("sum b",)))
        with pytest.raises(ProgramError, match=r"worker 1 .*\[sum a\].*request 4 .*worker 0 .*request 5"):
            blocks[1].swap(
                {}, {0: [TensorSpec((9,), torch.float32, torch.device("cpu"))]}, WaveHeader(1, 3, ("sum a",))
            )


def test_a_block_that_is_gone_is_named() -> None:
    with exchanges(2) as blocks:
        blocks[0]._connections[1].close()
        with pytest.raises(PeerDisconnectedError, match=r"lost .*actor 0 .*127\.0\.0\.1"):
            blocks[1].barrier(WaveHeader(1, 0))


# -- how they find each other ------------------------------------------------------------------------------------------


def test_a_path_that_is_closed_is_named_with_both_addresses_and_what_to_do(monkeypatch: pytest.MonkeyPatch) -> None:
    """A firewall that drops is like a endpoint whose queue is full: Linux does not answer there."""
    monkeypatch.setattr(rendezvous, "RENDEZVOUS_TIMEOUT_SECONDS", 0.3)
    monkeypatch.setattr(rendezvous, "GRACE_SECONDS", 0.2)
    mine, endpoint = open_listener("127.0.0.2")
    with socket.socket() as full, ExitStack() as callers:
        full.bind((HERE, 0))
        full.listen(0)
        for _ in range(3):
            caller = callers.enter_context(socket.socket())
            caller.setblocking(False)
            caller.connect_ex(full.getsockname())
        port = full.getsockname()[1]
        with pytest.raises(PeerUnreachableError) as caught:
            connect_peers(mine, [PeerEndpoint(HERE, port), endpoint], 1, bytes(SECRET_BYTES))
    said = str(caught.value)
    assert re.search(rf"127\.0\.0\.2 .*127\.0\.0\.1, port {port} .*no answer.* 0\.3 s", said)
    assert "engine.ports=" in said
    assert "GLOO_SOCKET_IFNAME=" in said
    # the other side, if it speaks first
    with pytest.raises(PeerUnreachableError, match=r"127\.0\.0\.9 .*127\.0\.0\.1, port 1 .*no connection"):
        connect_peers(
            open_listener(HERE)[0], [PeerEndpoint(HERE, 1), PeerEndpoint("127.0.0.9", 2)], 0, bytes(SECRET_BYTES)
        )
    mine.close()


@pytest.mark.slow
def test_strangers_are_not_taken_for_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rendezvous, "HELLO_SECONDS", 2.0)  # a block on a busy machine needs some
    (first, one), (second, two) = open_listener(HERE), open_listener(HERE)
    with socket.create_connection((HERE, one.port)) as silent, socket.create_connection((HERE, one.port)) as wrong:
        wrong.sendall(rendezvous._HELLO.pack(b"x" * SECRET_BYTES, 1))
        found = at_once(2, lambda me: connect_peers([first, second][me], [one, two], me, b"s" * SECRET_BYTES))
        assert found[0][1].getpeername() == found[1][0].getsockname()
        assert silent.recv(1) == b""
    for connections in found:
        for connection in connections.values():
            connection.close()


def test_who_takes_every_call_is_no_block(monkeypatch: pytest.MonkeyPatch) -> None:
    """A proxy of a service mesh, say; and this block's own endpoint, where two nodes have one address."""
    monkeypatch.setattr(rendezvous, "REPORT_DELAY_SECONDS", 0)
    refused = r"127\.0\.0\.1, port \d+ .*something other"
    with socket.create_server((HERE, 0)) as proxy:
        mine, endpoint = open_listener(HERE)
        with ThreadPoolExecutor(1) as pool:
            closing = pool.submit(lambda: proxy.accept()[0].close())
            with pytest.raises(PeerUnreachableError, match=refused):
                connect_peers(mine, [PeerEndpoint(HERE, proxy.getsockname()[1]), endpoint], 1, bytes(SECRET_BYTES))
            closing.result(timeout=100)
    mine, endpoint = open_listener(HERE)
    with pytest.raises(PeerUnreachableError, match=refused):
        connect_peers(mine, [endpoint, endpoint], 1, bytes(SECRET_BYTES))


def test_one_address_on_two_machines_is_refused() -> None:
    endpoints = [PeerEndpoint(HERE, 1), PeerEndpoint(HERE, 2)]
    reject_shared_addresses(endpoints, ["10.0.0.1", "10.0.0.1"])  # two nodes of Ray on one machine
    with pytest.raises(InputError, match=r"same address.*127\.0\.0\.1 .*10\.0\.0\.1 .*10\.0\.0\.2"):
        reject_shared_addresses(endpoints, ["10.0.0.1", "10.0.0.2"])


def test_a_connection_that_broke_at_once_is_told_of_by_the_block_behind_it() -> None:
    with socket.socket() as unconnected, pytest.raises(PeerDisconnectedError, match=r"lost .*actor 0 \("):
        SocketExchange([range(1), range(1, 2)], 1, {0: unconnected})


def test_a_node_that_is_long_in_making_its_program_is_no_closed_path() -> None:
    """As all blocks have met before any makes its own."""
    mesh, blocks = MeshShape(2, 1), [range(1), range(1, 2)]
    actors = [BlockActor(me, blocks, mesh, 1, StackingMode()) for me in range(2)]
    endpoints = [actor.open_endpoint(None, loopback=True) for actor in actors]

    def start(me: int) -> object:
        def make() -> Asked:
            assert isinstance(actors[me].exchange, SocketExchange)
            return Asked(lambda worker: None)

        wiring = wired("fp32")
        return actors[me].start(make, lambda: wiring, 0, None, endpoints, bytes(SECRET_BYTES))  # type: ignore[arg-type]  # no Failure

    assert at_once(2, start) == [None, None]
    for actor in actors:
        assert isinstance(actor.exchange, SocketExchange)
        for connection in actor.exchange._connections.values():
            connection.close()


def test_doors_are_in_the_range_that_was_asked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    listening, endpoint = open_listener(HERE)
    with listening:
        wanted = f"{endpoint.port}-{endpoint.port}"
        with pytest.raises(InputError, match=rf"engine\.ports: .*'{wanted}'.*free.*127\.0\.0\.1"):
            open_listener(HERE, wanted)
    listening, again = open_listener(HERE, wanted)
    listening.close()
    assert again == endpoint
    unavailable = OSError(errno.EADDRNOTAVAIL, "mocked bind failure")
    monkeypatch.setattr(socket, "create_server", Mock(side_effect=unavailable))
    with pytest.raises(InputError, match=r"127\.0\.0\.1 .*mocked bind failure.*GLOO_SOCKET_IFNAME="):
        open_listener(HERE)


@pytest.mark.parametrize("text", ["", "80", "9-8", "0-9", "1-99999", "a-b", "1-2-3"])
def test_ports_that_are_no_range_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match=f"got ports '{text}'; expected FIRST-LAST"):
        rendezvous.parse_port_range(text)


def test_an_interface_may_be_chosen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(rendezvous.INTERFACE, raising=False)
    assert interface_address() is None
    monkeypatch.setenv(rendezvous.INTERFACE, "lo,eth0")
    assert interface_address() == HERE
    monkeypatch.setenv(rendezvous.INTERFACE, "none0")
    with pytest.raises(InputError, match=r"GLOO_SOCKET_IFNAME: .*'none0'.*IPv4"):
        interface_address()
