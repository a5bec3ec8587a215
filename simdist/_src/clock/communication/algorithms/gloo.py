"""``network.collectives=gloo``, which models the algorithms of PyTorch's ProcessGroupGloo for all payload sizes.

Based on gloo commit cc44198 (gloo/allreduce.cc, allgather.cc, broadcast.cc, alltoall.cc, reduce.cc) and PyTorch's
torch/csrc/distributed/c10d/ProcessGroupGloo.cpp.

Every message uses a rendezvous (``Pair::send`` and ``Pair::recv`` in gloo/transport/tcp/pair.cc): data is sent only
after the receiver's ready notification (NOTIFY_RECV_READY) arrives. This has two effects, both observed on real links
(analysis/fidelity):

- A message costs a round trip unless the receive was posted early.
- A notification can queue behind data, because two ranks share one connection with one queue per direction. A rank that
  starts after the others' notifications have arrived sends its data at once, which delays its own notifications.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import ClassVar

import numpy as np

from simdist._src.base.settings.units import Seconds
from simdist._src.clock.communication.algorithms.base import Collectives, GroupShape, Plan, check_op, collectives
from simdist._src.clock.communication.algorithms.direct import Direct
from simdist._src.clock.communication.algorithms.owners import OwnerCalls, OwnerExchange, OwnerPlan
from simdist._src.clock.communication.algorithms.patterns import (
    merge_concurrent_phases,
    order_from_root,
    ring_all_gather,
    ring_reduce_scatter,
    tree_depth,
)
from simdist._src.clock.communication.algorithms.ring import Ring
from simdist._src.clock.communication.algorithms.transfers import IntArray, Moves, Phase, chunk_offsets, chunk_sizes
from simdist._src.worker.program.transfer_labels import OWNER_OPS

#: gloo rounds chunks to whole elements. The dtype is unknown here, so float32 is assumed.
_ELEMENT_BYTES = 4
#: gloo/allreduce.h, kMaxSegmentSize
_MAX_SEGMENT_BYTES = 1024 * 1024
#: ProcessGroupGloo::Options::threads: the calls that a process group runs at a time.
_THREADS = 2


class GlooRing(Plan):
    """The gloo ring algorithm, which sends from rank i to i - 1 in fixed-size segments and skips empty ones.

    A reduce-scatter runs a full all-reduce and keeps one chunk, because ProcessGroupGloo's ``reduce_scatter_tensor``
    clones the input and calls ``allreduce``. For payload S and n ranks it sends 2 (n - 1)/n S, twice the minimum.

    ============== ================================= ==============
    operation      bytes sent by rank i              rounds
    ============== ================================= ==============
    all_reduce     2 S - g_(i) - g_(i-1)             2 + 2 (n - 1)
    reduce_scatter same as all_reduce                2 + 2 (n - 1)
    all_gather     as in ``ring``                    1 + n - 1
    others         as in ``ring``                    as in ``ring``
    ============== ================================= ==============

    g_j is the size of gloo's chunk j: two or more equal segments, rounded up to whole elements and truncated at the end
    of the payload.

    Two segments of a chunk are in flight at a time, and the receiver signals that it is ready for segment k + 2 once
    segment k has arrived. Every two segments thus cost a round trip, so with short segments and high latency a pass
    around the ring takes 2 (n - 1) one-way latencies. Each pass starts with a round of empty messages, the first ready
    notifications.
    """

    name: ClassVar[str] = "gloo_ring"

    def in_flight(self, op: str) -> int:
        return 2 if op in ("all_reduce", "reduce_scatter", "all_gather") else 1

    def asks(self, op: str) -> bool:
        return op in ("all_reduce", "reduce_scatter", "all_gather")

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        check_op(op)
        if op == "all_gather":
            return (_notify_ready(members, -1), *Ring().phases(op, payload_bytes, members, root))
        if op not in ("all_reduce", "reduce_scatter"):
            return Ring().phases(op, payload_bytes, members, root)
        cut = compute_gloo_offsets(payload_bytes, members)
        ranks, low, high = np.arange(members), cut[:-1], cut[1:]
        return (
            _notify_ready(members, 1),
            _drop_empty_messages(ring_reduce_scatter(ranks, low, high, -1)),
            _notify_ready(members, 1),
            _drop_empty_messages(ring_all_gather(ranks, low, high, -1)),
        )

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        check_op(op)
        if op not in ("all_reduce", "reduce_scatter"):
            return Ring().sent(op, payload_bytes, members, root)
        if members == 1:
            return (0,)
        size = np.diff(compute_gloo_offsets(payload_bytes, members))
        return tuple((2 * payload_bytes - size - np.roll(size, 1)).tolist())


class GlooPair(GlooRing):
    """The gloo all-gather between two ranks when one starts late; other operations use :class:`GlooRing`.

    Each rank sends its chunk in two halves, each only after the receiver has notified it that it is ready. Rank 0
    starts after rank 1's notifications have arrived, so its own notification for each half queues behind its data. This
    delays rank 1 by half a chunk, and the exchange takes three half-chunk transfer times instead of two. The result is
    the same whichever rank is late.
    """

    name: ClassVar[str] = "gloo_pair"

    def in_flight(self, op: str) -> int:
        return 1 if op == "all_gather" else super().in_flight(op)

    def asks(self, op: str) -> bool:
        return op != "all_gather" and super().asks(op)

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        check_op(op)
        if op != "all_gather" or members != 2:
            return super().phases(op, payload_bytes, members, root)
        _, start, end = chunk_offsets(payload_bytes, 2)
        middle = start + (end - start) // 2
        # Rank 0's chunk overlaps rank 1's first half; rank 1's second half follows.
        return (
            Phase(1, lambda _: Moves(*map(np.array, ([0, 1], [1, 0], [0, start], [start, middle])))),
            Phase(1, lambda _: Moves(*map(np.array, ([1], [0], [middle], [end])))),
        )


class GlooDirect(Direct):
    """The gloo all-to-all, in which each of n ranks posts all its sends and receives at once.

    Rank i posts a send to i + k and a receive from i - k for k = 1, 2, ... Data is sent only after the receiver has
    notified the sender that it is ready. If the ranks start together, all data moves in one round. If rank i starts
    late, the others' ready notifications have already arrived and it sends to all of them at once. Its own
    notifications to ranks i + 1 to i + n // 2 queue behind that data, which all finishes together on the shared link,
    so those ranks can send to it only afterward. On uniform links with T seconds per message, this takes (n - 1 + n //
    2) T instead of (n - 1) T. Other operations use ``direct``.

    Attributes:
        late: whether rank 0 starts after the other ranks' ready notifications have arrived.
    """

    name: ClassVar[str] = "gloo_direct"

    late: bool = True

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        phases = super().phases(op, payload_bytes, members, root)
        if op != "all_to_all":
            return phases
        return _delay_behind_data(phases[0], members) if self.late else _prepend_ready(phases[0])


class GlooTree(GlooRing):
    """The gloo broadcast: a binomial tree, nearest rank first, in which each rank starts all its sends at once.

    The root sends the full payload S to the ranks at distances 1, 2, 4, ... On uniform links, fair sharing makes these
    copies arrive together, so a broadcast to 2^k ranks takes k + (k - 1) + ... + 1 transfer times instead of k.

    Among n ranks, the one at distance d from the root sends S to each d + 2^j < n with 2^j > d, and each tree level is
    one round. Only the root waits for its receivers' "ready to receive" notifications; those for later levels have
    already arrived. Other operations use :class:`GlooRing`.
    """

    name: ClassVar[str] = "gloo_tree"

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        check_op(op)
        if op != "broadcast":
            return super().phases(op, payload_bytes, members, root)

        ranks = order_from_root(members, root)
        edges = np.array([(d, child) for d in range(members) for child in _children(d, members)])
        level = np.array([d.bit_count() for d in edges[:, 0].tolist()])

        def moves(step: int) -> Moves:
            source, target = edges[level == step].T
            zeros = np.zeros_like(source)
            return Moves(ranks[source], ranks[target], zeros, zeros + payload_bytes)

        return _prepend_ready(Phase(int(level.max()) + 1, moves))

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        check_op(op)
        if op != "broadcast":
            return super().sent(op, payload_bytes, members, root)
        return tuple(len(_children((i - root) % members, members)) * payload_bytes for i in range(members))


class GlooRooted(OwnerPlan):
    """One ``reduce`` or ``broadcast`` for each owner, of which a process group runs two at a time.

    A broadcast is a :class:`GlooTree`. A reduce is a ring reduce-scatter, after which all ranks send their parts to the
    root, so n ranks send at least (n - 1) (1 + 1/n) S bytes.
    """

    name: ClassVar[str] = "gloo_rooted"

    def in_flight(self, op: str) -> int:
        return 2 if self.asks(op) else 1

    def asks(self, op: str) -> bool:
        return op == "reduce_to_owners"

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        _, owners_send = OWNER_OPS[op]
        call = partial(GlooTree().phases, "broadcast") if owners_send else _list_reduce_phases
        calls = [call(size, members, owner) for owner, size in enumerate(chunk_sizes(payload_bytes, root + 1))]
        return tuple(
            merge_concurrent_phases(concurrent)
            for first in range(0, len(calls), _THREADS)
            for concurrent in zip(*calls[first : first + _THREADS], strict=True)
        )


class GlooUneven(OwnerPlan):
    """The all-to-all of :class:`GlooDirect` in which only the owners send or receive (gloo/alltoallv.cc)."""

    name: ClassVar[str] = GlooDirect.name

    late: bool

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        [phase] = OwnerExchange(even=Direct()).phases(op, payload_bytes, members, root)
        # Data delays a notification only between two owners, which send in both directions.
        return _delay_behind_data(phase, root + 1) if self.late and root else _prepend_ready(phase)


@collectives.register("gloo")
class Gloo(Collectives, OwnerCalls):
    """The torch.distributed CPU backend: ring algorithms, a tree broadcast and a direct all-to-all.

    ============== ==================================================================================
    all_reduce     ``gloo_ring`` (gloo/allreduce.cc: RING is the default algorithm)
    reduce_scatter ``gloo_ring``, as a full all-reduce
    all_gather     ``gloo_ring``, from i to i + 1 (gloo/allgather.cc); ``gloo_pair`` for two skewed ranks
    all_to_all     ``gloo_direct``: all sends and receives are posted at once (gloo/alltoall.cc)
    broadcast      ``gloo_tree`` (gloo/broadcast.cc)
    with owners    ``gloo_direct``, or ``gloo_rooted``: a reduce or a broadcast for each owner
    ============== ==================================================================================

    Real ranks never start at the same instant. If the latency is below the start skew ``apart``, the last rank finds
    the others ready, and its own "ready to receive" notifications queue behind its data. An all-to-all then takes up to
    twice as long, so it can be faster at a higher latency. In a two-rank all-gather, the late rank also ends at least
    one latency after the other, so in a training loop it stays late at any latency.

    Attributes:
        apart: start skew, the seconds between the first and the last rank entering a collective; 0 for no skew.
        barrier: whether the ranks meet before each collective, as in a benchmark, so that none stays late.
    """

    name: ClassVar[str] = "gloo"

    apart: Seconds = 0.003
    barrier: bool = False

    @property
    def meets(self) -> float:
        return self.apart

    def choose(
        self, op: str, payload_bytes: int, group: GroupShape, root: int, seconds: Callable[[Plan], float]
    ) -> Plan:
        check_op(op)
        if op == "all_to_all":
            return GlooDirect(late=group.members == 1 or seconds(_LatencyProbe()) < self.apart)
        if op == "all_gather" and group.members == 2 and self.apart:
            return GlooRing() if self.barrier and seconds(_LatencyProbe()) >= self.apart else GlooPair()
        return GlooTree() if op == "broadcast" else GlooRing()

    def choose_for_owners(self, op: str, group: GroupShape, seconds: Callable[[Plan], float]) -> Plan:
        even, _ = OWNER_OPS[op]
        return GlooUneven(late=seconds(_LatencyProbe()) < self.apart) if even == "all_to_all" else GlooRooted()


class _LatencyProbe(Plan):
    """A round of empty messages to the next rank, used to measure the latency of gloo's "ready to receive" signal."""

    name: ClassVar[str] = "word"

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        return (_notify_ready(members, 1),)

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        return (0,) * members


def compute_gloo_offsets(payload_bytes: int, members: int) -> IntArray:
    """Return the offsets that split a payload into one chunk per rank, as ``ring`` in gloo/allreduce.cc does.

    >>> compute_gloo_offsets(1000, 3).tolist()
    [0, 336, 672, 1000]
    """
    longest = _MAX_SEGMENT_BYTES // _ELEMENT_BYTES * _ELEMENT_BYTES
    per_member = max(-(-payload_bytes // longest), 2 * members)
    per_member = -(-per_member // members)
    segment = -(-payload_bytes // (per_member * members))
    segment = -(-segment // _ELEMENT_BYTES) * _ELEMENT_BYTES
    return np.minimum(np.arange(members + 1) * per_member * segment, payload_bytes)


def _list_reduce_phases(payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
    """Return the messages of gloo's ``reduce``, with the payload rounded up to equal parts for all ranks."""
    ranks = np.arange(members)
    part = -(-payload_bytes // members)
    # The ring stops two segments before a whole turn, even if a part has more than two.
    hop = max(part, (payload_bytes - 2 * _MAX_SEGMENT_BYTES) // (members - 1))
    ring = Moves(ranks, np.roll(ranks, 1), 0 * ranks, 0 * ranks + hop)
    gather = Moves(ranks, 0 * ranks + root, ranks * part, (ranks + 1) * part).where(ranks != root)
    return (
        _notify_ready(members, 1),
        Phase(members - 1, lambda _: ring, alike=True),
        *_prepend_ready(Phase(1, lambda _: gather)),
    )


def _notify_ready(members: int, hop: int) -> Phase:
    """Return a round of "ready to receive" notifications: an empty message from each rank i to rank i + ``hop``."""
    ranks, zeros = np.arange(members), np.zeros(members, dtype=np.int64)
    return Phase(1, lambda _: Moves(ranks, (ranks + hop) % members, zeros, zeros))


def _prepend_ready(phase: Phase) -> tuple[Phase, Phase]:
    """Prepend a round in which each receiver in the first round of ``phase`` tells its sender that it is ready."""

    def moves(_: int) -> Moves:
        first = phase.moves(0)
        zeros = np.zeros_like(first.source)
        return Moves(first.target, first.source, zeros, zeros)

    return Phase(1, moves), phase


def _delay_behind_data(phase: Phase, peers: int) -> tuple[Phase, Phase]:
    """Split an all-to-all in which rank 0 is late, and half of the first ``peers`` ranks must wait to send to it."""
    moves = phase.moves(0)
    behind = (moves.target == 0) & (moves.source <= peers // 2)
    return Phase(1, lambda _: moves.where(~behind)), Phase(1, lambda _: moves.where(behind))


def _drop_empty_messages(phase: Phase) -> Phase:
    """Remove a phase's empty messages, which gloo does not send."""

    def moves(step: int) -> Moves:
        all_moves = phase.moves(step)
        return all_moves.where(all_moves.stop > all_moves.start)

    return Phase(phase.steps, moves, phase.alike, phase.turn, phase.totals, skips_empty=True)


def _children(distance: int, members: int) -> tuple[int, ...]:
    """Return the children of a node in the broadcast tree, with nodes identified by distance from the root."""
    first = distance.bit_length()
    return tuple(distance + (1 << bit) for bit in range(first, tree_depth(members)) if distance + (1 << bit) < members)
