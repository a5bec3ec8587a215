"""What a transfer is for, said once by the program and kept to the ledger."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import Literal, TypeAlias

from simdist.compute_types import CodingCost

#: kinds of payload; ``packed``: bytes that the program encoded by itself, which travel as they are
Wire: TypeAlias = Literal["params", "grads", "factors", "statistics", "vectors", "packed"]


#: Measurements for the researcher (losses, norms) travel under this purpose: free of bytes, time and rounding.
DIAGNOSTIC = "diagnostic"


@dataclass(frozen=True)
class Label:
    """What a transfer is for: the ledger's ``purpose`` and ``tensor`` columns, and which codec it uses.

    ``wire`` names the kind of payload (``params``, ``grads``, ``factors``, ...); the scenario's
    ``wire.*`` keys say which codec encodes that kind. Payloads that a program encodes by itself are of kind ``packed``,
    with ``encoding`` saying how, for the ledger's ``codec`` column, and ``encode`` and ``decode`` what that takes a
    worker before and after they travel. ``method`` is the name of the run's optimizer, where it asks
    (:mod:`simdist.timing.compute.profiles`).
    """

    purpose: str = "optimizer"
    tensor: str = ""
    wire: Wire = "factors"
    encoding: str = ""
    encode: CodingCost | None = None
    decode: CodingCost | None = None
    method: str = ""

    @property
    def free(self) -> bool:
        return self.purpose == DIAGNOSTIC


@lru_cache(maxsize=4096)
def label_of(
    purpose: str,
    tensor: str,
    wire: Wire,
    encoding: str = "",
    encode: CodingCost | None = None,
    decode: CodingCost | None = None,
    method: str = "",
) -> Label:
    """Return one and the same label for all workers who ask for it: thousands of them do, some 60 times a step."""
    return Label(purpose, tensor, wire, encoding, encode, decode, method)
