"""The training loop of every run: checkpoints, signals, retries and the final model."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch

from simdist._src.base.errors import InputError, SimdistError, WorkersLost
from simdist._src.base.machine.allocator import retain_freed_memory
from simdist._src.base.machine.limits import machine_memory
from simdist._src.base.machine.signals import allow_signals, is_interrupted, raise_if_interrupted
from simdist._src.runs.builders import should_stack
from simdist._src.runs.checkpointing import RunCheckpointer, RunRecord
from simdist._src.runs.event.record import EventRecord
from simdist._src.runs.final_model import FinalModel, export_final_model
from simdist._src.runs.lockstep.record import LockstepRecord
from simdist._src.runs.scenario.stacking import explain_unstacked
from simdist._src.runs.session import Session
from simdist._src.runs.storage.model_files import MODEL_FOLDER
from simdist._src.runs.storage.operation_log import write_program
from simdist._src.worker.program.mapped_tensors import keep_releasing_pages

#: Default for ``engine.retries``.
DEFAULT_RETRIES = 3
#: Parameter size in bytes above which page faults take a large part of a step.
_LARGE_MODEL = 2**26
#: Estimated peak memory of a step, as a multiple of one replica's parameter size.
_PEAK_COPIES = 12


def complete_run(session: Session) -> dict[str, Any]:
    """Train the run ``session`` to its end, save the results and final model, and return its ``summary.json`` data."""
    saver = RunCheckpointer(session)
    session.last_saved = lambda: saver.step
    session.is_saved_only_at_url = saver.is_only_at_url

    def attempt() -> tuple[FinalModel | None, int, dict[str, Any] | InputError | None]:
        with retain_freed_memory(_reuses_buffers(session)):
            model, peak = train(session, saver)
        # The node that holds the final model can be lost too.
        with keep_releasing_pages():
            state = None if model is None else _export(session, model)
        return model, peak + session.host.measure_remote_memory(), state

    model, peak, state = retry_on_worker_loss(session, attempt)
    sha256 = None if model is None else model.outline.sha256
    summary = session.save("stopped" if session.stopped else "done", sha256, peak)
    if state is not None and session.hooks.on_end is not None:
        session.hooks.on_end(state)
    return summary


def _export(session: Session, model: FinalModel) -> dict[str, Any] | InputError | None:
    """Save the final model as the scenario asks, and return its state dict if a callback wants it."""
    is_saved, warnings = export_final_model(session.scenario, model, session.recorder, session.stopped)
    for warning in warnings:
        session.log(warning)
    if is_saved:
        session.extra["saved_model"] = MODEL_FOLDER
    try:
        return None if session.hooks.on_end is None else model.read_state()
    except InputError as error:  # the run's losses are valid without a model
        return error


def train(session: Session, saver: RunCheckpointer) -> tuple[FinalModel | None, int]:
    """Train from the latest checkpoint, if any; return (the final model or None, the peak host memory in bytes).

    Raises:
        WorkersLost: if a worker's process dies.
        KeyboardInterrupt: if the run is interrupted before its last step, after its checkpoint has been saved.
    """
    scenario = session.scenario
    recorder = session.recorder
    uses_gpu = scenario.engine.device == "cuda"
    if uses_gpu and torch.cuda.is_initialized():  # an earlier run of this process may have needed more
        torch.cuda.reset_peak_memory_stats()
    with ExitStack() as resources:
        # Starting the workers can take minutes, and changes nothing in the run folder.
        with session.rebuild_history(), allow_signals():
            checkpoint = saver.load_latest()
            scales_loss = session.host.outline.scales_loss
            if scenario.engine.stacked and scenario.lockstep and not should_stack(scenario, scales_loss, checkpoint):
                session.log(explain_unstacked(scenario, scales_loss))
            record: RunRecord
            if scenario.lockstep:
                record = LockstepRecord(session, resources, checkpoint)
            else:
                record = EventRecord(session, resources)
            record.start(checkpoint, saver)
        if session.is_verbose and (used := record.engine.describe_resources()):
            session.log(f"{scenario.workers} workers in {used}")
        if checkpoint is not None and record.step != recorder.branch_step:  # nothing has interrupted a new branch
            session.log(f"resuming after step {record.step} from {checkpoint.folder.name}")
        recorder.record_code_changes(record.step, saver.changed_files)
        session.record_nodes(record.engine, record.step)
        session.warn_about_head_loss()
        try:
            _run_steps(record, saver)
        finally:
            session.extra |= record.finish()
            if scenario.schedule.timeless and session.has_stepped:
                recorder.check_not_moved()
                write_program(recorder.folder / "program.json", record.program)
        if uses_gpu:
            session.extra["peak_gpu_bytes"] = record.engine.peak_gpu_bytes()
        return record.collect_results()


def _reuses_buffers(session: Session) -> bool:
    """Return whether malloc should keep freed memory in this run, which avoids page faults but fragments the heap."""
    scenario = session.scenario
    if scenario.engine.stacked and (scenario.schedule.differs or not scenario.lockstep):
        return True
    size = session.host.outline.parameter_bytes
    return size > _LARGE_MODEL and _PEAK_COPIES * size * scenario.mesh.replicas < machine_memory() / 3


def _run_steps(record: RunRecord, saver: RunCheckpointer) -> None:
    """Train the run ``record`` until it ends or is stopped, writing checkpoints with ``saver`` when they are due."""
    session = record.session
    restored = record.step

    def must_stop() -> bool:
        # The folder's metadata already describes this attempt, so finish at least one step to have matching results.
        return is_interrupted() and record.step > restored

    def may_begin(step: int) -> bool:
        # Engines run ahead of the recorded step, but ``on_step`` must be able to stop the run before the next step.
        callback_done = session.hooks.on_step is None or (record.step == step - 1 and not session.stopped)
        return callback_done and not must_stop() and not saver.is_due(step - 1)

    def save() -> None:
        if 0 < record.step != saver.step and session.scenario.schedule.resumable:
            saver.save(record)

    try:
        while not session.stopped and record.advance(may_begin):
            interrupted = must_stop()
            if interrupted or session.stopped or saver.is_due(record.step):
                save()
            if interrupted and not session.stopped and record.step != session.scenario.steps:
                raise_if_interrupted()
    except BaseException as error:
        if not isinstance(error, SimdistError) and record.is_intact():
            save()
        raise


def retry_on_worker_loss[T](session: Session, attempt: Callable[[], T]) -> T:
    """Return ``attempt()``, calling it again when worker processes die, such as with a lost Ray node.

    The setting ``engine.retries`` limits the retries per checkpoint, so a run that makes progress can finish.

    Args:
        attempt: function that trains from the last checkpoint, or from step 1 if there is none. The result is bitwise
            identical either way.

    Raises:
        WorkersLost: if workers are lost again after the last retry.
    """
    configured = session.scenario.engine.retries
    retries = DEFAULT_RETRIES if configured is None else configured
    failures = Counter[int]()
    while True:
        try:
            return attempt()
        except WorkersLost as loss:
            raise_if_interrupted()  # the signal that stops this process often ends the workers too
            recoveries = session.extra.setdefault("recoveries", [])
            saved = session.last_saved()
            failures[saved] += 1
            if failures[saved] > retries:
                raise WorkersLost(f"{loss} (after {retries} restarts, the limit set by engine.retries)") from loss
            rows = session.recorder.steps
            recoveries.append({"after_step": rows[-1]["step"] if rows else 0, "reason": str(loss)})
            session.log(f"{loss}. Restarting from the last checkpoint (retry {failures[saved]} of {retries})")
