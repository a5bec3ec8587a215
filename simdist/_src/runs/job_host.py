"""The holder of a run's model and data, through which the driver asks whatever depends on them.

:class:`LocalJobHost` holds them in the calling process. On a cluster, :mod:`simdist._src.runs.remote_job_host` keeps
one in an actor instead.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Concatenate, ParamSpec, TypeVar

from simdist._src.engines.engine import Engine
from simdist._src.engines.event.engine import EventEngine
from simdist._src.runs.batch_split import count_micro_batches
from simdist._src.runs.builders import build_engine, build_event_engine
from simdist._src.runs.data_partition import describe_partition
from simdist._src.runs.final_model import FinalModel, LocalFinalModel
from simdist._src.runs.process_memory import count_parameter_bytes
from simdist._src.runs.resharding import ConvertedStates, convert_states
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.stored_models import describe_model
from simdist._src.runs.start_state import StartState, describe_start
from simdist._src.runs.storage.checkpoints import Checkpoint
from simdist._src.training.schedules import Job

P = ParamSpec("P")
T = TypeVar("T")


@dataclass(frozen=True)
class JobOutline:
    """What a run records about its job, as plain data, so that it can be saved after the job's host is lost.

    Attributes:
        notes: the messages to show before the first step.
        data_hash, shares_module: those of the task.
        pads_stacks: whether the workers' stacks of matrices are padded.
        scales_loss: whether the job has loss scaling.
        parameter_bytes: the size of one replica's parameters.
        start: the initial model.
        model, partition: entries of ``environment.json``.
        sizes: the entries of ``summary.json`` on parameters and batches.
        epochs_per_step: the share of the training data that a step reads, or None if the data has no known size.
        privacy: its entry on privacy, by whether the run has changed its mesh.
    """

    notes: tuple[str, ...]
    data_hash: str
    shares_module: bool
    pads_stacks: bool
    scales_loss: bool
    parameter_bytes: int
    start: StartState
    model: Mapping[str, Any]
    partition: Mapping[str, Any]
    sizes: Mapping[str, Any]
    epochs_per_step: float | None
    privacy: Mapping[bool, Mapping[str, Any]]


class JobHost(ABC):
    """The holder of the job of a run of ``scenario``."""

    scenario: Scenario
    outline: JobOutline

    def add_notes(self, *notes: str) -> None:
        """Add messages to those of the :attr:`outline`."""
        self.outline = replace(self.outline, notes=(*self.outline.notes, *notes))

    def measure_remote_memory(self) -> int:
        """Return the peak bytes of the process that holds the job, or 0 if that is this one."""
        return 0

    @abstractmethod
    def call(self, function: Callable[Concatenate[Scenario, Job, P], T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Return ``function(scenario, job, ...)``. The function, its arguments and its result must be picklable."""

    @abstractmethod
    def pad_stacks(self) -> None:
        """Pad the stacks as they are in the checkpoint that the run continues."""

    @abstractmethod
    def build_engine(self, ray_address: str | None, squeeze: bool, checkpoint: Checkpoint | None) -> Engine:
        """See :func:`simdist._src.runs.builders.build_engine`."""

    @abstractmethod
    def build_event_engine(self, ray_address: str | None, squeeze: bool) -> EventEngine:
        """See :func:`simdist._src.runs.builders.build_event_engine`."""

    @abstractmethod
    def convert_states(self, checkpoint: Checkpoint, engine: Engine) -> ConvertedStates:
        """See :func:`simdist._src.runs.resharding.convert_states`."""

    @abstractmethod
    def collect_model(self, engine: Engine | EventEngine) -> FinalModel | None:
        """Take the final parameters from the workers. Return None if they have none."""


class LocalJobHost(JobHost):
    """A job in this process, whose ``place`` messages name."""

    def __init__(self, scenario: Scenario, job: Job, place: str = "the driver") -> None:
        self.scenario = scenario
        self.job = job
        self.outline = JobOutline(
            notes=job.notes,
            data_hash=job.task.data_hash,
            shares_module=job.task.shares_module,
            pads_stacks=job.pads_stacks,
            scales_loss=job.precision.loss_scale is not None,
            parameter_bytes=count_parameter_bytes(scenario, job),
            start=describe_start(scenario, job.task, place),
            model=describe_model(scenario),
            partition=describe_partition(scenario, job.task),
            sizes=_summarize_sizes(scenario, job),
            epochs_per_step=None if job.task.sampler is None else job.task.sampler.epochs_per_step,
            privacy={changed: _summarize_privacy(scenario, job, changed) for changed in (False, True)},
        )

    def call(self, function: Callable[Concatenate[Scenario, Job, P], T], *args: P.args, **kwargs: P.kwargs) -> T:
        return function(self.scenario, self.job, *args, **kwargs)

    def adopt_engine(self, scenario: Scenario) -> None:
        """Replace the scenario by one that has the automatic settings of ``engine`` resolved."""
        self.scenario = scenario
        if scenario.engine.compile:
            self.job = replace(self.job, compiles=True)

    def pad_stacks(self) -> None:
        self.job = replace(self.job, pads_stacks=True)
        self.outline = replace(self.outline, pads_stacks=True)

    def build_engine(self, ray_address: str | None, squeeze: bool, checkpoint: Checkpoint | None) -> Engine:
        return build_engine(self.scenario, self.job, ray_address, squeeze, checkpoint)

    def build_event_engine(self, ray_address: str | None, squeeze: bool) -> EventEngine:
        return build_event_engine(self.scenario, self.job, ray_address, squeeze)

    def convert_states(self, checkpoint: Checkpoint, engine: Engine) -> ConvertedStates:
        return convert_states(self.scenario, self.job, checkpoint, engine)

    def collect_model(self, engine: Engine | EventEngine) -> FinalModel | None:
        values = engine.parameters()
        return None if values is None else LocalFinalModel(self.job.task, values)


def _summarize_sizes(scenario: Scenario, job: Job) -> dict[str, Any]:
    specs = [param for unit in job.task.units for param in unit.params]
    parameters = sum(math.prod(spec.shape) for spec in specs)
    trained = sum(math.prod(spec.shape) for spec in specs if spec.trained)
    return {
        "parameters": parameters,
        **({"trained_parameters": trained} if trained < parameters else {}),
        "global_batch": round(job.task.samples_per_step * count_micro_batches(scenario)),
        "batch_unit": job.task.unit,
        **({"unequal_batches": True} if job.task.differs_from_plan else {}),
    }


def _summarize_privacy(scenario: Scenario, job: Job, mesh_changed: bool) -> dict[str, Any]:
    if scenario.privacy is None:
        return {}
    from simdist._src.runs.privacy_accounting import summarize_privacy

    return summarize_privacy(scenario, job, mesh_changed)
