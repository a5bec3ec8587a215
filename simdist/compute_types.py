"""Device-independent descriptions of compute work: operation classes, dtypes, costs and the operators of a pass."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal, NamedTuple, TypeAlias, get_args

#: Operation class. ``training``: matmuls of the forward and backward passes; ``products``: other large matmuls;
#: ``solves``: triangular solves with many right-hand sides; ``factorisation``: QR, Cholesky and SVD; ``elementwise``:
#: pointwise operations; ``host_copy``: a copy of ``memory_bytes`` between the device and its host.
OpClass: TypeAlias = Literal["training", "products", "solves", "factorisation", "elementwise", "host_copy"]

#: Dtype of a matmul's operands. "" selects the device's fastest dtype of at least 16 bits.
MatmulDtype: TypeAlias = Literal["", "float8", "float16", "bfloat16", "tf32", "float32", "float64"]

OP_CLASSES: tuple[OpClass, ...] = get_args(OpClass)
MATMUL_DTYPES: tuple[MatmulDtype, ...] = get_args(MatmulDtype)
#: Fused attention kernels work on blocks of this many queries and keys, and skip those that are entirely masked.
ATTENTION_BLOCK = 128
#: The backward pass of fused attention has four matmuls for the forward pass's two, and recomputes the scores.
ATTENTION_BACKWARD = 2.5
#: Elementwise operators read their saved inputs as well as the gradient, so they move about twice as much in backward.
ELEMENTWISE_BACKWARD = 2.0
_OPTIONAL_PARTS = (
    *("tuned_attention", "compiled_attention", "compiled_activations", "compiled_calls", "logits"),
    *("eager_calls", "eager_bytes"),
)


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


@dataclass(frozen=True)
class Scope:
    """The parameters that an operation works on. It depends only on their gradients and on earlier work on them.

    Attributes:
        parameters: the index of each in the model.
        units: the FSDP unit of each.
        grain: the fewest parameters for which the operation can run on its own. If that is not all of them, they are
            equally large.
        owners: the number of workers that divide the parameters, each computing for its share at the same time.
        is_batched: whether a computation launches its kernels once for all parameters, instead of once for each.
    """

    parameters: tuple[int, ...]
    units: tuple[str, ...]
    grain: int
    owners: int = 1
    is_batched: bool = True

    def __hash__(self) -> int:
        # Every request of a step is hashed, and a scope can span thousands of parameters.
        return hash((self.parameters[0], len(self.parameters), self.grain, self.owners, self.is_batched))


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


class PassOperators(NamedTuple):
    """Totals over the operators of a pass. They depend on neither the device nor the dtype.

    Elementwise operators are not listed, because their number depends on the kernels that a device selects. They work
    on the results of matmuls and attention, so their memory traffic is estimated from the size of those.

    Attributes:
        attention_flops: The part of the pass's FLOPs that is fused attention, in which masked scores count.
        attention_executed: The FLOPs that those kernels execute: without masked blocks, and with recomputed scores.
        operands: Elements that matmuls and attention read and write.
        activations: Elements of their results in forward, and ``ELEMENTWISE_BACKWARD`` times as many in backward.
        weights: Elements of the weights and weight gradients.
        calls: Number of matmuls and attention kernels.
        tuned_attention: The part of ``attention_executed`` in kernels for the GPU's architecture, such as those of
            FlashAttention 3. Only a launch knows this and the next three parts.
        compiled_attention: The part of the other attention that is under ``torch.compile``.
        compiled_activations: The part of ``activations`` that is under ``torch.compile``.
        compiled_calls: The same for ``calls``.
        logits: The part of ``activations`` that only a cross entropy reads. A launch does not know it.
        eager_calls: The part of ``calls`` that a launch has seen run eagerly. They add no ``activations`` or
            ``weights``, because the operators between them were seen too.
        eager_bytes: The memory traffic of those other operators, in their own dtypes.
    """

    attention_flops: float = 0.0
    attention_executed: float = 0.0
    operands: float = 0.0
    activations: float = 0.0
    weights: float = 0.0
    calls: float = 0.0
    tuned_attention: float = 0.0
    compiled_attention: float = 0.0
    compiled_activations: float = 0.0
    compiled_calls: float = 0.0
    logits: float = 0.0
    eager_calls: float = 0.0
    eager_bytes: float = 0.0

    def mark_eager(self) -> PassOperators:
        """Return the same operators without the estimate of those between them."""
        return self._replace(activations=0.0, weights=0.0, eager_calls=self.calls)

    def mark_compiled(self) -> PassOperators:
        """Return the same operators under ``torch.compile``."""
        return self._replace(
            compiled_attention=self.attention_executed - self.tuned_attention,
            compiled_activations=self.activations,
            compiled_calls=self.calls,
        )

    def serialize(self) -> dict[str, float]:
        """Return the totals by name, without the parts of other totals that are zero."""
        return {name: total for name, total in self._asdict().items() if total or name not in _OPTIONAL_PARTS}

    def scale(self, factor: float) -> PassOperators:
        """Return the operators of ``factor`` such passes."""
        return PassOperators(*(factor * total for total in self))

    def resize_batch(self, factor: float) -> PassOperators:
        """Return the operators for a batch that is ``factor`` times as large."""
        operands = factor * max(self.operands - self.weights, 0.0) + min(self.operands, self.weights)
        return self.scale(factor)._replace(operands=operands, weights=self.weights, calls=self.calls)


def add_operators(parts: Iterable[PassOperators | None]) -> PassOperators | None:
    """Return the sum of the parts that are known, or None if none is."""
    known = [part for part in parts if part is not None]
    return PassOperators(*map(sum, zip(*known, strict=True))) if known else None


def derive_backward(
    forward: PassOperators, forward_flops: float, backward_flops: float, attention_ratio: float = 2.0
) -> PassOperators:
    """Return the operators of the backward pass that belongs to ``forward``.

    The gradients of a matmul are matmuls on operands of the same shapes, of which frozen weights need only one.

    Args:
        attention_ratio: The FLOPs of attention in ``backward_flops``, relative to those in the forward pass.
    """
    if not backward_flops:
        return PassOperators()
    attention = min(attention_ratio * forward.attention_flops, backward_flops)
    executed = ATTENTION_BACKWARD * forward.attention_executed
    matmul_flops = forward_flops - forward.attention_flops
    ratio = (backward_flops - attention) / matmul_flops if matmul_flops > 0 else attention_ratio
    return forward.scale(ratio)._replace(
        attention_flops=attention,
        attention_executed=executed,
        activations=ELEMENTWISE_BACKWARD * forward.activations,
        logits=ELEMENTWISE_BACKWARD * forward.logits,
    )


def derive_recomputation(forward: PassOperators, forward_flops: float, flops: float, attention: bool) -> PassOperators:
    """Return the operators that activation checkpointing repeats, given their FLOPs and whether attention is one."""
    if not attention:
        forward_flops -= forward.attention_flops
        forward = forward._replace(attention_flops=0.0, attention_executed=0.0)
    matmul_flops = forward_flops - forward.attention_flops
    share = max(flops - forward.attention_flops, 0.0) / matmul_flops if matmul_flops > 0 else 0.0
    # Elementwise operators are repeated in any case, and take as long to launch.
    return forward._replace(operands=share * forward.operands, weights=share * forward.weights)


def count_attended_keys(length: int, window: int | None = None, causal: bool = True) -> float:
    """Return the mean number of keys per query in the blocks that a mask keeps, for self-attention.

    Args:
        length: The number of queries and keys.
        window: The most keys that one query attends to, or None for all.

    >>> count_attended_keys(4096), count_attended_keys(4096, causal=False), count_attended_keys(64)
    (2112.0, 4096.0, 64.0)
    """
    blocks = -(-length // ATTENTION_BLOCK)
    # A window that does not begin at a block's edge reaches into one more block.
    widest = blocks if window is None else min(blocks, -(-(window - 1) // ATTENTION_BLOCK) + 1)
    kept = widest - widest * (widest - 1) / (2 * blocks) if causal else widest
    return length * kept / blocks
