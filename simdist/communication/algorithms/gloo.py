"""Profile ``gloo``: what PyTorch's ProcessGroupGloo really runs, whatever the size.

Read in gloo at commit cc44198 (gloo/allreduce.cc, allgather.cc, broadcast.cc, alltoall.cc) and in PyTorch's
torch/csrc/distributed/c10d/ProcessGroupGloo.cpp.

Every message is a rendezvous (``Pair::send``, ``Pair::recv`` in gloo/transport/tcp/pair.cc): its bytes go on the wire
when the receiver's word that it is ready (NOTIFY_RECV_READY) has come. Two things follow, and both were seen on real
links (analysis/fidelity):

- *A message takes a delay there and one back* unless the receiver was early.
- *A word can wait behind data.* Two members have one connection, with one queue each way. Who begins after the others'
  words have come sends data at once, and what it says afterwards stands behind them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar

import numpy as np

from simdist.communication.algorithms.base import Collectives, GroupShape, Plan, check_op, collectives
from simdist.communication.algorithms.direct import Direct
from simdist.communication.algorithms.patterns import from_root, ring_all_gather, ring_reduce_scatter, tree_depth
from simdist.communication.algorithms.ring import Ring
from simdist.communication.algorithms.transfers import Column, Moves, Phase, cuts
from simdist.units import Seconds

#: bytes of the numbers that gloo's chunks are rounded to: it knows their type, we take float32
_NUMBER = 4
#: gloo/allreduce.h, kMaxSegmentSize
_LONGEST_SEGMENT = 1024 * 1024


class GlooRing(Plan):
    """gloo's ring: down the ring (i to i - 1), whole segments for all but the last members, no empty messages.

    A reduce-scatter is a whole all-reduce of which each member keeps its chunk: ``reduce_scatter_tensor`` of
    ProcessGroupGloo clones the input and calls ``allreduce``. So it sends 2 (n - 1)/n S, twice the necessary bytes.

    ============== ================================= =============
    operation      bytes sent by member i            rounds
    ============== ================================= =============
    all_reduce     2 S - g_(i) - g_(i-1)             2 + 2 (n - 1)
    reduce_scatter the same                          2 + 2 (n - 1)
    all_gather     as ``ring``                       1 + n - 1
    others         as ``ring``                       as ``ring``
    ============== ================================= =============

    with g_j gloo's chunks: 2 or more segments of equal length, rounded up to whole numbers, the last ones cut short.
    Two segments of a chunk are under way at a time. A receiver has room for the next when the one before the last has
    come, and says so then: for each two segments a delay passes there and back, so on a long way rings of short
    segments take 2 (n - 1) delays a pass. Each pass begins with a round of empty messages, the first such words.
    """

    name: ClassVar[str] = "gloo_ring"

    def in_flight(self, op: str) -> int:
        return 2 if op in ("all_reduce", "reduce_scatter", "all_gather") else 1

    def asks(self, op: str) -> bool:
        return op in ("all_reduce", "reduce_scatter", "all_gather")

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        check_op(op)
        if op == "all_gather":
            return (_ready(members, -1), *Ring().phases(op, payload_bytes, members, root))
        if op not in ("all_reduce", "reduce_scatter"):
            return Ring().phases(op, payload_bytes, members, root)
        cut = gloo_cuts(payload_bytes, members)
        who, low, high = np.arange(members), cut[:-1], cut[1:]
        return (
            _ready(members, 1),
            _spoken(ring_reduce_scatter(who, low, high, -1)),
            _ready(members, 1),
            _spoken(ring_all_gather(who, low, high, -1)),
        )

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        check_op(op)
        if op not in ("all_reduce", "reduce_scatter"):
            return Ring().sent(op, payload_bytes, members, root)
        if members == 1:
            return (0,)
        size = np.diff(gloo_cuts(payload_bytes, members))
        return tuple((2 * payload_bytes - size - np.roll(size, 1)).tolist())


class GlooPair(Plan):
    """gloo's all-gather between two members of whom one comes late; all else: as ``gloo_ring``.

    Each sends its chunk in two halves. Member 0 comes when the other's words have, and its own word for each half
    stands behind its own half: member 1's halves follow half a chunk later, and the exchange takes three halves' time
    in place of two. Which of them is late does not matter.
    """

    name: ClassVar[str] = "gloo_pair"

    def in_flight(self, op: str) -> int:
        return 1 if op == "all_gather" else GlooRing().in_flight(op)

    def asks(self, op: str) -> bool:
        return op != "all_gather" and GlooRing().asks(op)

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        check_op(op)
        if op != "all_gather" or members != 2:
            return GlooRing().phases(op, payload_bytes, members, root)
        _, start, end = cuts(payload_bytes, 2)
        middle = start + (end - start) // 2
        # member 0's chunk beside the other's first half; the other's second half
        return (
            Phase(1, lambda _: Moves(*map(np.array, ([0, 1], [1, 0], [0, start], [start, middle])))),
            Phase(1, lambda _: Moves(*map(np.array, ([1], [0], [middle], [end])))),
        )

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        check_op(op)
        return GlooRing().sent(op, payload_bytes, members, root)


class GlooDirect(Plan):
    """gloo's all-to-all: all sends and receives are started at once, in pairs: to i + k, and from i - k.

    Where words cross, all messages are one round. Where one member i comes late, the others' words are there and it
    sends to everybody at once. Its words to the nearer half, i + 1 to i + n // 2, stand behind these data, which all
    end together as they share its link; only then do that half's messages to it begin. With T seconds for a message on
    links that are all alike, that makes (n - 1 + n // 2) T in place of (n - 1) T. Others: as ``direct``.

    Attributes:
        late: whether member 0 comes after the others' words.
    """

    name: ClassVar[str] = "gloo_direct"

    late: bool = True

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        phases = Direct().phases(op, payload_bytes, members, root)
        if op != "all_to_all":
            return phases
        if not self.late:
            return _answered(phases[0])
        moves = phases[0].moves(0)
        behind = (moves.target == 0) & (moves.source <= members // 2)
        return Phase(1, lambda _: moves.where(~behind)), Phase(1, lambda _: moves.where(behind))

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        return Direct().sent(op, payload_bytes, members, root)


class GlooTree(Plan):
    """gloo's broadcast: a binomial tree, nearest first, in which every holder starts all its sends at once.

    The root sends a whole copy to each of the members at distance 1, 2, 4, ...; so on a network whose links are all
    alike, fair sharing makes the copies of one holder arrive together, and a broadcast to 2^k members takes
    k + (k - 1) + ... + 1 times S, not k times. Others than broadcasts: as ``gloo_ring``.

    A member at distance d sends S to each d + 2^j < n with 2^j > d; the rounds are the tree's generations. Before the
    first, the root hears that its receivers are ready; those of later ones have said so long before.
    """

    name: ClassVar[str] = "gloo_tree"

    def in_flight(self, op: str) -> int:
        return GlooRing().in_flight(op)

    def asks(self, op: str) -> bool:
        return GlooRing().asks(op)

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        check_op(op)
        if op != "broadcast":
            return GlooRing().phases(op, payload_bytes, members, root)

        who = from_root(members, root)
        edges = np.array([(d, child) for d in range(members) for child in _children(d, members)])
        generation = np.array([d.bit_count() for d in edges[:, 0].tolist()])

        def moves(step: int) -> Moves:
            source, target = edges[generation == step].T
            nothing = np.zeros_like(source)
            return Moves(who[source], who[target], nothing, nothing + payload_bytes)

        return _answered(Phase(int(generation.max()) + 1, moves))

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        check_op(op)
        if op != "broadcast":
            return GlooRing().sent(op, payload_bytes, members, root)
        return tuple(len(_children((i - root) % members, members)) * payload_bytes for i in range(members))


@collectives.register("gloo")
class Gloo(Collectives):
    """What torch.distributed runs on CPUs: ring, except a tree broadcast and an all-to-all straight to everybody.

    ============== ==================================================================================
    all_reduce     ``gloo_ring`` (gloo/allreduce.cc: RING is the default algorithm)
    reduce_scatter ``gloo_ring``: a whole all-reduce
    all_gather     ``gloo_ring``, up the ring (gloo/allgather.cc); between two members that begin apart ``gloo_pair``
    all_to_all     ``gloo_direct``: all sends and receives are started at once (gloo/alltoall.cc)
    broadcast      ``gloo_tree`` (gloo/broadcast.cc)
    ============== ==================================================================================

    Members never begin at the same instant. Where a word takes less than the time between the first and the last, the
    last one finds the others ready, and an all-to-all, or an all-gather between two, takes up to twice as long as where
    words cross on the way. So these two may be faster over a longer way.

    Attributes:
        apart: seconds between the first member that begins a collective and the last (0: all begin together).
    """

    name: ClassVar[str] = "gloo"

    apart: Seconds = 0.003

    @property
    def meets(self) -> float:
        return self.apart

    def choose(
        self, op: str, payload_bytes: int, group: GroupShape, root: int, seconds: Callable[[Plan], float]
    ) -> Plan:
        check_op(op)
        if group.members == 1 or not (op == "all_to_all" or (op == "all_gather" and group.members == 2)):
            return _CHOICE[op]
        late = seconds(_Word()) < self.apart
        if op == "all_to_all":
            return GlooDirect(late=late)
        return GlooPair() if late else GlooRing()


_CHOICE: dict[str, Plan] = {
    "all_reduce": GlooRing(),
    "reduce_scatter": GlooRing(),
    "all_gather": GlooRing(),
    "all_to_all": GlooDirect(),
    "broadcast": GlooTree(),
}


class _Word(Plan):
    """Everybody tells the next member something, to see how long that takes."""

    name: ClassVar[str] = "word"

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        return (_ready(members, 1),)

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        return (0,) * members


def gloo_cuts(payload_bytes: int, members: int) -> Column:
    """Return where gloo's all-reduce cuts a payload into one chunk per member (``ring`` in gloo/allreduce.cc).

    >>> gloo_cuts(1000, 3).tolist()
    [0, 336, 672, 1000]
    """
    longest = _LONGEST_SEGMENT // _NUMBER * _NUMBER
    per_member = max(-(-payload_bytes // longest), 2 * members)
    per_member = -(-per_member // members)
    segment = -(-payload_bytes // (per_member * members))
    segment = -(-segment // _NUMBER) * _NUMBER
    return np.minimum(np.arange(members + 1) * per_member * segment, payload_bytes)


def _ready(members: int, hop: int) -> Phase:
    """Let everybody tell the member ``hop`` further that it is ready to receive: a round of empty messages."""
    who, nothing = np.arange(members), np.zeros(members, dtype=np.int64)
    return Phase(1, lambda _: Moves(who, (who + hop) % members, nothing, nothing))


def _answered(phase: Phase) -> tuple[Phase, Phase]:
    """Let the receivers of a phase's first step say before that they are ready."""

    def moves(_: int) -> Moves:
        first = phase.moves(0)
        nothing = np.zeros_like(first.source)
        return Moves(first.target, first.source, nothing, nothing)

    return Phase(1, moves), phase


def _spoken(phase: Phase) -> Phase:
    """Leave out the empty messages, which gloo does not send."""

    def moves(step: int) -> Moves:
        found = phase.moves(step)
        return found.where(found.stop > found.start)

    return Phase(phase.steps, moves, phase.alike)


def _children(distance: int, members: int) -> tuple[int, ...]:
    """Return the members that a holder at a distance from the root sends to, as distances."""
    first = distance.bit_length()
    return tuple(distance + (1 << bit) for bit in range(first, tree_depth(members)) if distance + (1 << bit) < members)
