"""The recorded computation of a module's call and of its backward pass, and its replay."""

from __future__ import annotations

import copy
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from simdist._src.base.compute_types import add_operators
from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.extras.launcher.placement import Place, get_mark, set_mark
from simdist._src.extras.launcher.rank.call_signature import NotRepeatableError, Signature
from simdist._src.extras.launcher.rank.compute_meters import describe_pass_traffic
from simdist._src.extras.launcher.rank.context import RankContext
from simdist._src.extras.launcher.shapes.placeholders import allocate_like, get_value, set_value, to_meta


class ComputeBuffer:
    """Stands between a rank's meter and its recorder, so that computation can be read or added without a flush.

    Attributes:
        flushes: While it is a list, receives the computation that precedes each flush of the recorder.
    """

    def __init__(self, context: RankContext) -> None:
        self.context = context
        self.flushes: list[list[ComputeOp]] | None = None
        self._pending: list[ComputeOp] = []
        context.recorder.take_compute = self._take

    def read(self) -> list[ComputeOp]:
        """Return the computation since the last read or flush, which is still recorded."""
        self.add(ops := self.context.meter.take())
        return ops

    def add(self, ops: Iterable[ComputeOp]) -> None:
        """Record computation as if it had run."""
        self._pending += ops

    def _take(self) -> list[ComputeOp]:
        latest = self.read()
        if self.flushes is not None:
            self.flushes.append(latest)
        merged = merge_ops(self._pending)
        self._pending = []
        return merged


def merge_ops(ops: Iterable[ComputeOp]) -> list[ComputeOp]:
    """Return one operation for all of each kind, in the meter's order, in which those without FLOPs come last."""
    kinds: dict[Hashable, list[ComputeOp]] = {}
    for op in sorted(ops, key=lambda op: "" if op.flops else op.what):
        kinds.setdefault((op.purpose, op.what, op.work, op.format, op.method), []).append(op)
    return [
        replace(
            parts[0],
            flops=sum(op.flops for op in parts),
            memory_bytes=sum(op.memory_bytes for op in parts),
            kernels=sum(op.kernels for op in parts),
            operators=add_operators(op.operators for op in parts),
        )
        for parts in kinds.values()
    ]


class _Blank(NamedTuple):
    """What is needed to make a placeholder like another."""

    meta: Tensor
    value: float | None
    place: Place | None
    requires_grad: bool

    @classmethod
    def describe(cls, x: Tensor) -> _Blank:
        return cls(to_meta(x), get_value(x), get_mark(x.untyped_storage()), x.requires_grad)

    def allocate(self) -> Tensor:
        x = allocate_like(self.meta)
        set_value(x, self.value)
        if self.place is not None:
            set_mark(x.untyped_storage(), self.place)
        return x


class ResultTemplate:
    """A module's result without its tensors, each of which is one of the call's own or a new placeholder.

    Attributes:
        blanks: The new placeholders.

    Raises:
        NotRepeatableError: If the result has new tensors with data, or cannot be copied.
    """

    def __init__(self, result: Any, described: Signature, inputs: Sequence[Tensor]) -> None:
        indices = {id(x): index for index, x in enumerate(inputs)}
        blanks = {id(x): _Blank.describe(x) for x in described.tensors}
        self.blanks = [blank for key, blank in blanks.items() if key not in indices]
        if any(blank.value is None for blank in self.blanks):
            raise NotRepeatableError
        self._passed = [(blank.meta, indices[key]) for key, blank in blanks.items() if key in indices]
        self._shared = {id(value): value for value in described.opaque}
        try:
            self._template = copy.deepcopy(result, self._shared | {key: blank.meta for key, blank in blanks.items()})
        except Exception as error:  # the script's classes may raise anything
            raise NotRepeatableError from error

    def fill(self, outputs: Sequence[Tensor], inputs: Sequence[Tensor]) -> Any:
        """Return the result with ``outputs`` for the blanks."""
        tensors = {id(blank.meta): x for blank, x in zip(self.blanks, outputs, strict=True)}
        tensors |= {id(meta): inputs[index] for meta, index in self._passed}
        return copy.deepcopy(self._template, self._shared | tensors)


class Segment(NamedTuple):
    """A part of a backward pass, and the indices of the call's tensors whose gradients are complete after it."""

    ops: list[ComputeOp]
    ready: list[int]


@dataclass
class Tape:
    """The computation of a call.

    Attributes:
        forward: The parts of the forward pass, between which the host waits for the device.
        backward: The parts of the backward pass, in order.
        result_items: The signature of the result.
        step: The step in which it was recorded.
        is_confirmed: Whether a later step has given the same tape.
        replays: The number of its replays.
    """

    forward: list[list[ComputeOp]]
    backward: list[Segment]
    result_items: list[Hashable]
    result: ResultTemplate = field(compare=False)
    step: int = field(compare=False)
    is_confirmed: bool = field(default=False, compare=False)
    replays: int = field(default=0, compare=False)

    def replay(self, inputs: Sequence[Tensor], buffer: ComputeBuffer) -> Any:
        """Record the forward pass, and return a result whose backward pass records the rest.

        Gradients arrive after the same computation as before, so DDP's buckets and FSDP's hooks are timed alike.
        """
        self.replays += 1
        recorder = buffer.context.recorder
        buffer.read()
        for number, ops in enumerate(self.forward):
            if number:
                recorder.block_host(recorder.mark())
            buffer.add(ops)
        apply: Any = _ReplayedSegment.apply
        outputs: Sequence[Tensor] = ()
        with buffer.context.meter.pause():
            for segment in reversed(self.backward):
                blanks = self.result.blanks if segment is self.backward[0] else None
                ready = [inputs[index] for index in segment.ready]
                outputs = apply((buffer, segment, blanks), *ready, *outputs)
            return self.result.fill(outputs, inputs)


class _ReplayedSegment(torch.autograd.Function):
    """A node in a chain. The last returns the call's new tensors, and any other a scalar that links it to the next."""

    @staticmethod
    def forward(ctx: Any, options: Any, *inputs: Tensor) -> tuple[Tensor, ...]:
        ctx.buffer, ctx.segment, blanks = options
        ctx.inputs = inputs
        ctx.set_materialize_grads(False)
        if blanks is None:
            return (inputs[0].new_empty(()),)
        outputs = tuple(blank.allocate() for blank in blanks)
        ctx.mark_non_differentiable(*(x for x, blank in zip(outputs, blanks, strict=True) if not blank.requires_grad))
        return outputs

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> tuple[Tensor | None, ...]:
        ctx.buffer.read()
        ctx.buffer.add(ctx.segment.ops)
        inputs = vars(ctx).pop("inputs")
        count = len(ctx.segment.ready)
        with ctx.buffer.context.meter.pause():
            return None, *(_make_gradient(x, ctx.buffer) for x in inputs[:count]), *[None] * (len(inputs) - count)


def _make_gradient(x: Tensor, buffer: ComputeBuffer) -> Tensor | None:
    """Return a placeholder. If it would only be added to another, record that sum and return None."""
    has_hooks = x._backward_hooks or x._post_accumulate_grad_hooks
    if x.is_leaf and not has_hooks and x.grad is not None and get_value(x.grad) is not None:
        buffer.add([describe_pass_traffic("backward", 3 * x.nbytes)])
        return None
    return _Blank.describe(x)._replace(value=1.0).allocate()
