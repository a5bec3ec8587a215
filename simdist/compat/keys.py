"""Deprecated scenario keys and constructor arguments, and their current spellings."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, ClassVar, TypeVar

from pydantic import model_validator

from simdist.errors import InputError, warn_deprecated
from simdist.registry import format_call, parse_call
from simdist.settings import Settings

S = TypeVar("S", bound="KeyAliases")

NETWORK_KEYS = {"host_bandwidth": "host_bandwidth_shared"}
DOTTED_KEYS = {f"network.{old}": f"network.{new}" for old, new in NETWORK_KEYS.items()}
_NCCL_BANDWIDTH = ("nccl(bandwidth=...)", "nccl, which reads the bandwidth from the simulated network")


def rename_keys(data: Mapping[str, Any], renamed: Mapping[str, str], warn: bool = True) -> dict[str, Any]:
    """Return ``data`` with deprecated keys renamed. Null values, which saved scenarios contain, do not warn.

    Raises:
        InputError: if both spellings of a key have a value.
    """
    result = dict(data)
    for old, new in renamed.items():
        if old not in result:
            continue
        value = result.pop(old)
        if value is None:
            result.setdefault(new, None)
            continue
        if result.get(new) is not None:
            raise InputError(f"got both {new} and its deprecated spelling {old}; expected only {new}")
        if warn:
            warn_deprecated(old, new)
        result[new] = value
    return result


def translate_collectives(text: str, *, warn: bool = True) -> str:
    """Return a ``network.collectives`` value without deprecated arguments."""
    if "bandwidth" not in text:
        return text
    name, arguments = parse_call("collectives", text)
    if name != "nccl" or arguments.pop("bandwidth", None) is None:
        return text
    if warn:
        warn_deprecated(*_NCCL_BANDWIDTH)
    return format_call(name, arguments)


class KeyAliases(Settings):
    """Base class for settings that accept old key names in the constructor, in ``model_copy`` and as attributes."""

    @classmethod
    def _translate(cls, data: Mapping[str, Any]) -> dict[str, Any]:
        # a user's subclass may define a field with the deprecated name
        return rename_keys(data, {old: new for old, new in cls.deprecated_keys.items() if old not in cls.model_fields})

    @model_validator(mode="before")
    @classmethod
    def _accept_deprecated_keys(cls, data: Any) -> Any:
        return cls._translate(data) if isinstance(data, Mapping) and cls.deprecated_keys.keys() & data else data

    def model_copy(self: S, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> S:
        """Return a copy with some fields replaced."""
        return super().model_copy(update=self._translate(update or {}), deep=deep)

    if not TYPE_CHECKING:  # type checkers would accept every attribute

        def __getattr__(self, name: str) -> Any:
            if name not in self.deprecated_keys:
                return super().__getattr__(name)
            warn_deprecated(name, self.deprecated_keys[name])
            return getattr(self, self.deprecated_keys[name])


class LinkAliases(KeyAliases):
    """Mixin that lets every network topology accept its deprecated argument names."""

    deprecated_keys: ClassVar[Mapping[str, str]] = NETWORK_KEYS


class TreeAliases(KeyAliases):
    """Mixin that lets the ``double_binary_tree`` collective algorithm accept its deprecated argument names."""

    deprecated_keys: ClassVar[Mapping[str, str]] = {"islands": "homes"}

    @classmethod
    def _translate(cls, data: Mapping[str, Any]) -> dict[str, Any]:
        cards = {"cards": (0,) * len(data["islands"])} if data.get("islands") else {}  # an island has one network card
        return cards | super()._translate(data)


class NcclAliases(Settings):
    """Mixin that drops the ``nccl`` algorithm's deprecated ``bandwidth`` argument, which the network now supplies."""

    @model_validator(mode="before")
    @classmethod
    def _accept_bandwidth(cls, data: Any) -> Any:
        if not isinstance(data, Mapping) or "bandwidth" not in data or "bandwidth" in cls.model_fields:
            return data
        warn_deprecated(*_NCCL_BANDWIDTH)
        return {key: value for key, value in data.items() if key != "bandwidth"}
