"""MoDeST's sampling: which replicas train, aggregate and ping in each round, given the membership events."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from simdist._src.base.errors import InputError
from simdist._src.base.settings import PositiveFraction, PositiveInt, Settings
from simdist._src.base.settings.units import Seconds
from simdist._src.training.parallelism.job import Job
from simdist._src.training.schedules.local.membership import Membership

#: A replica that joins or leaves tells this many peers per member of a sample, as in the authors' code.
_NOTICES_PER_PARTICIPANT = 10


class SamplingSettings(Settings):
    """The rounds and roles of the schedule ``modest``, which inherits these settings.

    Attributes:
        every: Local steps per round.
        sample_size: Participants per round. Null is 10, or all replicas if there are fewer.
        aggregators: Members of the next sample that each receive all trained models and forward their average.
        success_fraction: Fraction of the sample whose models are averaged; the first in hash order that did not crash.
        aggregation_timeout: Time that aggregators wait if crashes leave fewer models than that.
        inactivity: Rounds after its last activity for which a crashed replica is still pinged.
        membership: Replicas that leave, crash and join. Its ``timeout`` is that of a ping.
    """

    every: PositiveInt = 10
    sample_size: PositiveInt | None = None
    aggregators: PositiveInt = 1
    success_fraction: PositiveFraction = 1.0
    aggregation_timeout: Seconds = 300.0
    inactivity: PositiveInt = 50
    membership: Membership | None = None

    def resolve_sample_size(self, replicas: int) -> int:
        """Return the number of participants per round, if enough replicas are present."""
        return self.sample_size or min(10, replicas)


class Probe(NamedTuple):
    """Replicas that are pinged at the same time, and those of them that answer."""

    pinged: tuple[int, ...]
    answering: tuple[int, ...]


class Handover(NamedTuple):
    """The communication at the end of a round. Replicas are listed in hash order.

    Attributes:
        uploaders: The round's participants that have not crashed.
        quorum: The uploaders whose models are averaged.
        times_out: Whether the aggregators get too few models, and wait for the aggregation timeout.
        aggregator_probes: The pings with which each uploader finds the aggregators.
        aggregators: The replicas that receive the trained models.
        survivors: The aggregators that do not crash before they have forwarded the average.
        participant_probes: The pings with which each survivor finds the next participants.
        participants: The sample of the next round.
        announcers: The replicas that leave or join.
        audience: The replicas that the announcers notify.
    """

    uploaders: tuple[int, ...]
    quorum: tuple[int, ...]
    times_out: bool
    aggregator_probes: tuple[Probe, ...]
    aggregators: tuple[int, ...]
    survivors: tuple[int, ...]
    participant_probes: tuple[Probe, ...]
    participants: tuple[int, ...]
    announcers: tuple[int, ...]
    audience: tuple[int, ...]


def order_by_hash(replicas: Iterable[int], seed: int, number: int) -> list[int]:
    """Return the replicas in the order in which round ``number`` samples them. A peer's id is ``<seed>/<replica>``."""
    return sorted(replicas, key=lambda i: hashlib.md5(f"{seed}/{i}-{number}".encode(), usedforsecurity=False).digest())


def probe_candidates(candidates: Sequence[int], alive: Collection[int], count: int) -> tuple[Probe, ...]:
    """Return the pings that find the first ``count`` live candidates. Each timeout causes a ping of the next one.

    >>> [probe.pinged for probe in probe_candidates([4, 2, 0, 3, 1], {0, 1, 4}, 3)]
    [(4, 2, 0), (3,), (1,)]
    """
    probes, start = [], 0
    while pinged := tuple(candidates[start : start + count]):
        probes.append(Probe(pinged, tuple(i for i in pinged if i in alive)))
        start, count = start + count, count - len(probes[-1].answering)
    return tuple(probes)


class SamplePlan:
    """The roles in all steps of a run. All replicas share one view of the population, so their samples agree.

    Attributes:
        trainers: For each step from 1, the participants that train in it.
        handovers: The communication after each step that ends a round.

    Raises:
        InputError: If the events are impossible, or crashes destroy every copy of the model.
    """

    def __init__(self, settings: SamplingSettings, job: Job) -> None:
        self._settings, self._seed, every = settings, job.seed, settings.every
        self._size = settings.resolve_sample_size(job.mesh.replicas)
        membership = settings.membership or Membership()
        trace = list(membership.trace_attendance(job.mesh.replicas, job.steps, job.seed, lambda t: t % every == 0))
        #: The view: the last round of activity of each replica that has joined and has not announced that it leaves.
        self._view = dict.fromkeys(trace[0][0], 0)
        sample = tuple(order_by_hash(trace[0][1].present, job.seed, 1)[: self._size])
        self.trainers: list[tuple[int, ...]] = []
        self.handovers: dict[int, Handover] = {}
        for step, (_, now) in enumerate(trace, 1):
            present = set(now.present)
            self.trainers.append(tuple(i for i in sample if i in present))
            if not self.trainers[-1]:
                raise InputError(
                    f"schedule.membership: got crashes of all {len(sample)} participants by step {step}, which loses "
                    "the model; expected fewer crashes, a larger schedule.sample_size or another seed"
                )
            if step % every == 0:
                members, then = trace[step] if step < job.steps else (now.present, now)
                self.handovers[step] = self._plan_handover(step, sample, present, set(members), set(then.present))
                sample = self.handovers[step].participants

    def list_holders(self, step: int) -> tuple[int, ...]:
        """Return the replicas that hold the newest model after ``step``."""
        return self.handovers[step].participants if step in self.handovers else self.trainers[step - 1]

    def _plan_handover(
        self, step: int, sample: Sequence[int], present: set[int], members: set[int], alive: set[int]
    ) -> Handover:
        """Update the view and return the communication after ``step``.

        Args:
            present: The replicas that are up during ``step``.
            members: Those that are up after it, once others have left and joined.
            alive: The members that do not crash in the next step.
        """
        settings, number, view = self._settings, step // self._settings.every, self._view
        view |= dict.fromkeys((*sample, *(members - present)), number)
        for leaver in present - members:
            del view[leaver]
        # A live replica stays a candidate, since it would announce itself again.
        oldest = number + 1 - settings.inactivity
        candidates = order_by_hash((i for i in view if i in members or view[i] >= oldest), self._seed, number + 1)
        aggregators = [i for i in candidates if i in members][: settings.aggregators]
        if alive.isdisjoint(aggregators):
            raise InputError(
                f"schedule.membership: got crashes of all aggregators ({', '.join(map(str, aggregators))}) in step "
                f"{step + 1}, which loses the model; expected more schedule.aggregators, fewer crashes or another seed"
            )
        # The tolerance keeps a product such as 0.29 x 100 from being rounded down.
        needed, uploaders = max(1, int(settings.success_fraction * len(sample) + 1e-9)), self.trainers[step - 1]
        ordered = tuple(i for i in candidates if i in alive)
        return Handover(
            uploaders=uploaders,
            quorum=uploaders[:needed],
            times_out=len(uploaders) < needed,
            aggregator_probes=probe_candidates(candidates, members, settings.aggregators),
            aggregators=tuple(aggregators),
            survivors=tuple(i for i in aggregators if i in alive),
            participant_probes=probe_candidates(candidates, alive, self._size),
            participants=ordered[: self._size],
            announcers=tuple(sorted(present ^ members)),
            audience=ordered[: _NOTICES_PER_PARTICIPANT * self._size] if present != members else (),
        )
