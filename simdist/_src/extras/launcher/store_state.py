"""The contents of a launched script's key-value store, with the semantics of ``TCPStore``'s server."""

from __future__ import annotations

from collections import defaultdict, deque
from typing import Any

from simdist._src.extras.launcher.protocol import StoreRequest


class StoreState:
    """The values and queues of one store.

    Attributes:
        changes: The number of requests that have changed the contents.
        written_bytes: The total size of the values that ranks have written.
    """

    def __init__(self) -> None:
        self.changes = self.written_bytes = 0
        self._values: dict[str, bytes] = {}
        self._queues: dict[str, deque[bytes]] = defaultdict(deque)

    def is_ready(self, request: StoreRequest) -> bool:
        """Return whether a request can be answered without waiting for another."""
        if request.action == "get":
            return request.key in self._values
        if request.action == "pop":
            return bool(self._queues[request.key])
        return request.action != "wait" or self._contains(request.key)

    def apply(self, request: StoreRequest) -> Any:
        """Execute a request that is ready. The reply is None if it has no result, such as a sum with a non-integer."""
        key, current = request.key, self._values.get(request.key)
        self.written_bytes += sum(len(value) for value in request.values[-1:] if isinstance(value, bytes))
        match request.action, request.values:
            case "get", ():
                return current
            case "check" | "wait", ():
                return self._contains(key)
            case "keys", ():
                return sorted(self._values)
            case "length", ():
                return len(self._queues[key])
            case "set", (value,):
                self._set(key, value)
            case "append", (value,):
                self._set(key, (current or b"") + value)
            case "compare_set", (expected, desired):
                if (current or b"") == expected:
                    self._set(key, desired)
                return self._values.get(key, expected)
            case "add", (amount,):
                try:
                    total = int(self._values.get(key, b"0")) + amount
                except ValueError:
                    return None
                self._set(key, b"%d" % total)
                return total
            case "delete", ():
                self.changes += current is not None
                return self._values.pop(key, None) is not None
            case "push", (value,):
                self.changes += 1
                self._queues[key].append(value)
            case "pop" | "try_pop", () if self._queues[key]:
                self.changes += 1
                return self._queues[key].popleft()
        return None

    def _contains(self, key: str) -> bool:
        return key in self._values or bool(self._queues.get(key))

    def _set(self, key: str, value: bytes) -> None:
        self.changes += self._values.get(key) != value
        self._values[key] = value
