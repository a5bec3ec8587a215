"""Encoding and decoding of a collective's tensors with a codec, such as int8 quantization.

One tensor may hold many workers' data, as ``[replicas, shards, ...]``. Arguments named ``lead`` count these leading
dimensions. Stochastic rounding is seeded by the run's seed, the step, the tensor's name and purpose, and the group
rank. So the noise is the same however workers are executed, in a step's repeated gathers, and in all groups of an axis.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import pad

from simdist._src.clock.communication.descriptors import CollectiveOp
from simdist._src.engines.codec_costs import PayloadSize, coding_op, phase_costs
from simdist._src.engines.collective_ops import chunk_length
from simdist._src.worker.codecs import Codec, Noise, Payload, VariableLengthCodec, payload_bytes, silent
from simdist._src.worker.codecs.noise_source import NoiseSource
from simdist._src.worker.program.mesh_shape import SECONDARY_SHARDS
from simdist._src.worker.program.random import UniformStream
from simdist._src.worker.program.requests import (
    AllGather,
    AllToAll,
    Broadcast,
    Collective,
    Reduce,
    ReduceScatter,
    takes_one_hop,
)
from simdist._src.worker.program.transfer_labels import Owners

COLLECTIVE_NAMES: dict[type, str] = {
    Reduce: "all_reduce",
    AllGather: "all_gather",
    ReduceScatter: "reduce_scatter",
    AllToAll: "all_to_all",
    Broadcast: "broadcast",
}

#: Timing records of earlier requests, keyed by everything that determines them except the run's fixed codecs.
DescriptorCache = dict[Hashable, tuple[CollectiveOp, ...]]
#: The cache is cleared at this many entries, because data-dependent payload sizes would let it grow without bound.
_MAX_CACHED_DESCRIPTORS = 4096


@dataclass(frozen=True)
class GroupRanks:
    """Describes which ranks of a process group a tensor holds data for, when workers' tensors are stacked into one.

    The first ``lead`` dimensions of the tensor index workers. Index i along dimension ``dim`` belongs to group rank
    ``places[i]``. For a single rank, ``dim`` is None. The other leading dimensions index process groups. If a codec
    rounds stochastically, all groups use the same random numbers.
    """

    places: Sequence[int]
    lead: int = 0
    dim: int | None = None


@dataclass(frozen=True)
class RequestCodec:
    """The encoder and decoder for the tensors of one collective (``request``). With ``codec`` None, it does nothing.

    ``passes`` is the dtype of the forward and backward passes, used to estimate conversion costs. Only collectives that
    carry parameters or gradients set it. ``cache`` keeps collectives' bytes and costs, since most recur in every step.
    """

    codec: Codec | None
    request: Collective
    seed: int = 0
    step: int = 0
    passes: torch.dtype | None = None
    cache: DescriptorCache = field(default_factory=dict, compare=False, repr=False)

    @property
    def senders(self) -> int:
        """The number of ranks, from the first on, whose inputs count."""
        return self.request.label.count_senders(self.request.axis.size)

    @property
    def receivers(self) -> int:
        """The number of ranks, from the first on, that get an output."""
        size = self.request.axis.size
        return self.request.label.count_receivers(size) if isinstance(self.request, ReduceScatter | AllToAll) else size

    # -- reductions -------------------------------------------------------------------------------------------------

    def contribution(self, x: Tensor, members: GroupRanks) -> tuple[Tensor, PayloadSize]:
        """Encode and decode a reduction's input ``x``, to reproduce the compression error of sending it.

        ``members`` are the senders. Returns the decoded tensor in the accumulation dtype, and one rank's input size.
        """
        if self.codec is None:
            return x, _sent(x, (x,), members)
        dtype = self.codec.sum_dtype(x.dtype)
        x = self._expand_ranks(x, members)
        if self.codec.pointwise:
            payload = self.codec.to_wire(x, silent)
            value = self.codec.from_wire(payload, x.shape[-1] if x.ndim else 1, dtype, silent)
            return value, _sent(x, payload, members)
        rows = self.slices(x, members.lead) if self._sliced else x.unsqueeze(members.lead)
        rows = rows.flatten(members.lead + 1) if rows.ndim > members.lead + 1 else rows.unsqueeze(-1)
        payload = self.codec.to_wire(rows, self._noise(members))
        value = self.codec.from_wire(payload, rows.shape[-1], dtype, self._noise(members))
        return self._reassemble(value, x.shape, members.lead), _sent(x, payload, members)

    def finalize_sum(self, x: Tensor, lead: int) -> Tensor:
        """Return an all-reduce's sum ``x`` as the ranks receive it, with the error of compressing it for the way back.

        If ranks instead gather all inputs and sum them locally, ``x`` is returned unchanged. The first ``lead``
        dimensions of ``x`` index emulated workers whose tensors are stacked.
        """
        if self.codec is None or self.codec.reduction == "gather":
            return x
        if self.codec.pointwise:
            return self.codec.returned(x)
        if self.codec.reduction == "sum":
            shared = GroupRanks([0], lead)
            flat = x.flatten(lead) if x.ndim > lead else x.unsqueeze(-1)
            return self.codec.returned(flat, lambda: self._noise(shared)).reshape(x.shape)
        if self.takes_one_hop:
            return x
        rows = self.slices(x, lead)
        owners = GroupRanks(range(rows.shape[lead]), lead + 1, lead)
        return self._reassemble(self.codec.round_trip(rows, lambda: self._noise(owners, "/sum")), x.shape, lead)

    @property
    def takes_one_hop(self) -> bool:
        """Whether this all-reduce is run as two ranks swapping their whole encoded tensors and summing locally."""
        return isinstance(self.request, Reduce) and takes_one_hop(self.request.axis, self.request.label)

    @property
    def is_elementwise_deterministic(self) -> bool:
        """Whether encoding, if any, treats each element independently and uses no random numbers."""
        return self.codec is None or (self.codec.pointwise and self.codec.random == "no")

    @property
    def sums_in_low_precision(self) -> bool:
        """Whether sums are accumulated in the low-precision dtype that is sent, such as bfloat16."""
        return self.codec is not None and self.codec.sum_dtype(torch.float64) != torch.float64

    @property
    def _sliced(self) -> bool:
        assert self.codec is not None
        return isinstance(self.request, ReduceScatter) or (
            self.codec.reduction == "two_shot" and not self.takes_one_hop
        )

    def _reassemble(self, rows: Tensor, shape: Sequence[int], lead: int) -> Tensor:
        """Join the per-destination chunks of a reduction's input into the input's original ``shape``, without padding.

        ``rows`` is ``[*batch, chunks, length]``. The ``lead`` batch dimensions index workers and also start ``shape``.
        """
        message_shape = torch.Size(shape[lead:])
        if isinstance(self.request, ReduceScatter):
            dim = self.request.dim
            slice_shape = list(message_shape)
            slice_shape[dim] //= self.receivers
            slices = rows.reshape(*rows.shape[: lead + 1], *slice_shape)
            return slices.movedim(lead, dim - 1).flatten(dim - 1, dim)
        flat = rows.flatten(lead).narrow(lead, 0, message_shape.numel())
        return flat.reshape((*flat.shape[:lead], *message_shape))

    # -- collectives without a reduction ------------------------------------------------------------------------------

    def slices(self, x: Tensor, lead: int) -> Tensor:
        """Split the input ``x`` into one chunk per destination rank, and return ``[*workers, ranks, *chunk]``.

        The first ``lead`` dimensions of ``x`` index workers. An all-reduce's input is flattened and zero-padded first.
        """
        size = self.receivers
        if isinstance(self.request, Reduce):
            flat = x.flatten(lead) if x.ndim > lead else x.unsqueeze(-1)
            padded: Tensor = pad(flat, (0, -flat.shape[-1] % size)).unflatten(-1, (size, -1))
            return padded
        assert isinstance(self.request, (ReduceScatter, AllToAll))
        dim = self.request.dim if isinstance(self.request, ReduceScatter) else self.request.split_dim
        slices: Tensor = x.unflatten(dim, (size, chunk_length(x, dim, size))).movedim(dim - 1, lead)
        return slices

    def encode(self, x: Tensor, members: GroupRanks, slices: int = 0) -> Payload:
        """Encode the collective's input ``x`` and return the tensors to send.

        The first ``members.lead`` dimensions of ``x`` index workers. An all-to-all passes ``slices=1``. The next
        dimension then indexes destination ranks, and each destination's chunk is encoded separately.
        """
        if self.codec is None:
            return (x,)
        return encode_messages(self.codec, self._expand_ranks(x, members), members.lead + slices, self._noise(members))

    def decode(
        self,
        payload: Payload,
        shape: Sequence[int],
        dtype: torch.dtype,
        members: GroupRanks,
        slice_of: int | None = None,
    ) -> Tensor:
        """Decode ``payload`` to a tensor of ``shape`` and ``dtype`` per sender. ``members`` are the sending ranks.

        If the payload is one destination's chunk of an all-to-all, ``slice_of`` is that destination rank.
        """
        if self.codec is None:
            return payload[0]
        noise = self._noise(members)
        slices = self.receivers
        if slice_of is not None:
            full_noise = noise

            def noise(shape: Sequence[int]) -> Tensor:
                return full_noise((slices, *shape))[slice_of]

        return decode_messages(self.codec, payload, shape, dtype, noise)

    # -- noise and descriptors ----------------------------------------------------------------------------------------

    def _expand_ranks(self, x: Tensor, members: GroupRanks) -> Tensor:
        """Expand an input ``x`` that all ranks share to one entry per rank, if the codec must treat ranks separately.

        That is the case for stochastic rounding with per-rank seeds, and for sums that accumulate in low precision.
        """
        assert self.codec is not None
        can_share = self.codec.random != "own" and self.codec.sum_dtype(x.dtype) == x.dtype
        if members.dim is None or can_share:
            return x
        return x.expand(*(len(members.places) if i == members.dim else n for i, n in enumerate(x.shape)))

    def _noise(self, members: GroupRanks, what: str = "") -> Noise:
        """Return the RNG for stochastic rounding on the ranks ``members``; each ``what`` gives a separate stream."""
        assert self.codec is not None
        if self.codec.random == "no":
            return silent
        per_rank = self.codec.random == "own"
        label = self.request.label
        lead = members.lead
        purpose = f"wire/{label.purpose}/{label.tensor}/{label.wire}/{self.request.axis.name}{what}"
        streams = [UniformStream(self.seed, purpose, rank, self.step) for rank in (members.places if per_rank else [0])]
        dim = members.dim if per_rank else None
        idle = self.request.axis.size - self.receivers
        #: The shape of the last draw's samples for the ranks that receive nothing, which the next draw passes over.
        skipped: dict[torch.device, tuple[int, ...]] = {}

        def draw(shape: Sequence[int], device: torch.device) -> Tensor:
            for noise in streams if device in skipped else ():
                noise.draw(skipped[device], device)
            if idle:
                skipped[device] = (idle, *shape[lead + 1 :])
            drawn = torch.stack([stream.draw(shape[lead:], device) for stream in streams])
            if dim is None:
                return drawn[0]
            return drawn.reshape(*(len(streams) if i == dim else 1 for i in range(lead)), *shape[lead:])

        return NoiseSource(draw)

    @property
    def phases(self) -> tuple[str, ...]:
        """The names of the collectives actually run, e.g. ``("all_to_all", "all_gather")`` for an int8 all-reduce."""
        if self.codec is None:
            return ()
        if self.takes_one_hop:
            return ("all_gather",)
        reduction = self.codec.reduction
        if reduction != "sum" and isinstance(self.request, ReduceScatter):
            return ("all_to_all",)
        if reduction != "sum" and isinstance(self.request, Reduce):
            return ("all_to_all", "all_gather") if reduction == "two_shot" else ("all_gather",)
        return (COLLECTIVE_NAMES[type(self.request)],)

    def ops(self, sent: PayloadSize) -> tuple[CollectiveOp, ...]:
        """Return the bytes and encoding costs of each phase of this collective; ``sent`` is one rank's input size.

        An int8 all-reduce has two phases: an all-to-all and an all-gather. The result is empty if there is no codec.
        """
        if self.codec is None:
            return ()
        request = self.request
        root = request.root if isinstance(request, Broadcast) else 0
        gradients = request.gradients if isinstance(request, Reduce) else ()
        kind: Any = type(request)
        key = kind, request.axis.name, request.axis.size, request.label, root, gradients, sent
        if (ops := self.cache.get(key)) is None:
            if len(self.cache) >= _MAX_CACHED_DESCRIPTORS:
                self.cache.clear()
            ops = self.cache[key] = self._describe(sent, root)
        if isinstance(request, AllGather) and request.is_secondary:
            return tuple(replace(op, axis=SECONDARY_SHARDS, encode=None) for op in ops)
        return ops

    def _describe(self, sent: PayloadSize, root: int) -> tuple[CollectiveOp, ...]:
        assert self.codec is not None
        assert not isinstance(self.codec, VariableLengthCodec), "the program needs support_variable_length()"
        request = self.request
        label = self.request.label
        phases = self.phases
        # Describe the collective in which every rank has a chunk, and then restrict that to the owners.
        members = request.axis.size
        sent = PayloadSize(
            sent.payload * members // self.receivers, sent.numbers * members // self.receivers, sent.dtype
        )
        size = sent.payload * (request.axis.size if phases == ("all_gather",) else 1)
        codec_label = label.encoding or self.codec.label
        # Overlap scheduling can split a reduction into buckets of gradients only if it is a single collective.
        gradients = request.gradients if isinstance(request, Reduce) and len(phases) == 1 else ()
        ops = (
            CollectiveOp(
                phase,
                request.axis.name,
                label.purpose,
                label.tensor,
                codec_label,
                size,
                root,
                coding_op(encode, "encode", label.tensor, codec_label),
                coding_op(decode, "decode", label.tensor, codec_label),
                gradients,
                sent.dtype.itemsize if gradients else 0,
                scope=label.scope,
                padding=label.padding,
            )
            for phase, (encode, decode) in zip(phases, phase_costs(self.codec, request, sent, self.passes), strict=True)
        )
        return tuple(_restrict_to_owners(op, label.owners, request.axis.size) for op in ops)


def _restrict_to_owners(op: CollectiveOp, owners: Owners | None, members: int) -> CollectiveOp:
    """Return the collective ``op`` without the chunks of the ranks that are not ``owners``, with an owner's costs."""
    if owners is None or (name := owners.find_op(op.op)) is None:
        return op
    # An owner decodes only the owners' chunks if they send, and encodes only those if they receive.
    side = "decode" if owners.send else "encode"
    if (cost := getattr(op, side)) is not None:
        sizes = {key: getattr(cost, key) * owners.ranks // members for key in ("flops", "memory_bytes", "numbers")}
        op = replace(op, **{side: replace(cost, **sizes)})
    return replace(op, op=name, payload_bytes=op.payload_bytes // members * owners.ranks, root=owners.ranks - 1)


def encode_messages(codec: Codec, x: Tensor, lead: int, noise: Noise) -> Payload:
    """Encode ``x`` with ``codec`` and return the tensors to send. ``noise`` supplies stochastic rounding.

    The first ``lead`` dimensions are batch dimensions: each of their entries is encoded as a separate message.
    """
    if codec.pointwise:
        return codec.to_wire(x, noise)
    return codec.to_wire(x.flatten(lead) if x.ndim > lead else x.unsqueeze(-1), noise)


def decode_messages(codec: Codec, payload: Payload, shape: Sequence[int], dtype: torch.dtype, noise: Noise) -> Tensor:
    """Decode the received tensors ``payload`` with ``codec``, and return a ``dtype`` tensor ``[..., *shape]``.

    The leading dimensions index separately encoded messages. ``noise`` replays the sender's random numbers.
    """
    message_shape = torch.Size(shape)
    value = codec.from_wire(payload, message_shape.numel(), dtype, noise)
    return value if codec.pointwise else value.reshape((*value.shape[:-1], *message_shape))


def _sent(x: Tensor, payload: Payload, members: GroupRanks) -> PayloadSize:
    return PayloadSize.of(x, members.lead, payload_bytes(payload, payload[0].shape[: members.lead].numel()))
