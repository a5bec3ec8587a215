"""The hub, which matches the calls of all ranks, computes their results and detects why a run cannot continue.

Ranks post calls without blocking and wait for them later. Results do not depend on the order in which calls arrive.
Whatever would be a race is therefore decided only when no rank is running: receives from any rank, timeouts, and the
store's counters, queues and queries. Timeouts expire on a logical clock that advances only then.

A rank's state is that of its main thread. The collectives of its other threads are answered as soon as they end.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol

from torch import Tensor

from simdist._src.base.user_frames import describe_error
from simdist._src.clock.communication.event_log import WARMUP_COLUMN
from simdist._src.extras.launcher.collectives import (
    calls_agree,
    compute_outputs,
    describe_call,
    find_placeholder,
    name_ranks,
)
from simdist._src.extras.launcher.protocol import (
    BackgroundReply,
    Call,
    Exit,
    Failure,
    NoData,
    Outcome,
    Reply,
    StepRecord,
    StoreRequest,
    Wait,
)
from simdist._src.extras.launcher.shapes.roles import MissingRanksError
from simdist._src.extras.launcher.shapes.sample import RankSample, fill_absent
from simdist._src.extras.launcher.store_state import StoreState

#: At most this many distinct problems are listed in an error.
_MAX_LISTED = 4
#: A wait that has expired this often while nothing else happened is a deadlock.
_MAX_RETRIES = 1000
#: A rank that has polled the store this often may be waiting for a rank that does not run.
_MAX_POLLS = 20
#: Store requests whose order does not matter as long as each key is set once.
_UNORDERED_ACTIONS = ("set", "get", "wait")
#: More bytes than this in the store are more than addresses and flags, and get a note.
_MAX_STORE_BYTES = 2**14


class RankPort(Protocol):
    """The hub's connection to one rank."""

    def write(self, call: Call, output: Tensor) -> None:
        """Store the flat output of a call in the rank's arena."""

    def reply(self, value: Any) -> None:
        """Unblock the rank. Outputs written before are in place by then."""


class Hub:
    """The state of all communication in a run.

    Args:
        ports: The connection to each rank.
        on_step: Called with each step that a rank records.
        max_steps: Once a rank has had this many steps, calls that can no longer finish end their scripts.
        sample: If only some ranks run, their record. They come from :meth:`start_ranks` instead of ``ports``.

    Attributes:
        failed: Whether a rank has failed or calls do not match. Other ranks may still be running.
    """

    def __init__(
        self,
        ports: Sequence[RankPort],
        seed: int,
        on_step: Callable[[StepRecord], None],
        max_steps: int | None = None,
        sample: RankSample | None = None,
    ) -> None:
        self.failed = False
        self._ports = dict(enumerate(ports))
        self._seed = seed
        self._on_step = on_step
        self._max_steps = max_steps
        self._steps = Counter[int]()
        self._sample = sample
        self._issued = Counter[tuple[str, tuple[int, ...], int]]()
        #: The calls and inputs of incomplete collectives by group rank, keyed by (group, members, sequence number).
        self._open: dict[tuple[str, tuple[int, ...], int], dict[int, tuple[Call, Tensor]]] = defaultdict(dict)
        #: The same for the finished collectives that a rank may join later.
        self._past: dict[tuple[str, tuple[int, ...], int], dict[int, tuple[Call, Tensor]]] = {}
        #: Per receiver: unmatched messages by (group, tag, sender), and unmatched receives.
        self._messages: dict[int, dict[tuple[str, str, int], deque[tuple[Call, Tensor]]]] = defaultdict(
            lambda: defaultdict(deque)
        )
        self._receives: dict[int, list[Call]] = defaultdict(list)
        #: The reply to each finished call that its rank has not waited for yet, by (rank, number).
        self._finished: dict[tuple[int, int], int | Reply | NoData] = {}
        self._waiting: dict[int, Wait | StoreRequest] = {}
        self._store = StoreState()
        #: The logical time in seconds, and its value when each rank last blocked.
        self._now = 0.0
        self._blocked_at: dict[int, float] = {}
        #: How often a rank has repeated a request since the last call, step or change of the store.
        self._retries = Counter[tuple[int, Wait | StoreRequest]]()
        #: The first error of each rank.
        self._errors: dict[int, str] = {}
        self._exits: dict[int, Exit] = {}
        self._mismatches: list[str] = []
        self._encoded: set[str] = set()
        self._exemptions: set[tuple[str, str]] = set()

    def handle(self, rank: int, message: Any, data: Tensor | None = None) -> None:
        """Process a rank's message. ``data`` is a call's flat input, which must stay valid until the call finishes."""
        if isinstance(message, Call):
            assert data is not None
            self._retries.clear()
            self._post(rank, message, data)
            if message.is_background:
                self._cancel_background_calls()
        elif isinstance(message, StepRecord):
            self._retries.clear()
            self._steps[rank] += message.trains
            if message.metrics.get(WARMUP_COLUMN, 0) > 1:  # max_steps counts from the end of a shortened warm-up
                self._steps[rank] = 0
            if rank not in self._errors:  # the step would lack the communication that failed
                self._on_step(message)
        elif isinstance(message, Failure):
            self._fail(rank, message.error)
        elif isinstance(message, Exit):
            self._waiting.pop(rank, None)
            if (error := self._exits.setdefault(rank, message).error) is not None:
                self._fail(rank, error)
            self._cancel_background_calls()
        else:
            self._waiting[rank] = message
            self._blocked_at[rank] = self._now
            self._resume(rank)
        if self.is_idle and not (self.failed or self._lacks_ranks() or self._match_any_source() or self._stop_rank()):
            self._resume_earliest()

    def start_ranks(self, start: Callable[[list[int]], Sequence[RankPort]]) -> None:
        """If the ranks of a sample are idle and need others, call ``start`` with those."""
        if self._sample is None or self.failed:
            return
        # A main thread may be waiting for its background call, which the hub cannot see.
        if self.is_idle or (self._sample.wanted and self._list_background_calls()):
            try:
                ranks = self._sample.take_wanted(self._exits)
            except MissingRanksError as error:
                self._mismatches.append(str(error))
                self.failed = True
            else:
                self._ports.update(zip(ranks, start(ranks), strict=False))  # none start after Ctrl-C

    @property
    def is_idle(self) -> bool:
        """Whether every rank has exited or is blocked, so that no further message will come."""
        return len(self._waiting) + len(self._exits) == len(self._ports)

    def conclude(self) -> Outcome:
        """Return the result of the run, once it is idle or has failed."""
        exits = dict(sorted(self._exits.items()))
        problems = _group_by_text(sorted(self._errors.items())) + self._mismatches
        problems = problems or self._describe_blocked()
        notes = dict.fromkeys(note for exit in exits.values() for note in exit.notes)
        if unread := sum(len(queue) for channels in self._messages.values() for queue in channels.values()):
            notes[f"{unread} messages were sent but never received"] = None
        if (stored := self._store.written_bytes) > _MAX_STORE_BYTES:
            notes[f"the script wrote {stored} bytes to the store, whose traffic and waits are not counted"] = None
        error = "; ".join(problems[:_MAX_LISTED]) + ("; ..." if len(problems) > _MAX_LISTED else "")
        peak_rss = max((exit.peak_rss for exit in exits.values()), default=0)
        shapes = tuple((rank, exit.shapes) for rank, exit in exits.items() if exit.shapes)
        idle = frozenset[str]().union(*(exit.idle_wrappers for exit in exits.values()))
        background = max((exit.background_bytes for exit in exits.values()), default=0)
        codecs = frozenset(self._encoded), frozenset(self._exemptions)
        return Outcome(error or None, tuple(notes), peak_rss, *codecs, shapes, idle, background)

    # -- calls --------------------------------------------------------------------------------------------------------

    def _post(self, rank: int, call: Call, data: Tensor) -> None:
        if self._sample is not None:
            self._sample.add_call(rank, call)
        if call.codec is not None:
            self._encoded.add(call.op)
        elif call.exemption:
            self._exemptions.add((call.op, call.exemption))
        if call.op == "send":
            target = call.members[call.peer or 0]
            self._messages[target][call.group, call.detail, rank].append((call, data.clone()))
            self._finish(rank, call, None)
            self._match_receives(target)
        elif call.op == "receive":
            self._receives[rank].append(call)
            self._match_receives(rank)
        else:
            self._join(rank, call, data)

    def _join(self, rank: int, call: Call, data: Tensor) -> None:
        number = self._issued[call.group, call.members, rank]
        place = call.members.index(rank)
        self._issued[call.group, call.members, rank] += 1
        key = call.group, call.members, number
        posted = self._past.get(key) or self._open[key]
        for other, (earlier, _) in posted.items():
            if not calls_agree(earlier, call, other, place):
                self._report_mismatch({call.members[other]: earlier, rank: call}, f"collective number {number + 1}")
                return
        if key in self._past:  # the rank gets what the others got, to which its own input did not contribute
            parts = fill_absent(posted, len(call.members))
            parts[place] = call._replace(placeholder=find_placeholder([part for part, _ in parts])), parts[place][1]
            self._complete(parts, [place], number)
            return
        posted[place] = call, data
        if len(posted) == len(call.members) or (self._sample is not None and self._sample.is_complete(posted)):
            del self._open[key]
            if len(posted) < len(call.members):
                self._past[key] = {other: (one, x.clone()) for other, (one, x) in posted.items()}
            self._complete(fill_absent(posted, len(call.members)), sorted(posted), number)

    def _complete(self, parts: Sequence[tuple[Call, Tensor]], places: Sequence[int], number: int) -> None:
        """Finish a collective for the group ranks ``places``, given the call and input of every group rank."""
        calls, inputs = zip(*parts, strict=True)
        members = calls[0].members
        value = find_placeholder(calls)
        try:
            outputs = compute_outputs(calls, inputs, self._seed, number) if value is None else [None] * len(calls)
        except Exception as error:  # such as from a user's codec; the host must live to report it
            for place in places:
                problem = f"called {describe_call(calls[place])}, which raised {describe_error(error)}"
                self._fail(members[place], problem)
            return
        reply: int | Reply = Reply.UNEQUAL_PARTS if any(calls[place].has_unequal_parts for place in places) else 0
        for place in places:
            self._finish(members[place], calls[place], outputs[place], reply if value is None else NoData(reply, value))

    def _match_receives(self, rank: int) -> None:
        for receive in [receive for receive in self._receives[rank] if receive.peer is not None]:
            self._deliver(rank, receive, receive.peer or 0)

    def _match_any_source(self) -> bool:
        """Give a receive from any rank the lowest sender's message, and return whether there was one."""
        for rank, request in sorted(self._waiting.items()):
            for receive in self._receives[rank]:
                awaited = receive.peer is None and _awaits(request, receive)
                if awaited and any(self._deliver(rank, receive, peer) for peer in range(len(receive.members))):
                    return True
        return False

    def _deliver(self, rank: int, receive: Call, peer: int) -> bool:
        queue = self._messages[rank][receive.group, receive.detail, receive.members[peer]]
        if not queue:
            return False
        send, data = queue.popleft()
        self._receives[rank].remove(receive)
        if (send.dtype, send.inputs) != (receive.dtype, receive.outputs):
            self._report_mismatch({receive.members[peer]: send, rank: receive}, "a message")
        elif send.placeholder is not None:
            self._finish(rank, receive, None, NoData(peer, send.placeholder))
        else:
            self._finish(rank, receive, data, peer)
        return True

    def _finish(self, rank: int, call: Call, output: Tensor | None, reply: int | Reply | NoData = 0) -> None:
        if output is not None and rank not in self._exits:
            self._ports[rank].write(call, output)
        if not call.is_background:
            self._finished[rank, call.number] = reply
            self._resume(rank)
        elif rank not in self._exits:
            self._ports[rank].reply(BackgroundReply(call.number, reply))

    def _list_background_calls(self) -> list[tuple[str, tuple[int, ...], int]]:
        return [key for key, posted in self._open.items() if any(call.is_background for call, _ in posted.values())]

    def _cancel_background_calls(self) -> None:
        """End those that lack a rank which has exited."""
        for key in self._list_background_calls():
            _, members, _ = key
            if any(rank in self._exits and place not in self._open[key] for place, rank in enumerate(members)):
                for place, (call, _) in self._open.pop(key).items():
                    self._finish(members[place], call, None, Reply.STOP)

    # -- waits --------------------------------------------------------------------------------------------------------

    def _resume(self, rank: int) -> None:
        """Reply to a blocked rank if what it waits for has happened."""
        request = self._waiting.get(rank)
        if isinstance(request, Wait) and (rank, request.number) in self._finished:
            self._reply(rank, self._finished.pop((rank, request.number)))
        elif isinstance(request, StoreRequest) and request.action in _UNORDERED_ACTIONS:
            self._use_store(rank, request)

    def _lacks_ranks(self) -> bool:
        """Return whether the idle ranks may be waiting for one that has not been started."""
        if self._sample is None:
            return False
        asked = [(rank, x) for rank, x in sorted(self._waiting.items()) if isinstance(x, StoreRequest)]
        stuck = all(not self._store.is_ready(x) or self._retries[rank, x] > _MAX_POLLS for rank, x in asked)
        if asked and stuck and not self._sample.wanted:
            self._sample.require(None, f"rank {asked[0][0]} waited for the store's key {asked[0][1].key!r}")
        return bool(self._sample.wanted)

    def _stop_rank(self) -> bool:
        """Cancel a call that waits for a rank which ``max_steps`` has ended, and return whether there was one."""
        if self._max_steps is None or max(self._steps.values(), default=0) < self._max_steps:
            return False
        if any(isinstance(x, StoreRequest) and self._store.is_ready(x) for x in self._waiting.values()):
            return False
        # Ranks that have stopped already go last, because the others may yet join their final barrier.
        waits = [
            (self._steps[rank], rank, x) for rank, x in self._waiting.items() if isinstance(x, Wait) and x.timeout != 0
        ]
        if not waits:
            return False
        _, rank, request = min(waits)
        self._receives[rank] = [call for call in self._receives[rank] if not _awaits(request, call)]
        for (group, members, _), posted in self._open.items():
            for place in [at for at, (call, _) in posted.items() if members[at] == rank and _awaits(request, call)]:
                del posted[place]
                self._issued[group, members, rank] -= 1
        self._reply(rank, Reply.STOP)
        return True

    def _resume_earliest(self) -> None:
        """Answer the store request or expire the wait that is due first, if any."""
        due: list[tuple[float, int]] = []
        for rank, request in self._waiting.items():
            retries = self._retries[rank, request]
            # Every request takes a moment, so that ranks take turns. Polls back off, so that timeouts are reached.
            delay = 1e-6 * 2.0 ** min(retries, 20)
            if isinstance(request, StoreRequest) and self._store.is_ready(request):
                due.append((self._blocked_at[rank] + delay, rank))
            elif request.timeout is not None and retries < _MAX_RETRIES:
                due.append((self._blocked_at[rank] + max(delay, request.timeout), rank))
        if due:
            deadline, rank = min(due)
            self._now = max(self._now, deadline)
            request = self._waiting[rank]
            self._retries[rank, request] += 1
            if not (isinstance(request, StoreRequest) and self._use_store(rank, request)):
                self._reply(rank, Reply.TIMEOUT)

    def _use_store(self, rank: int, request: StoreRequest) -> bool:
        """Answer a store request if it is ready, and return whether it was."""
        store = self._store
        if not store.is_ready(request):
            return False
        changes = store.changes
        self._reply(rank, store.apply(request))
        if store.changes != changes:
            self._retries.clear()
            for waiter in list(self._waiting):
                self._resume(waiter)
        return True

    def _reply(self, rank: int, value: Any) -> None:
        del self._waiting[rank]
        self._ports[rank].reply(value)

    # -- errors -------------------------------------------------------------------------------------------------------

    def _fail(self, rank: int, error: str) -> None:
        self._errors.setdefault(rank, error)
        self.failed = True

    def _report_mismatch(self, calls: dict[int, Call], what: str) -> None:
        if not self._mismatches:
            (first, one), (second, other) = sorted(calls.items())
            self._mismatches.append(
                f"rank {first} called {describe_call(one)}, but rank {second} called {describe_call(other)}; "
                f"{what} in the group of {name_ranks(one.members)} must be the same on both"
            )
        self.failed = True

    def _describe_blocked(self) -> list[str]:
        blocked: list[tuple[int, str]] = []
        for (_, members, _), posted in self._open.items():
            absent = [rank for place, rank in enumerate(members) if place not in posted and rank in self._ports]
            ended = " before exiting" if all(rank in self._exits for rank in absent) else ""
            for place, (call, _) in posted.items():
                blocked.append(
                    (members[place], f"called {describe_call(call)}, but {name_ranks(absent)} did not{ended}")
                )
        for rank, request in self._waiting.items():
            if isinstance(request, StoreRequest):
                blocked.append((rank, f"waited for the store's key {request.key!r}, which no rank set"))
            for call in (call for call in self._receives[rank] if _awaits(request, call)):
                source = "any rank" if call.peer is None else f"rank {call.members[call.peer]}"
                text = f"waited at {call.site} for a message with tag {call.detail} from {source}, which sent none"
                blocked.append((rank, text))
        return _group_by_text(sorted(blocked))


def _awaits(request: Wait | StoreRequest, call: Call) -> bool:
    return isinstance(request, Wait) and request.number == call.number


def _group_by_text(texts: Iterable[tuple[int, str | None]]) -> list[str]:
    ranks: dict[str | None, list[int]] = defaultdict(list)
    for rank, text in texts:
        ranks[text].append(rank)
    return [f"{name_ranks(list(dict.fromkeys(some)))} {text}" for text, some in ranks.items()]
