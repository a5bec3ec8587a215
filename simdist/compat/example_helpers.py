"""Removed functions and classes that users' copies of the built-in methods of earlier releases import."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from simdist.errors import InputError
from simdist.optimizers.matrix_gather import Form, FullMatrixMixin
from simdist.parallelism import Values
from simdist.parallelism.grad_reduction import Reduction
from simdist.parallelism.local_step import GradientRule
from simdist.parallelism.replica import Replica
from simdist.parallelism.replica_statistics import average_models
from simdist.program import MeshShape
from simdist.schedules.pipeline.asynchronous import AsyncPipelineProgram
from simdist.workloads.module_adapter.probe import ProbeResult, probe_module


def reject_gradient_rule(rule: GradientRule | None, optimizer: str, schedule: str) -> None:
    """Raise InputError if the job has a gradient ``rule``, which a schedule with its own would otherwise ignore."""
    if rule is not None:
        raise InputError(
            f"optimizer.name: got SAM around {optimizer!r} with schedule {schedule!r}, which evaluates its own second "
            f"gradient; expected {optimizer!r} alone"
        )


def average_pushed_buffers(pushed: Mapping[str, Values]) -> Values:
    """Return the mean of the buffers that a server holds, given by sender."""
    return average_models(pushed.values())


def tracks_group_mean(reduction: Reduction) -> bool:
    """Return whether the compressor over replicas keeps a running mean of its ranks' states, as EF21 does."""
    method = reduction.chosen.replicas
    return method is not None and method.tracks_group_mean


class AsyncTrainer(AsyncPipelineProgram):
    """The training step of an asynchronous pipeline stage, on the replica of another program."""

    def __init__(self, replica: Replica, stash: bool) -> None:
        super().__init__(replica.job, stash)
        self.replica = replica


class _Distribution(FullMatrixMixin):
    def __init__(self, form: Form) -> None:
        self.form = form


def stack_multiple(form: Form, mesh: MeshShape) -> int:
    """Return the multiple to pad the number of matrices to, so that every worker processes equally many."""
    return _Distribution(form).multiple(mesh)


def check_form(form: Form, mesh: MeshShape) -> None:
    """Raise InputError if ``form`` is ``replicated`` but the mesh is sharded."""
    _Distribution(form).check((), "", mesh)


def probe_legacy_task(task: Any, *args: Any) -> ProbeResult:
    """Call ``probe_module`` for a task of release 2592e72, whose ``state_roots`` are named ``remembering``."""
    if not hasattr(task, "state_roots"):
        task.state_roots = task.remembering
    return probe_module(task, *args)
