"""Device-independent types that describe compute work (FLOPs, memory traffic, kernels), used to estimate its time."""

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
#: Backward FLOPs of fused attention relative to forward: four matmuls instead of two, plus one to recompute the scores.
ATTENTION_BACKWARD = 2.5
#: Backward memory traffic of elementwise operators relative to forward: they read the saved inputs and the gradient.
ELEMENTWISE_BACKWARD = 2.0
_OPTIONAL_PARTS = (
    *("tuned_attention", "compiled_attention", "compiled_activations", "compiled_calls", "logits"),
    *("eager_calls", "eager_bytes"),
)


def to_matmul_dtype(dtype: object) -> MatmulDtype:
    """Return the name under which device specs list the matmul FLOP/s for ``dtype``, or "" if there is none.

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
        """Return the total cost of two consecutive compression stages on one tensor, such as top-k and then a cast."""
        return CodingCost(
            self.flops + other.flops,
            self.memory_bytes + other.memory_bytes,
            self.kernels + other.kernels,
            max(self.numbers, other.numbers),
        )


@dataclass(frozen=True)
class GradientReadiness:
    """The point in backward at which a parameter's gradient is ready, used to simulate DDP's overlap of communication.

    A segment is a contiguous part of backward within one FSDP unit. A transformer block has one; the root unit can have
    two, one for the output head and one for the embedding.

    Attributes:
        numbers: number of elements in the gradient.
        done: fraction (0 to 1) of the gradient's segment that has run when the gradient is ready.
        passes_left: how many of the unit's segments follow the gradient's. Too large a value selects the first segment.
        registered: the parameter's 1-based position in registration order, or 0 if every step uses all parameters.
            With ``find_unused_parameters``, DDP keeps its buckets in that order instead of sorting them by readiness.
    """

    numbers: int
    done: float = 1.0
    passes_left: int = 0
    registered: int = 0


@dataclass(frozen=True)
class Scope:
    """The model parameters that a logged collective or computation works on.

    In the simulation, the operation waits only for these parameters' gradients and for earlier operations on them.

    Attributes:
        parameters: the index of each parameter in the model.
        units: the name of each parameter's FSDP unit.
        grain: the number of parameters per batch if the operation is split. Each batch can start once its own gradients
            are ready. If ``grain < len(parameters)``, all parameters must have the same size.
        owners: the number of workers that divide the parameters among themselves and compute in parallel.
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
    """FLOP, element and kernel counts of the matmuls and attention in a forward or backward pass, to estimate its time.

    Elementwise operators are not counted, because their number depends on the kernels that a device selects. Their
    memory traffic is estimated from the output sizes of matmuls and attention. Fields marked (launch) are recorded only
    by ``simdist launch``, which observes the operators of a user's script.

    Attributes:
        attention_flops: The part of the pass's FLOPs that is in fused attention, including masked scores.
        attention_executed: The FLOPs that attention really executes. Kernels skip masked tiles and recompute scores.
        operands: Elements that matmuls and attention read and write.
        activations: Output elements of matmuls and attention in forward. Backward has twice the forward count.
        weights: Elements of the weights and weight gradients.
        calls: Number of matmuls and attention kernels.
        tuned_attention: The part of ``attention_executed`` in kernels that are tuned for the GPU's architecture, such
            as FlashAttention 3 (launch).
        compiled_attention: Attention FLOPs executed under ``torch.compile``, excluding ``tuned_attention`` (launch).
        compiled_activations: The part of ``activations`` that is under ``torch.compile`` (launch).
        compiled_calls: The part of ``calls`` that is under ``torch.compile`` (launch).
        logits: The part of ``activations`` that only a cross entropy reads. ``simdist launch`` does not record it.
        eager_calls: The part of ``calls`` observed outside ``torch.compile`` (launch). ``activations`` and ``weights``
            exclude these calls, because ``eager_bytes`` already counts the memory traffic around them.
        eager_bytes: Bytes that the operators between the eager calls read and write, in their own dtypes (launch).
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
        """Return a copy that attributes all matmul and attention kernels of this pass to eager mode.

        Eager memory traffic is counted in ``eager_bytes``. So the tensor sizes that would estimate it are set to 0.
        """
        return self._replace(activations=0.0, weights=0.0, eager_calls=self.calls)

    def mark_compiled(self) -> PassOperators:
        """Return a copy that attributes all work of this pass to ``torch.compile``. The total work stays the same."""
        return self._replace(
            compiled_attention=self.attention_executed - self.tuned_attention,
            compiled_activations=self.activations,
            compiled_calls=self.calls,
        )

    def serialize(self) -> dict[str, float]:
        """Return this pass's FLOP, memory and kernel counters for JSON. Optional counters are omitted if zero."""
        return {name: total for name, total in self._asdict().items() if total or name not in _OPTIONAL_PARTS}

    def scale(self, factor: float) -> PassOperators:
        """Return the work (FLOPs, memory traffic, kernels) of running this forward or backward ``factor`` times."""
        return PassOperators(*(factor * total for total in self))

    def resize_batch(self, factor: float) -> PassOperators:
        """Return this pass's work for ``factor`` times the batch size. Weight sizes and kernel counts do not scale."""
        operands = factor * max(self.operands - self.weights, 0.0) + min(self.operands, self.weights)
        return self.scale(factor)._replace(operands=operands, weights=self.weights, calls=self.calls)


class DtypeFlops(NamedTuple):
    """The FLOPs of the attention, or of the other matmuls and convolutions, that a forward pass ran in one dtype.

    Attributes:
        dtype: "" stands for that of the parameters.
        backward: The FLOPs of their gradients, as far as the forward pass shows them.
    """

    dtype: MatmulDtype
    is_attention: bool
    forward: float
    backward: float


def add_operators(parts: Iterable[PassOperators | None]) -> PassOperators | None:
    """Sum the FLOP, element and call counts of several passes, skipping None. Return None if all are None."""
    known = [part for part in parts if part is not None]
    return PassOperators(*map(sum, zip(*known, strict=True))) if known else None


def derive_backward(
    forward: PassOperators, forward_flops: float, backward_flops: float, attention_ratio: float = 2.0
) -> PassOperators:
    """Estimate the memory traffic, kernel count and attention FLOPs of a backward pass by scaling its forward pass.

    The backward pass of a matmul is two matmuls on operands of the same shapes, or one if the weight is frozen.
    ``attention_ratio`` is the ratio of attention's backward to forward FLOPs that ``backward_flops`` assumes.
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
    """Estimate the work (attention FLOPs, memory traffic, kernels) that activation checkpointing repeats in backward.

    The forward pass has ``forward_flops``. The repeated part has ``flops``, and includes attention if ``attention``.
    """
    if not attention:
        forward_flops -= forward.attention_flops
        forward = forward._replace(attention_flops=0.0, attention_executed=0.0)
    matmul_flops = forward_flops - forward.attention_flops
    share = max(flops - forward.attention_flops, 0.0) / matmul_flops if matmul_flops > 0 else 0.0
    # All elementwise operators are recomputed, so ``activations`` and the number of launches are not scaled.
    return forward._replace(operands=share * forward.operands, weights=share * forward.weights)


def count_attended_keys(length: int, window: int | None = None, causal: bool = True) -> float:
    """Return the mean number of keys that fused attention scores per query. Fully masked 128 x 128 tiles are skipped.

    ``length`` is the sequence length, and ``window`` the most keys that one query attends to, or None for all.

    >>> count_attended_keys(4096), count_attended_keys(4096, causal=False), count_attended_keys(64)
    (2112.0, 4096.0, 64.0)
    """
    blocks = -(-length // ATTENTION_BLOCK)
    # A window that does not begin at a block's edge reaches into one more block.
    widest = blocks if window is None else min(blocks, -(-(window - 1) // ATTENTION_BLOCK) + 1)
    kept = widest - widest * (widest - 1) / (2 * blocks) if causal else widest
    return length * kept / blocks
