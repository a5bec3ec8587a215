"""Helpers to execute workers' operations: choose each sent tensor's codec, and describe local work for timing."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch

from simdist._src.base.errors import ProgramError
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, HandleOp, SleepOp, WaveOps
from simdist._src.engines.payload_encoding import COLLECTIVE_NAMES, DescriptorCache, RequestCodec
from simdist._src.worker.codecs import Codec, Packed, codec_named
from simdist._src.worker.program.requests import (
    AllGather,
    AllToAll,
    Broadcast,
    Collective,
    Compute,
    HandleEvent,
    Reduce,
    ReduceScatter,
    Request,
    Sleep,
)
from simdist._src.worker.program.transfer_labels import Label

COLLECTIVES = (Reduce, AllGather, ReduceScatter, AllToAll, Broadcast)

#: Transfer purposes whose tensors the forward and backward passes consume (parameters) or produce (gradients).
PASS_PURPOSES = ("param_gather", "grad_reduce")

#: Purposes of the transfers that carry the parameter changes of independent replicas.
OUTER_PURPOSES = ("outer_sync", "outer_push")

_PACKED = Packed()


@dataclass(frozen=True)
class WireCodecs:
    """The codec that a run uses for each kind of tensor sent, such as parameters, gradients or low-rank factors.

    Attributes:
        names: Maps each kind of tensor to the name of its codec, as in ``{"grads": "int8"}``.
        seed: Seed for codecs with stochastic rounding.
        computes: Compute dtype of forward and backward, or None for the run's dtype. If tensors are sent in this dtype,
            decoding parameters and encoding gradients cost nothing.
    """

    names: Mapping[str, str]
    seed: int = 0
    computes: torch.dtype | None = None

    @classmethod
    def from_names(cls, names: Mapping[str, str], seed: int = 0, computes: torch.dtype | None = None) -> WireCodecs:
        """Create a run's codecs from ``names`` like ``{"grads": "int8"}``. ``seed`` seeds their stochastic rounding."""
        return cls(dict(names), seed, computes)

    @cached_property
    def codecs(self) -> Mapping[str, Codec]:
        """The codec for each kind of tensor, such as ``grads``. Each process builds its own; only names are pickled."""
        return {kind: codec_named(name) for kind, name in self.names.items()}

    @cached_property
    def _descriptors(self) -> DescriptorCache:
        return {}

    def __getstate__(self) -> dict[str, Any]:
        return {"names": dict(self.names), "seed": self.seed, "computes": self.computes}

    def codec(self, label: Label) -> Codec | None:
        """Return the codec for the transfer that ``label`` describes, or None for a transfer of metrics only."""
        if label.free:
            return None
        return _PACKED if label.wire == "packed" else self.codecs[self.select_kind(label)]

    def select_kind(self, label: Label) -> str:
        """Return the kind of tensor that a transfer sends, such as ``params`` or ``grads``, which selects its codec."""
        outer = label.wire == "grads" and label.purpose in OUTER_PURPOSES and "outer" in self.names
        return "outer" if outer else label.wire

    @property
    def are_passes_elementwise(self) -> bool:
        """Whether the passes' parameters and gradients are encoded element by element, without random numbers."""
        codecs = (codec for kind, codec in self.codecs.items() if kind in ("params", "grads", "vectors"))
        return all(codec.pointwise and codec.random == "no" for codec in codecs)

    def coder(self, request: Collective, step: int) -> RequestCodec:
        """Return the object that encodes and decodes the tensors of one collective call in training step ``step``."""
        passes = self.computes if request.label.purpose in PASS_PURPOSES else None
        return RequestCodec(self.codec(request.label), request, self.seed, step, passes, self._descriptors)


def describe_diagnostic(request: Collective) -> CollectiveOp:
    """Return the record of a collective used only for metrics: it synchronizes workers but costs no bytes or time."""
    root = request.root if isinstance(request, Broadcast) else 0
    label = request.label
    return CollectiveOp(
        COLLECTIVE_NAMES[type(request)], request.axis.name, label.purpose, label.tensor, "none", 0, root
    )


def describe_local(request: Request) -> ComputeOp | SleepOp:
    """Describe an operation that sends no data, such as a computation or a sleep, for the timing simulation.

    Starting or waiting for an async collective gives a ``HandleOp``, which is a subclass of ``SleepOp``.
    """
    if isinstance(request, Compute):
        label = request.label
        return ComputeOp(
            request.flops,
            request.memory_bytes,
            label.purpose,
            label.tensor,
            request.what,
            request.work,
            request.format,
            request.kernels,
            label.method,
            request.numbers,
            request.operators,
            label.scope,
        )
    if isinstance(request, Sleep):
        return SleepOp(request.seconds)
    if isinstance(request, HandleEvent):
        return HandleOp(action=request.action, tag=request.tag)
    raise ProgramError(
        f"a lockstep program requested {type(request).__name__}; expected collectives, compute and sleep only: "
        "point-to-point messages need a schedule with uniform = False"
    )


def format_request(request: Request) -> str:
    """Describe a worker's collective or other operation in a few words, for error messages."""
    if isinstance(request, COLLECTIVES):
        shape = tuple(getattr(request.tensor, "shape", ()))
        name = request.label.tensor or "unnamed"
        return (
            f"{COLLECTIVE_NAMES[type(request)]} of {name!r} {shape} on axis {request.axis.name!r} "
            f"({request.label.purpose})"
        )
    return type(request).__name__.lower()


__all__ = ["COLLECTIVES", "WaveOps", "WireCodecs", "describe_diagnostic", "describe_local", "format_request"]
