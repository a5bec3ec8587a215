"""The key-value store of a launched script, which the hub keeps in place of torchrun's TCP store."""

from __future__ import annotations

import operator
import os
from collections.abc import Callable, Iterator, Sequence
from typing import Any, ClassVar
from urllib.parse import parse_qsl, urlparse

import torch.distributed as dist
from torch._C._distributed_c10d import FileStore, PrefixStore, Store, TCPStore
from torch.distributed.rendezvous import _rendezvous_handlers

from simdist._src.extras.launcher.protocol import Reply, StoreRequest
from simdist._src.extras.launcher.rank.connection import HubConnection
from simdist._src.extras.launcher.rank.context import RankContext
from simdist._src.extras.launcher.rank.cuda_patches import make_class_proxy

#: Reading this key returns the prefix that it arrived with, which ``PrefixStore`` does not expose.
_PREFIX_KEY = "\0prefix"
_OWN_STORE_NOTE = "the script created its own TCPStore or FileStore, whose traffic and waits are not counted"


class HubStore(Store):
    """A store that opens no port, and whose waits the hub can see. All instances share their keys."""

    #: A property of the base class that its stubs lack. Like all timeouts here, it is a ``timedelta``.
    timeout: Any
    #: C++ keeps only its half of a Python subclass alive.
    _instances: ClassVar[list[HubStore]] = []

    def __init__(self, hub: HubConnection, timeout: Any = None) -> None:
        super().__init__()
        self._hub = hub
        self._instances.append(self)
        if timeout is not None:
            self.set_timeout(timeout)

    def _ask(self, action: str, key: str = "", *values: bytes | int, timeout: Any = None) -> Any:
        seconds = (self.timeout if timeout is None else timeout).total_seconds()
        reply = self._hub.ask(StoreRequest(action, _encode(key).decode(), values, seconds or None))
        if reply is Reply.TIMEOUT:
            raise dist.DistStoreError(f"wait timeout after {seconds * 1e3:.0f}ms: no rank set the store's key {key!r}")
        return reply

    def set(self, key: str, value: str | bytes) -> None:
        self._ask("set", key, _encode(value))

    def get(self, key: str) -> bytes:
        if key.endswith(_PREFIX_KEY):
            return key.removesuffix(_PREFIX_KEY).encode()
        return bytes(self._ask("get", key))

    def add(self, key: str, value: int) -> int:
        if (total := self._ask("add", key, operator.index(value))) is None:
            raise dist.DistNetworkError(f"got add() on the store's key {key!r}; expected a key that holds an integer")
        return int(total)

    def append(self, key: str, value: str | bytes) -> None:
        self._ask("append", key, _encode(value))

    def compare_set(self, key: str, expected_value: str | bytes, desired_value: str | bytes) -> bytes:
        return bytes(self._ask("compare_set", key, _encode(expected_value), _encode(desired_value)))

    def multi_set(self, keys: Sequence[str], values: Sequence[str | bytes]) -> None:
        if len(keys) != len(values):
            raise dist.DistStoreError(
                f"got multi_set() with {len(keys)} keys and {len(values)} values; expected one per key"
            )
        for key, value in zip(keys, values, strict=True):
            self.set(key, value)

    def delete_key(self, key: str) -> bool:
        return bool(self._ask("delete", key))

    def check(self, keys: Sequence[str]) -> bool:
        return all(self._ask("check", key) for key in keys)

    def wait(self, keys: Sequence[str], timeout: Any = None) -> None:
        for key in keys:
            self._ask("wait", key, timeout=timeout)

    def list_keys(self) -> list[str]:
        return list(self._ask("keys"))

    def num_keys(self) -> int:
        return len(self.list_keys())

    def queue_push(self, key: str, value: str | bytes) -> None:
        self._ask("push", key, _encode(value))

    def queue_pop(self, key: str, block: bool = True) -> bytes:
        if (value := self._ask("pop" if block else "try_pop", key)) is None:
            raise dist.QueueEmptyError(f"the store's queue {key!r} is empty")
        return bytes(value)

    def queue_len(self, key: str) -> int:
        return int(self._ask("length", key))

    def clone(self) -> HubStore:
        return HubStore(self._hub, self.timeout)

    def has_extended_api(self) -> bool:
        return True

    # The names under which C++ looks for these methods.
    deleteKey, getNumKeys = delete_key, num_keys


def replace_stores(context: RankContext, notes: list[str]) -> None:
    """Serve every ``init_method`` and torchrun's store from the hub. Other stores stay real, and add to ``notes``."""
    # The ports at which a server would be listening under torchrun.
    ports = {os.environ.get("MASTER_PORT")}

    def rendezvous(url: str, timeout: Any = None, **options: Any) -> Iterator[tuple[Store, int, int]]:
        address = urlparse(url)
        ports.add(str(address.port) if address.scheme == "tcp" else os.environ.get("MASTER_PORT"))
        given = dict(parse_qsl(address.query))
        rank, size = int(given.get("rank", context.rank)), int(given.get("world_size", -1))
        store = HubStore(context.hub, timeout)
        yield store, rank, context.spec.workers if size < 0 else size

    _rendezvous_handlers.update(dict.fromkeys(("env", "tcp", "file"), rendezvous))
    for name in ("queue_push", "queue_pop", "queue_len", "list_keys"):
        setattr(PrefixStore, name, _forward_to_hub(name))
    for kind in (TCPStore, FileStore):
        _note_construction(kind, notes)
    _redirect_tcp_stores(context.hub, ports)


def _forward_to_hub(name: str) -> Callable[..., Any]:
    """Return a method of ``PrefixStore`` that C++ does not pass on to a store written in Python."""
    original = getattr(PrefixStore, name)

    def forward(self: Any, *args: Any, **kwargs: Any) -> Any:
        if not isinstance(store := self._underlying_non_prefix_store, HubStore):
            return original(self, *args, **kwargs)
        prefix = self.get(_PREFIX_KEY).decode()
        if name == "list_keys":
            return [key.removeprefix(prefix) for key in store.list_keys() if key.startswith(prefix)]
        return getattr(store, name)(prefix + (args[0] if args else kwargs.pop("key")), *args[1:], **kwargs)

    return forward


def _note_construction(kind: Any, notes: list[str]) -> None:
    construct = kind.__init__

    def construct_and_note(self: Any, *args: Any, **kwargs: Any) -> None:
        construct(self, *args, **kwargs)
        notes.append(_OWN_STORE_NOTE)

    kind.__init__ = construct_and_note


def _redirect_tcp_stores(hub: HubConnection, ports: set[str | None]) -> None:
    """Connect a ``TCPStore`` for one of ``ports`` to the hub instead."""

    def connect(host_name: str, port: int, *args: Any, **kwargs: Any) -> Store:
        if str(port) not in ports:
            return TCPStore(host_name, port, *args, **kwargs)
        store = HubStore(hub, args[2] if len(args) > 2 else kwargs.get("timeout"))
        vars(store).update(host=host_name, port=port)
        return store

    vars(dist)["TCPStore"] = make_class_proxy(TCPStore, connect)


def _encode(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else bytes(memoryview(value))
