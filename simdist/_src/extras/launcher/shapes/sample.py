"""The ranks that run for all: which ones to start, and what the others contribute to a collective.

A launch begins with ranks 0, 1 and the last. Others start only while all are blocked or have ended, so the choice is
reproducible. They catch up from the stored inputs of earlier collectives.
"""

from __future__ import annotations

from bisect import bisect
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping

from torch import Tensor

from simdist._src.extras.launcher.collectives import describe_call, name_ranks
from simdist._src.extras.launcher.protocol import Call, Exit, ScriptSpec, StepRecord
from simdist._src.extras.launcher.shapes.replication import describe_imbalance, replicate_steps
from simdist._src.extras.launcher.shapes.roles import ROOTED_OPS, MissingRanksError, RankTrace, Roles

#: The most ranks that run unless the user names them. Each is a process of a few hundred MB.
MAX_RANKS = 64


class RankSample:
    """The hub's record of the ranks that run.

    Attributes:
        running: The ranks that have been started.
        wanted: The ranks to start next, each with the reason.
    """

    def __init__(self, spec: ScriptSpec) -> None:
        self._workers = workers = spec.workers
        first = range(workers) if spec.ranks == "all" else (0, 1 % workers, workers - 1, *spec.ranks)
        self.running, self.wanted = set[int](), dict.fromkeys(first, "")
        self._limit = MAX_RANKS + (len(self.wanted) if spec.ranks else 0)
        self._traces: dict[int, RankTrace] = defaultdict(lambda: RankTrace([], []))
        self._roles: Roles | None = None

    def add_step(self, step: StepRecord) -> None:
        """Keep a step until it is known which ranks it stands for."""
        self._traces[step.rank].steps.append(step)
        self._traces[step.rank].calls.append(None)

    def add_call(self, rank: int, call: Call) -> None:
        """Keep a call, and ask for the ranks without which it has no result."""
        if len(call.members) > 1 and not call.is_background:
            self._traces[rank].calls.append(call)
        if needed := _list_needed(call):
            self.require(needed, f"rank {rank} called {describe_call(call)}")

    def require(self, ranks: Iterable[int] | None, reason: str) -> None:
        """Ask for ``ranks``, or for all if it is None."""
        ranks = range(self._workers) if ranks is None else ranks
        self.wanted.update({rank: reason for rank in ranks if rank not in self.running})

    def is_complete(self, calls: Mapping[int, tuple[Call, Tensor]]) -> bool:
        """Return whether a collective, whose calls are given by group rank, waits for no other rank."""
        members = next(iter(calls.values()))[0].members
        is_posted = len(calls) == len(self.running.intersection(members))
        return is_posted and all(self.running.issuperset(_list_needed(call)) for call, _ in calls.values())

    def take_wanted(self, exits: Mapping[int, Exit]) -> list[int]:
        """Return the ranks to start now. Once all have ended, those are the ones that no verified role covers.

        Raises:
            MissingRanksError: If they are too many.
        """
        if not self.wanted and len(exits) == len(self.running):
            groups = {rank: exit.shapes.groups for rank, exit in exits.items() if exit.shapes}
            try:
                self._roles = Roles(self._workers, self._traces, groups)
            except MissingRanksError as missing:
                self.require(missing.ranks, str(missing))
        ranks = sorted(self.wanted)
        if (count := len(ranks) + len(self.running)) > self._limit:
            raise MissingRanksError(
                ranks,
                f"{self.wanted[ranks[0]]}, so at least {count} ranks would have to run; expected at most "
                f"{self._limit}: use fewer workers, or --set launch.ranks=all if this machine has the memory",
            )
        self.running.update(ranks)
        self.wanted.clear()
        return ranks

    def iter_steps(self) -> Iterator[StepRecord]:
        """Yield the steps of all ranks. If the run has failed, there are none unless every rank ran."""
        if self._roles is not None:
            yield from replicate_steps(self._traces, self._roles)
        elif len(self.running) == self._workers:
            yield from (step for trace in self._traces.values() for step in trace.steps)

    def list_notes(self) -> list[str]:
        """Return what was assumed of the ranks that did not run."""
        if not (others := self._workers - len(self.running)):
            return []
        note = (
            f"{name_ranks(sorted(self.running))} ran, and the other {others} are taken to make the same calls with the "
            "same values; --set launch.ranks=all runs every rank"
        )
        return [note, *(describe_imbalance(self._traces, self._roles) if self._roles else ())]


def fill_absent(posted: Mapping[int, tuple[Call, Tensor]], size: int) -> list[tuple[Call, Tensor]]:
    """Return a call and an input for each of ``size`` group ranks, where an absent one repeats its predecessor's."""
    places = sorted(posted.keys() - {0}) or [0]  # the first often contributes what no other does
    return [posted.get(place) or posted[places[max(0, bisect(places, place) - 1)]] for place in range(size)]


def _list_needed(call: Call) -> tuple[int, ...]:
    """Return the ranks for which no other can stand in a call."""
    if call.peer is None or call.has_unequal_parts:
        return call.members
    needs_peer = call.op in ("send", "receive", *ROOTED_OPS) or (call.op == "broadcast" and call.placeholder is None)
    return (call.members[call.peer],) if needs_peer else ()
