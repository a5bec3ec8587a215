"""A plan: bytes, seconds and memory of a run whose model may fit no machine, from shapes alone.

The scenario's own worker programs, codecs, plans, network and clock are used; only tensors are replaced by meta tensors
(:mod:`simdist.engines.meta`). So a plan's ledger and times are those of the run, as far as nothing in it steers by
values; what a plan assumes there is said by :func:`simdist.linalg.control_flow.decide`.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from simdist.communication.descriptors import CollectiveOp, ComputeOp, SendOp, StepOps
from simdist.communication.ledger import Ledger
from simdist.engines.meta import META
from simdist.errors import InputError
from simdist.results.io.program_file import Recording
from simdist.results.io.step_columns import SPLIT
from simdist.runs.builders import build_job, fitted
from simdist.runs.clock_builders import build_compute
from simdist.runs.estimate.memory import PeakMemory, memory_of
from simdist.runs.estimate.steps import StepSeconds, of_each, of_one_for_all, shapes_suffice
from simdist.scenario import Scenario
from simdist.scenario.size_limits import check_size
from simdist.timing.compute.model import OPTIMIZER, PASSES
from simdist.timing.compute.useful_work import useful_seconds
from simdist.units import format_size, format_time

#: purposes under which gradient compressions compute
COMPRESSED = ("grad_reduce", "outer_sync")


@dataclass(frozen=True, eq=False)
class Planned:
    """What a scenario's first steps send and take.

    Attributes:
        parameters: numbers in the model.
        samples: examples in one worker's batch (for text: tokens), of which a step has ``accumulate``.
        counted: how much that is in the unit of its throughput, and the unit.
        recording: all that was asked for, as ``program.json`` has it.
        ops: descriptors of every step of one worker.
        times: of every step.
        ledger: all rows, with times.
        memory: of one worker.
        passes: when each forward and backward pass of the first step runs, from begin to end, in order.
        notes: lines that a user should read beside the numbers.
        otherwise: another format for gradients, and the seconds of a step with it, where that decides.
        bottleneck_bytes_per_step: bytes of all workers that cross the slow links; None if the network has none.
    """

    scenario: Scenario
    parameters: int
    samples: int
    counted: tuple[int, str]
    recording: Recording
    ops: Sequence[StepOps]
    times: Sequence[StepSeconds]
    ledger: Ledger
    memory: PeakMemory
    passes: Sequence[tuple[float, float]]
    notes: tuple[str, ...] = ()
    otherwise: tuple[str, float] | None = None
    bottleneck_bytes_per_step: float | None = None

    def __repr__(self) -> str:
        sent = math.fsum(self.sent.values())
        return (
            f"<plan of {self.scenario.name}: {self.scenario.workers} workers, {format_time(self.step_seconds)} a step, "
            f"in which each sends {format_size(sent)}; {format_size(self.memory.reserved())} of memory>"
        )

    @property
    def steps(self) -> int:
        """How many were planned."""
        return len(self.ops)

    @cached_property
    def step_seconds(self) -> float:
        """Simulated seconds of a step, on average over the steps."""
        return self.times[-1].simulated_seconds / self.steps

    @cached_property
    def split(self) -> dict[str, float]:
        """Seconds of an average step: computing, exposed and hidden communication (as ``steps.parquet`` has them)."""
        return {name: math.fsum(getattr(one, name) for one in self.times) / self.steps for name in SPLIT}

    @cached_property
    def phases(self) -> dict[str, float]:
        """Seconds of an average step from its start to the end of forward, on to that of backward, and the rest.

        Forward ends with its last computing, backward with its last computing or gradient reduction. They add up to the
        step where all workers begin it together.
        """
        names = (*PASSES, OPTIMIZER)
        return {name: math.fsum(one.phases[name] for one in self.times) / self.steps for name in names}

    @cached_property
    def collectives(self) -> dict[str, float]:
        """Collectives over each axis in an average step; those over replicas cross the slow links of HSDP."""
        axes = sorted({axis for one in self.times for axis in one.collectives})
        return {axis: sum(one.collectives[axis] for one in self.times) / self.steps for axis in axes}

    @cached_property
    def flops(self) -> dict[str, float]:
        """Operations of one worker in an average step, by purpose (:data:`COMPRESSED`: compression)."""
        found: dict[str, float] = defaultdict(float)
        for op in self._computing:
            found[op.purpose] += op.flops / self.steps
        return dict(found)

    @cached_property
    def busy(self) -> dict[str, float]:
        """Seconds that a worker of speed one computes in an average step, by purpose."""
        model = build_compute(self.scenario)
        found: dict[str, float] = defaultdict(float)
        for ops in self.ops:
            for (wave, item), seconds in model.step_seconds(ops).items():
                found[getattr(ops[wave][item], "purpose", "")] += seconds / self.steps
        return dict(found)

    @cached_property
    def compressing(self) -> float:
        """Seconds for which a worker of speed one encodes, decodes and compresses in an average step."""
        model = build_compute(self.scenario)
        coding = (
            model.roofline(work)
            for ops in self.ops
            for wave in ops
            for op in wave
            if isinstance(op, CollectiveOp | SendOp)
            for work in (op.encode, op.decode)
            if work is not None
        )
        return math.fsum(self.busy.get(purpose, 0.0) for purpose in COMPRESSED) + math.fsum(coding) / self.steps

    @cached_property
    def sent(self) -> dict[tuple[str, str], float]:
        """Bytes that one worker sends in an average step, on average over the workers, by (purpose, axis)."""
        found: dict[tuple[str, str], float] = defaultdict(float)
        columns = self.ledger.columns()
        for purpose, axis, size in zip(columns["purpose"], columns["axis"], columns["sent_bytes_total"], strict=True):
            assert isinstance(size, int)
            found[str(purpose), str(axis)] += size / self.steps / self.scenario.workers
        return dict(found)

    @cached_property
    def utilisation(self) -> float:
        """Share (0 to 1) of an average step in which workers run the model forward and backward."""
        useful = useful_seconds(self.ops, build_compute(self.scenario)) / self.steps
        return useful / self.step_seconds if self.step_seconds else 0.0

    @property
    def _computing(self) -> Iterator[ComputeOp]:
        return (op for ops in self.ops for wave in ops for op in wave if isinstance(op, ComputeOp))

    def to_dict(self) -> dict[str, Any]:
        """Return everything for ``plan.json``."""
        return {
            "name": self.scenario.name,
            "workers": self.scenario.workers,
            "steps": self.steps,
            "parameters": self.parameters,
            "samples_per_worker": self.samples,
            "step_seconds": self.step_seconds,
            "step_seconds_with": {f"wire.grads={self.otherwise[0]}": self.otherwise[1]} if self.otherwise else {},
            **self.split,
            "compute_utilisation": self.utilisation,
            "phase_seconds": self.phases,
            "busy_seconds": self.busy,
            "collectives": self.collectives,
            "flops": self.flops,
            "bottleneck_bytes_per_step": self.bottleneck_bytes_per_step,
            "sent_bytes_per_worker": math.fsum(self.sent.values()),
            "sent_bytes_total": math.fsum(self.sent.values()) * self.scenario.workers,
            "sent": [
                {
                    "purpose": purpose,
                    "axis": axis,
                    "bytes_per_worker": size,
                    "bytes_total": size * self.scenario.workers,
                }
                for (purpose, axis), size in self.sent.items()
            ],
            "memory": self.memory.to_dict(),
            "ledger_sha256": self.ledger.sha256(),
        }


def plan(scenario: Scenario) -> Planned:
    """Plan a scenario's ``steps`` first steps: nothing is trained, allocated or drawn.

    Raises:
        InputError: for a scenario that cannot be run, or not from shapes alone, with the reason.
    """
    if not scenario.schedule.timeless:
        raise InputError(
            f"schedule.name: got {scenario.schedule.name!r}, whose workers take what arrives first, so that they have "
            "no steps in common to plan; expected a schedule such as 'every_step' or 'gossip', or a small model's run"
        )
    check_size(scenario, planned=True)
    with shapes_suffice(scenario):
        task = scenario.workload.build(scenario.seed, scenario.torch_dtype, META)
    job = build_job(scenario, fitted(scenario, task), planned=True)
    follow = of_one_for_all if scenario.schedule.uniform else of_each
    recording, ops, times, ledger, passes, held, slow, notes = follow(scenario, job)
    memory = memory_of(scenario, task, job.layout(), held, ops)
    parameters = sum(math.prod(param.shape) for unit in task.units for param in unit.params)
    sizes = parameters, task.samples_per_step, task.counted
    notes = (*job.notes, *notes)
    return Planned(
        scenario, *sizes, recording, ops, times, ledger, memory, passes, notes, bottleneck_bytes_per_step=slow
    )
