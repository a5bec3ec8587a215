"""The key-value store of a launched script, which the hub keeps in place of torchrun's TCP store."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch._C._distributed_c10d import Store

from simdist.launcher.protocol import StoreRequest
from simdist.launcher.rank.connection import HubConnection


class HubStore(Store):
    """A store that opens no port, and whose waits the hub can see when it looks for a deadlock."""

    def __init__(self, hub: HubConnection) -> None:
        super().__init__()
        self._hub = hub

    def _ask(self, action: str, key: str = "", *values: Any) -> Any:
        return self._hub.ask(StoreRequest(action, key, tuple(x.encode() if isinstance(x, str) else x for x in values)))

    def set(self, key: str, value: str | bytes) -> None:
        self._ask("set", key, value)

    def get(self, key: str) -> bytes:
        return bytes(self._ask("get", key))

    def add(self, key: str, value: int) -> int:
        return int(self._ask("add", key, value))

    def compare_set(self, key: str, expected_value: str | bytes, desired_value: str | bytes) -> bytes:
        return bytes(self._ask("compare_set", key, expected_value, desired_value) or b"")

    def delete_key(self, key: str) -> bool:
        return self._ask("delete", key) is not None

    def check(self, keys: Sequence[str]) -> bool:
        return all(self._ask("peek", key) is not None for key in keys)

    def wait(self, keys: Sequence[str], timeout: Any = None) -> None:
        for key in keys:
            self.get(key)

    def num_keys(self) -> int:
        return int(self._ask("count"))
