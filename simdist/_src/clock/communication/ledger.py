"""The ledger: a run's communication log, with one row per collective or message and its encoded byte counts."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from operator import attrgetter
from typing import Any, NamedTuple

from simdist._src.clock.communication.algorithms import Plan
from simdist._src.clock.communication.descriptors import CollectiveOp, SendOp, StepOps
from simdist._src.worker.program import MeshShape
from simdist._src.worker.program.mesh import parse_axis

#: Columns of ``ledger.parquet``. ``sent_bytes_total`` is summed over all ranks of all groups.
COLUMNS = (
    "step",
    "op",
    "purpose",
    "tensor",
    "axis",
    "group_size",
    "groups",
    "payload_bytes",
    "sent_bytes_per_worker",
    "sent_bytes_total",
    "codec",
    "plan",
    "start_seconds",
    "end_seconds",
)
_STORED_FIELDS = attrgetter(*COLUMNS[1:-2])


@dataclass(frozen=True)
class LedgerEntry:
    """One collective or message in the communication log, without its training step and timestamps.

    Attributes:
        axis: the mesh axis. A subgroup like ``replicas[0,2]`` is listed as ``replicas``, with its own ``group_size``.
        payload_bytes: encoded size of an all-gather's output, or of one rank's input to any other operation.
        sent_bytes_per_worker: mean bytes sent per rank; may be fractional if the chunks are unequal.
        sent_bytes_total: exact sum over all ranks of all groups.
        workers: the sender and receiver of a message, or the workers of one process group; empty if the entry covers
            all groups of the axis.
        plans: the collective algorithm of each group.
        root: source rank of a broadcast, or the last owner.
        padding: the share of the bytes that is all-zero matrices.
    """

    op: str
    purpose: str
    tensor: str
    axis: str
    group_size: int
    groups: int
    payload_bytes: int
    sent_bytes_per_worker: float
    sent_bytes_total: int
    codec: str
    plan: str
    # The remaining fields are neither stored nor hashed.
    workers: tuple[int, ...] = field(default=(), compare=False, repr=False)
    plans: Sequence[Plan] = field(default=(), compare=False, repr=False)
    root: int = field(default=0, compare=False, repr=False)
    padding: float = field(default=0.0, compare=False, repr=False)

    @property
    def routing_key(self) -> tuple[object, ...]:
        """A key that is equal for log entries that send the same bytes between the same ranks, to merge them.

        It contains the ``id`` of each collective algorithm, so it is valid only while those objects exist.
        """
        return (self.op, self.axis, self.payload_bytes, self.root, self.workers, *map(id, self.plans))


class _Rows(NamedTuple):
    """Consecutive communication log entries of one step. ``times`` gives each entry's (start, end), possibly lazily."""

    step: int
    entries: Sequence[LedgerEntry]
    times: Sequence[tuple[float, float]] | Callable[[], Iterable[tuple[float, float]]]


class Ledger:
    """A run's communication log, with one row per collective or point-to-point message and the bytes that it sends.

    The bytes depend on the collective's algorithm, such as a ring. The callback ``plans`` takes the operations of one
    training step and returns their algorithms, indexed by ``[collective][process group]``.
    """

    def __init__(self, mesh: MeshShape, plans: Callable[[StepOps], Sequence[Sequence[Plan]]]) -> None:
        self._parts: list[_Rows] = []
        self.change_mesh(mesh, plans)

    def change_mesh(self, mesh: MeshShape, plans: Callable[[StepOps], Sequence[Sequence[Plan]]]) -> None:
        """Switch to a new device mesh for the steps that are logged from now on. Existing rows are kept.

        ``plans`` maps a step's operations to their algorithms (such as a ring), indexed by ``[collective][group]``.
        """
        self.mesh = mesh
        self._plans = plans
        self._first_part = len(self._parts)
        self._steps: dict[StepOps, tuple[tuple[LedgerEntry, ...], int]] = {}
        self._latest: tuple[StepOps, tuple[tuple[LedgerEntry, ...], int]] | None = None
        # Cached because a model has many tensors but few distinct sizes.
        self._sent = lru_cache(maxsize=4096)(lambda plan, *args: int(plan.total_sent(*args)))

    def make_collective_entry(
        self, op: CollectiveOp, plans: Sequence[Plan], workers: tuple[int, ...] = ()
    ) -> LedgerEntry:
        """Build the log entry, with bytes sent, of the collective ``op``, given each process group's algorithm.

        The entry covers all groups of the collective's mesh axis, or only the group of the global ranks ``workers``.
        """
        size = self.mesh.size(op.axis)
        # Deduplicate algorithms by identity: equivalent groups share one object, and hashing is linear in group size.
        distinct = {id(plan): plan for plan in plans}
        counts = [(distinct[key], n) for key, n in Counter(map(id, plans)).items()]
        total = sum(n * self._sent(plan, op.op, op.payload_bytes, size, op.root) for plan, n in counts)
        return LedgerEntry(
            op.op,
            op.purpose,
            op.tensor,
            parse_axis(op.axis)[0],
            size,
            len(plans),
            op.payload_bytes,
            total / len(plans) / size,
            total,
            op.codec,
            " and ".join(dict.fromkeys(plan.name for plan in distinct.values())),
            workers,
            plans,
            op.root,
            op.padding,
        )

    @staticmethod
    def make_send_entry(op: SendOp, sender: int = 0) -> LedgerEntry:
        sent = op.payload_bytes
        ends = (sender, op.to)
        return LedgerEntry("send", op.purpose, op.tensor, "", 2, 1, sent, float(sent), sent, op.codec, "direct", ends)

    def _step_entries(self, ops: StepOps) -> tuple[LedgerEntry, ...]:
        collectives = [op for wave in ops for op in wave if isinstance(op, CollectiveOp)]
        known: dict[tuple[int, int], LedgerEntry] = {}  # micro-batches repeat the same objects
        entries = []
        for op, plans in zip(collectives, self._plans(ops), strict=True):
            if op.by_group:
                parts = zip(op.by_group, plans, self.mesh.list_groups(op.axis), strict=True)
                entries += [self.make_collective_entry(part, [plan], group) for part, plan, group in parts]
                continue
            key = id(op), id(plans)
            if key not in known:
                known[key] = self.make_collective_entry(op, plans)
            entries.append(known[key])
        return tuple(entries)

    def _look_up(self, ops: StepOps) -> tuple[tuple[LedgerEntry, ...], int]:
        """Return (log entries, total bytes sent) for the collectives among a step's operations ``ops``, cached."""
        # Hashing a step is expensive, and consecutive steps are usually the same object.
        if self._latest is None or self._latest[0] is not ops:
            known = self._steps.get(ops)
            if known is None:
                entries = self._step_entries(ops)
                known = self._steps[ops] = entries, sum(entry.sent_bytes_total for entry in entries)
            self._latest = ops, known
        return self._latest[1]

    def list_entries(self, ops: StepOps) -> tuple[LedgerEntry, ...]:
        """Return the log entries for the collectives among a step's operations ``ops``, without logging them."""
        return self._look_up(ops)[0]

    def add_step(self, step: int, ops: StepOps, times: Iterable[tuple[float, float]]) -> None:
        """Log the collectives among a step's operations ``ops``. ``times`` has (start, end) seconds per collective."""
        entries = self.list_entries(ops)
        self._parts.append(_Rows(step, entries, tuple(span for _, span in zip(entries, times, strict=True))))

    def defer_step(self, step: int, ops: StepOps, times: Callable[[], Iterable[tuple[float, float]]]) -> None:
        """Log a step's collectives like :meth:`add_step`, but call ``times()`` only when the log is read."""
        self._parts.append(_Rows(step, self.list_entries(ops), times))

    def add(self, step: int, entry: LedgerEntry, start: float, end: float) -> None:
        """Log one collective or message of training step ``step``, with its simulated start and end in seconds."""
        last = self._parts[-1] if len(self._parts) > self._first_part else None
        if last and last.step == step and isinstance(last.entries, list) and isinstance(last.times, list):
            last.entries.append(entry)
            last.times.append((start, end))
        else:
            self._parts.append(_Rows(step, [entry], [(start, end)]))

    def step_bytes(self, ops: StepOps) -> int:
        """Return the total bytes that all workers send in a training step with the recorded operations ``ops``."""
        return self._look_up(ops)[1]

    def __len__(self) -> int:
        return sum(len(part.entries) for part in self._parts)

    @property
    def total_bytes(self) -> int:
        return sum(self.sum_bytes_by_step().values())

    def sum_bytes_by_step(self) -> Counter[int]:
        """Return the bytes that all workers send in each step."""
        known: dict[int, int] = {}
        sent = Counter[int]()
        for step, entries, _ in self._parts:
            if id(entries) not in known:
                known[id(entries)] = sum(entry.sent_bytes_total for entry in entries)
            sent[step] += known[id(entries)]
        return sent

    def count_entries(self, occurrences: Callable[[int], int] | None = None) -> list[tuple[LedgerEntry, int]]:
        """Return (entry, count) for each distinct entry of the communication log, in order of first appearance.

        Steps before the last change of device mesh are ignored. ``occurrences(step)`` is a step's weight; by default 1.
        """
        parts = self._parts[self._first_part :]
        repeats = Counter[int]()
        for part in parts:
            repeats[id(part.entries)] += occurrences(part.step) if occurrences else 1
        distinct: dict[int, LedgerEntry] = {}
        rows = Counter[int]()
        for key, entries in {id(part.entries): part.entries for part in parts}.items():
            distinct.update(zip(map(id, entries), entries, strict=True))
            for entry, count in Counter(map(id, entries)).items():
                rows[entry] += count * repeats[key]
        return [(entry, rows[key]) for key, entry in distinct.items()]

    def count_transfers(self, occurrences: Callable[[int], int] | None = None) -> list[tuple[LedgerEntry, int]]:
        """Return (log entry, count) pairs, merging entries that send the same number of bytes between the same ranks.

        Steps before the last change of device mesh are ignored. ``occurrences(step)`` is a step's weight; by default 1.
        For example, a recorded step can stand for many steps of a longer run.
        """
        groups: dict[tuple[object, ...], tuple[LedgerEntry, int]] = {}
        for entry, rows in self.count_entries(occurrences):
            key = entry.routing_key
            groups[key] = entry, rows + (groups[key][1] if key in groups else 0)
        return list(groups.values())

    def index_rows(self) -> tuple[list[int], list[LedgerEntry], list[int]]:
        """Return the communication log as ``(steps, entries, indices)``, with each repeated entry listed only once.

        Row i of the log is ``entries[indices[i]]`` and belongs to training step ``steps[i]``.
        """
        rows = [entry for part in self._parts for entry in part.entries]
        entries = {id(entry): entry for entry in rows}
        index_of = {key: index for index, key in enumerate(entries)}
        steps = [part.step for part in self._parts for _ in part.entries]
        return steps, list(entries.values()), [index_of[id(entry)] for entry in rows]

    def columns(self) -> dict[str, list[object]]:
        """Return the communication log as a list of values per column name, with one row per collective or message."""
        steps, entries, indices = self.index_rows()
        table: dict[str, list[object]] = {"step": list(steps)}
        for name in COLUMNS[1:-2]:
            values = [getattr(entry, name) for entry in entries]
            table[name] = list(map(values.__getitem__, indices))
        spans = [span for *_, times in self._parts for span in (times() if callable(times) else times)]
        table["start_seconds"] = [start for start, _ in spans]
        table["end_seconds"] = [end for _, end in spans]
        return table

    def sha256(self, prefix: str = "") -> str:
        """Return the SHA-256 hex digest of ``prefix`` and all logged transfers, excluding their timestamps."""
        digest = hashlib.sha256(prefix.encode())
        texts: dict[int, bytes] = {}
        latest: Sequence[LedgerEntry] = ()
        lines = [b""]
        for step, entries, _ in self._parts:
            if entries is not latest:
                latest = entries
                for key, entry in dict(zip(map(id, entries), entries, strict=True)).items():
                    if key not in texts:
                        texts[key] = ("".join(f"\x1f{value!s}" for value in _STORED_FIELDS(entry)) + "\n").encode()
                lines = [b"", *map(texts.__getitem__, map(id, entries))]
            digest.update(str(step).encode().join(lines))  # each line starts with its step
        return digest.hexdigest()


def summarize_padding(entries: Sequence[tuple[LedgerEntry, int]]) -> dict[str, float]:
    """Return a summary's ``padding_share``, if the bytes of :meth:`Ledger.count_entries` include all-zero matrices."""
    padding = sum(rows * entry.sent_bytes_total * entry.padding for entry, rows in entries if entry.padding)
    return {"padding_share": padding / sum(n * entry.sent_bytes_total for entry, n in entries)} if padding else {}


def describe_padding_share(summary: Mapping[str, Any]) -> list[str]:
    """Return a note if a run's ``summary`` says that some of its bytes are padding."""
    share = summary.get("padding_share")
    return [f"{share:.1%} of the bytes are all-zero matrices that pad stacks; see mesh.send_padding"] if share else []
