"""Labels that identify a transfer in the log of all communication and select how its tensor is encoded."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import Literal, NamedTuple, TypeAlias

from simdist._src.base.compute_types import CodingCost, Scope

#: Payload kinds. ``packed`` payloads were already encoded by the program and are sent unchanged.
Wire: TypeAlias = Literal[
    "params", "grads", "factors", "statistics", "vectors", "outer_vectors", "activations", "activation_grads", "packed"
]


#: Purpose of diagnostic transfers (losses, norms), which are exact and cost no bytes or simulated time.
DIAGNOSTIC = "diagnostic"
#: Purposes of the operations that tensor and expert parallelism add to a forward and a backward pass.
TENSOR_FORWARD = "tensor_forward"
TENSOR_BACKWARD = "tensor_backward"
EXPERT_FORWARD = "expert_forward"
EXPERT_BACKWARD = "expert_backward"
#: Maps each of these purposes to the pass that its operations block.
BLOCKED_PASSES = {
    TENSOR_FORWARD: "forward",
    TENSOR_BACKWARD: "backward",
    EXPERT_FORWARD: "forward",
    EXPERT_BACKWARD: "backward",
}


class ExchangeOptions(NamedTuple):
    """Options for how data-parallel replicas exchange gradients or optimizer updates.

    Attributes:
        one_hop: Whether two replicas average by swapping whole tensors instead of running an all-reduce.
        sends_padding: Whether padding is sent too. An optimizer divides same-shaped weight matrices evenly among ranks,
            so it pads 6 matrices on 4 ranks with 2 all-zero matrices.
    """

    one_hop: bool = False
    sends_padding: bool = False


DEFAULT_OPTIONS = ExchangeOptions()
#: Collectives in which only some ranks, the owners, have a chunk: the even form of each, and whether the owners send.
OWNER_OPS = {
    "all_to_owners": ("all_to_all", False),
    "owners_to_all": ("all_to_all", True),
    "reduce_to_owners": ("reduce_scatter", False),
    "gather_from_owners": ("all_gather", True),
}


class Owners(NamedTuple):
    """The first ``ranks`` ranks of a collective, which alone have chunks to ``send``, or else to receive.

    If the owners receive, every input has ``ranks`` chunks, and the other ranks get read-only zeros. If they send,
    every output has ``ranks`` chunks, and the other ranks' inputs give only the shape. Stacked workers omit the others.
    """

    ranks: int
    send: bool

    def find_op(self, even: str) -> str | None:
        """Return the name of this form of the collective ``even``, or None if it has no such form."""
        return next((name for name, op in OWNER_OPS.items() if op == (even, self.send)), None)


@dataclass(frozen=True)
class Label:
    """Metadata that identifies a transfer in the ledger (the log of all communication) and selects its encoding.

    Attributes:
        purpose: Why the tensor is sent, such as ``grad_reduce``.
        tensor: The name under which the tensor is logged.
        wire: The kind of tensor, such as ``grads`` or ``factors`` (an optimizer's low-rank matrices). The setting
            ``wire.<kind>`` selects the encoding. Use ``packed`` for payloads that the caller has already encoded.
        encoding: For ``packed`` payloads, the name of the encoding to log.
        encode: For ``packed`` payloads, the compute cost of encoding before the transfer.
        decode: For ``packed`` payloads, the compute cost of decoding after the transfer.
        method: Name of the run's optimizer, if it issued the operation; used to look up measured compute times.
        options: How data-parallel replicas exchange the tensor; see :class:`ExchangeOptions`.
        scope: The parameters whose gradients the operation waits for. With None, it waits for all earlier operations.
        owners: The ranks that have a chunk of the tensor, if not all do.
        padding: The share of the payload that is all-zero matrices, which ``mesh.send_padding`` asks for.
    """

    purpose: str = "optimizer"
    tensor: str = ""
    wire: Wire = "factors"
    encoding: str = ""
    encode: CodingCost | None = None
    decode: CodingCost | None = None
    method: str = ""
    options: ExchangeOptions = DEFAULT_OPTIONS
    scope: Scope | None = None
    owners: Owners | None = None
    padding: float = 0.0

    @property
    def free(self) -> bool:
        return self.purpose == DIAGNOSTIC

    def count_senders(self, size: int) -> int:
        """Return how many of the ``size`` ranks of an all-gather or all-to-all send a chunk."""
        return self.owners.ranks if self.owners and self.owners.send else size

    def count_receivers(self, size: int) -> int:
        """Return how many of the ``size`` ranks of a reduce-scatter or all-to-all receive a chunk."""
        return self.owners.ranks if self.owners and not self.owners.send else size


#: Returns a :class:`Label` (a transfer's logging and encoding metadata) with the given fields, cached for speed.
cached_label = lru_cache(maxsize=4096)(Label)
