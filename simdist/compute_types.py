"""What a device has to do, whatever the device: kinds of arithmetic, number formats, amounts."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, NamedTuple, TypeAlias, get_args

#: ``training``: the products of forward and backward passes; ``products``: other large products of matrices;
#: ``solves``: triangular, with many right-hand sides; ``factorisation``: QR, Cholesky, singular values;
#: ``elementwise``: number by number
Work: TypeAlias = Literal["training", "products", "solves", "factorisation", "elementwise"]

#: of the factors of a matrix product; "": the fastest of a device that has 16 bits or more
NumberFormat: TypeAlias = Literal["", "float8", "float16", "bfloat16", "tf32", "float32", "float64"]

WORKS: tuple[Work, ...] = get_args(Work)
FORMATS: tuple[NumberFormat, ...] = get_args(NumberFormat)


def format_of(dtype: object) -> NumberFormat:
    """Return the number format of a torch dtype, or of its name; "" for one that no device multiplies in.

    >>> format_of("torch.bfloat16"), format_of("float8_e4m3fn"), format_of("int8")
    ('bfloat16', 'float8', '')
    """
    name = str(dtype).removeprefix("torch.").partition("_")[0]
    return next((one for one in FORMATS if one == name), "")


@dataclass(frozen=True)
class CodingCost:
    """Amounts of work; how long they take is for a device to say.

    Attributes:
        flops: operations on numbers.
        memory_bytes: what is read from and written to the device's memory.
        kernels: how many are launched.
        numbers: how many numbers are encoded, decoded or compressed, by which measured times are looked up.
    """

    flops: float = 0.0
    memory_bytes: float = 0.0
    kernels: int = 0
    numbers: int = 0

    def __add__(self, other: CodingCost) -> CodingCost:
        """Return the cost of both, one after the other; of the same numbers."""
        return CodingCost(
            self.flops + other.flops,
            self.memory_bytes + other.memory_bytes,
            self.kernels + other.kernels,
            max(self.numbers, other.numbers),
        )


@dataclass(frozen=True)
class Gradient:
    """The gradient of one parameter, and when it is complete.

    Attributes:
        numbers: how many it has.
        done: share of the backward pass of its FSDP unit, from 0 to 1, that is over by then.
        passes_left: how many more backward passes the unit has after that one; where it has fewer in all, it is the
            first. The root may have two, before and after those of all other units.
        registered: number of the parameter, from 1, in the order in which the model has them, where a step may leave
            out gradients; else 0.
    """

    numbers: int
    done: float = 1.0
    passes_left: int = 0
    registered: int = 0


#: what a unit keeps for its backward pass: all; what attention and every other matrix product return; or its input
Checkpointing: TypeAlias = Literal["none", "selective", "full"]


class Again(NamedTuple):
    """Which part of a unit's forward FLOPs its backward pass does once more, by :data:`Checkpointing`.

    With ``full`` it is less than all: torch's checkpoints stop when they have what is needed, mostly before the last
    matrix product.
    """

    none: float = 0.0
    selective: float = 1.0
    full: float = 1.0


#: where nothing is known of a unit but its FLOPs
NOTHING_SPARED = Again()
