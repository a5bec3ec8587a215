"""Synchronous training with a gradient reduction in every step: DDP, FSDP or HSDP, depending on the mesh."""

from __future__ import annotations

from typing import ClassVar

from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.replica import TRAINING_FEATURES
from simdist._src.training.parallelism.replica import WorkerState as WorkerState
from simdist._src.training.parallelism.resharding.tensors import Grid, NoteFn
from simdist._src.training.parallelism.resharding.worker_states import reshard_worker_states
from simdist._src.training.schedules.base_program import ReplicaProgram
from simdist._src.training.schedules.schedule import Schedule, schedules


@schedules.register("every_step")
class EveryStep(Schedule):
    """Synchronous training: gradients are averaged over all workers in every step.

    Paper: None. This default schedule is plain DDP, FSDP or HSDP, depending on the mesh.

    Bytes: All gradients are all-reduced once per step, in the encoding that the setting ``wire.grads`` selects.

    Checked against: The collectives and trained parameters of PyTorch's DDP and FSDP2
    (``tests/training/parallelism/test_real_fsdp.py``).
    """

    name: str = "every_step"
    averages_exactly: ClassVar[bool] = True
    supports_stages: ClassVar[bool] = True
    compresses: ClassVar[bool] = True
    samples_once: ClassVar[bool] = True
    trains: ClassVar[frozenset[str]] = TRAINING_FEATURES

    def kind(self, step: int) -> None:
        """Return a key that is equal for steps with the same collectives: always None, as all steps here are alike."""

    def reshard(self, old: Job, new: Job, saved: Grid, initial: Grid, note: NoteFn) -> Grid:
        return reshard_worker_states(old, new, saved, initial, note)

    def program(self, job: Job) -> EveryStepProgram:
        return EveryStepProgram(job)


class EveryStepProgram(ReplicaProgram):
    """The training loop of each emulated rank in synchronous training, which updates the model in every step."""

    def ends_with_update(self, step: int) -> bool:
        return True
