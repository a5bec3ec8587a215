"""Device-independent descriptions of compute work: operation classes, dtypes and costs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, NamedTuple, TypeAlias, get_args

#: Operation class. ``training``: matmuls of the forward and backward passes; ``products``: other large matmuls;
#: ``solves``: triangular solves with many right-hand sides; ``factorisation``: QR, Cholesky and SVD; ``elementwise``:
#: pointwise operations.
OpClass: TypeAlias = Literal["training", "products", "solves", "factorisation", "elementwise"]

#: Dtype of a matmul's operands. "" selects the device's fastest dtype of at least 16 bits.
MatmulDtype: TypeAlias = Literal["", "float8", "float16", "bfloat16", "tf32", "float32", "float64"]

OP_CLASSES: tuple[OpClass, ...] = get_args(OpClass)
MATMUL_DTYPES: tuple[MatmulDtype, ...] = get_args(MatmulDtype)


def to_matmul_dtype(dtype: object) -> MatmulDtype:
    """Return the matmul dtype name for a torch dtype or its name, or "" if devices have no matmul rate for it.

    >>> to_matmul_dtype("torch.bfloat16"), to_matmul_dtype("float8_e4m3fn"), to_matmul_dtype("int8")
    ('bfloat16', 'float8', '')
    """
    name = str(dtype).removeprefix("torch.").partition("_")[0]
    return next((known for known in MATMUL_DTYPES if known == name), "")


@dataclass(frozen=True)
class CodingCost:
    """Device-independent cost of encoding, decoding or compressing a tensor.

    Attributes:
        flops: floating-point operations.
        memory_bytes: bytes read from and written to device memory.
        kernels: number of kernel launches.
        numbers: number of elements processed, used to look up measured times.
    """

    flops: float = 0.0
    memory_bytes: float = 0.0
    kernels: int = 0
    numbers: int = 0

    def __add__(self, other: CodingCost) -> CodingCost:
        """Return the cost of running both operations in sequence on the same elements."""
        return CodingCost(
            self.flops + other.flops,
            self.memory_bytes + other.memory_bytes,
            self.kernels + other.kernels,
            max(self.numbers, other.numbers),
        )


@dataclass(frozen=True)
class GradientReadiness:
    """Size of one parameter's gradient and the point in the backward pass at which it is ready.

    A unit's backward pass may be split into segments. The root unit can have one before and one after all other units.

    Attributes:
        numbers: number of elements.
        done: fraction of the FSDP unit's current backward segment that has run when the gradient is ready.
        passes_left: number of the unit's backward segments that run after the current one. If the unit has too few, the
            gradient is ready in its first.
        registered: 1-based position of the parameter in the model's registration order, which DDP uses to fill its
            buckets if a step can leave parameters unused. 0 if no step can.
    """

    numbers: int
    done: float = 1.0
    passes_left: int = 0
    registered: int = 0


#: Activation checkpointing mode. A unit saves all activations (``none``), the outputs of attention and of every second
#: matmul (``selective``), or only its input (``full``).
Checkpointing: TypeAlias = Literal["none", "selective", "full"]


class RecomputeFractions(NamedTuple):
    """Fraction of an FSDP unit's forward FLOPs that each activation checkpointing mode recomputes during backward.

    The fraction for ``full`` can be below 1, because torch stops recomputing once it has all saved tensors, usually
    before the last matmul.
    """

    none: float = 0.0
    selective: float = 1.0
    full: float = 1.0


#: Default for a unit of which only the FLOP count is known: checkpointing recomputes the whole forward pass.
FULL_RECOMPUTE = RecomputeFractions()
