"""``simdist resume``: continuation of an interrupted or failed run, or extension of a finished one."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack, suppress
from copy import deepcopy
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError, format_command
from simdist._src.base.files.folder_format import check_folder
from simdist._src.base.machine.signals import handle_signals
from simdist._src.base.machine.terminal import print_notice
from simdist._src.base.settings.registry import MAIN
from simdist._src.models.data.python_sources import describe_expected_data
from simdist._src.runs.callbacks import NO_CALLBACKS, RunCallbacks
from simdist._src.runs.data_partition import keep_shard_count, update_partition_record
from simdist._src.runs.engine_choice import recall_engine, set_engine
from simdist._src.runs.host_choice import open_job
from simdist._src.runs.job_host import JobHost
from simdist._src.runs.observers import RunObserver
from simdist._src.runs.progress import show_loading
from simdist._src.runs.resume_hint import format_resume_command
from simdist._src.runs.resume_validation import BATCH_KEYS, EXECUTION_SECTIONS, TIMING_SECTIONS, is_mesh_key
from simdist._src.runs.runner import execute_run, run
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.loading import load_scenario, override
from simdist._src.runs.scenario.stored_models import restore_model
from simdist._src.runs.start_state import StartState, pin_commits, review_resumed_start
from simdist._src.runs.storage.checkpoints import CheckpointManager, has_padded_states
from simdist._src.runs.storage.launched_scripts import is_launched
from simdist._src.runs.storage.migration.data_hashes import explain_old_hash
from simdist._src.runs.storage.operation_log import ProgramFile, read_program
from simdist._src.runs.storage.output_folder import detect_folder_kind, is_vacant, keep_job_results, lock_folder
from simdist._src.runs.storage.recorder import Recorder
from simdist._src.runs.storage.schemas import Environment, read_json, read_summary, read_yaml
from simdist._src.runs.stored_defaults import StoredDefaults
from simdist._src.runs.sweep.runner import is_point_finished
from simdist._src.runs.user_code import (
    CodeChanges,
    compare_user_code,
    describe_user_code,
    pin_user_code,
    watch_user_code,
)
from simdist._src.runs.user_state import preserve_user_state
from simdist._src.training.schedules import Job


def resume(
    folder: Path,
    changes: Mapping[str, Any],
    progress: bool | RunObserver = True,
    ray_address: str | None = None,
    hooks: RunCallbacks = NO_CALLBACKS,
) -> bool:
    """Resume a run from its last intact checkpoint, or from step 1 if it has none.

    On the same mesh, the result is bitwise identical to that of an uninterrupted run.

    Args:
        folder: the run folder.
        changes: overrides by dotted key. Only ``steps``, execution settings (such as ``engine``) and ``network``,
            ``compute`` and ``overlap`` may change. The last three also recompute the completed steps' simulated times.
            ``mesh``, ``workload.batch`` and ``accumulate`` may change if the global batch size stays the same.
        progress, ray_address, hooks: see :func:`simdist._src.runs.runner.run`.

    Returns:
        False if the run had already finished, and True otherwise.

    Raises:
        InputError: if ``folder`` is not a run folder or is in use, a key may not change, or the data has changed.
        RunError: if the run fails again.
    """
    if (kind := detect_folder_kind(folder)) != "run":
        plan = " but a plan" if kind == "plan" else ""
        raise InputError(
            f"got {str(folder)!r}, which is not a run folder{plan}; expected a folder written by `simdist run`"
        )
    check_folder(folder)
    if is_launched(read_yaml(folder / "scenario.yaml")):
        raise InputError(
            f"got {str(folder)!r}, the run of a launched script, whose state only the script can save; expected the "
            "run of a scenario. Use `simdist launch` with the script's own option to load its checkpoint, or start "
            f"over with `{format_command('run', hooks.display_name(folder))}`"
        )
    sections = (*EXECUTION_SECTIONS, *TIMING_SECTIONS, "steps")
    for key in changes:
        if key.partition(".")[0] not in sections and not is_mesh_key(key):
            raise InputError(
                f"--set: got {key!r}, which cannot change when resuming; expected keys of "
                f"{', '.join((*sections, 'mesh', *BATCH_KEYS))}"
            )
    keep_job_results(folder)
    with lock_folder(folder):
        scenario = override(load_scenario(str(folder / "scenario.yaml")), changes)
        try:
            return resume_locked(
                folder, scenario, progress=progress, ray_address=ray_address, hooks=hooks, changes=changes
            )
        except KeyboardInterrupt as error:
            if error.args:  # the run has described what it saved
                raise
            command = format_resume_command(folder, scenario, hooks.display_name, ray_address, hooks.track, changes)
            raise KeyboardInterrupt(f"interrupted; `{command}` resumes the run") from None


def start_or_resume(scenario: Scenario, folder: Path, **options: Any) -> bool:
    """Start the run of ``scenario`` in ``folder``, or resume it there. Return False if it had already finished.

    With ``simdist run --resume``, a scheduler can thus repeat one command until the run is finished.

    Args:
        options: see :func:`simdist._src.runs.runner.run`.

    Raises:
        InputError: if the folder holds anything else. Only settings of the execution, such as ``engine``, may differ.
    """
    if not folder.is_dir() or is_vacant(folder):
        run(scenario, folder, **options)
        return True
    check_folder(folder)
    keep_job_results(folder)
    with lock_folder(folder):
        stored = StoredDefaults(folder)
        scenario = override(scenario, stored.find_overrides(scenario))
        for note in stored.describe():
            print_notice(note)
        if not is_point_finished(folder.resolve(), scenario.to_dict()):
            return resume_locked(folder, scenario, **options)
        with preserve_user_state(), open_job(restore_model(scenario, folder), options.get("ray_address")) as (host, _):
            _compare_data(folder, host, read_json(folder / "environment.json", Environment))
        return False


@handle_signals()
@watch_user_code()
@preserve_user_state()
def resume_locked(
    folder: Path,
    scenario: Scenario,
    *,
    progress: bool | RunObserver = True,
    ray_address: str | None = None,
    hooks: RunCallbacks = NO_CALLBACKS,
    changes: Mapping[str, Any] = {},
) -> bool:
    """Resume the run in ``folder`` with ``scenario``. The caller must hold the folder's lock; see :func:`resume`."""
    summary = read_summary(folder)
    if summary.get("status") == "done":
        if scenario.steps <= summary.get("steps", 0):
            return False
        if CheckpointManager(folder, {}, {}, 1).latest(lambda message: None) is None:
            advice = "with checkpoint.every set if you may extend it later"
            if reason := scenario.schedule.explain_fixed_steps():
                advice = f"because {scenario.schedule.name!r} cannot be extended even with a checkpoint: {reason}"
            raise InputError(
                f"steps: got {scenario.steps} for {str(folder)!r}, which ended after {summary.get('steps')} steps "
                f"without a checkpoint to resume from; expected a new run, {advice}"
            )
    if ray_address is not None and scenario.engine.name != "ray":
        raise InputError(f"--ray-address: got an address with engine {scenario.engine.name!r}; expected --engine ray")
    scenario = restore_model(scenario, folder)
    environment = read_json(folder / "environment.json", Environment)
    scenario = set_engine(scenario, recall_engine(scenario, read_yaml(folder / "scenario.yaml").get("engine") or {}))
    scenario = _keep_lockstep(keep_shard_count(scenario, environment), folder)
    with ExitStack() as resources:
        with show_loading(progress is True):
            pin_user_code(scenario.to_dict())
            host, simulator = resources.enter_context(open_job(pin_commits(scenario), ray_address))
            if has_padded_states(folder, scenario.mesh.replicas, scenario.mesh.shards):
                host.pad_stacks()
        environment = _compare_data(folder, host, environment)
        recorder = _prepare_folder(folder, host, environment, summary)
        execute_run(host, simulator, recorder, progress, ray_address, hooks, changes=changes)
    return True


def _compare_data(folder: Path, host: JobHost, environment: Mapping[str, Any]) -> dict[str, Any]:
    """Return the environment with the data's current hash and partition. Raise InputError if either has changed."""
    recorded = environment.get("data_sha256")
    current = host.outline.data_hash
    if recorded != current:
        written = (folder / "environment.json").stat().st_mtime
        if (note := host.call(_explain_old_hash, written, environment)) is None:
            raise InputError(
                f"got {str(folder)!r}, whose data has changed since the run started (sha256 {str(recorded)[:16]}, now "
                f"{current[:16]}); expected {describe_expected_data(host.scenario.workload)}, or a new run"
            )
        host.add_notes(note)
        environment = {**environment, "data_sha256": current, "original_data_sha256": recorded}
    return update_partition_record(host.outline.partition, environment)


def _explain_old_hash(scenario: Scenario, job: Job, written: float, environment: Mapping[str, Any]) -> str | None:
    return explain_old_hash(written, scenario.to_dict()["workload"], job.task, environment)


def _prepare_folder(
    folder: Path, host: JobHost, environment: Mapping[str, Any], summary: Mapping[str, Any]
) -> Recorder:
    """Add warnings about changed code and models to the job's notes, and return the recorder of the resumed run."""
    scenario = host.scenario
    code = compare_user_code(environment, scenario.to_dict())
    may_differ = code.certain or code.doubts or summary.get("steps") == 0
    if may_differ and CheckpointManager(folder, {}, {}, 1).latest(lambda message: None) is None:
        environment = {**environment, **describe_user_code(scenario.to_dict())}  # every step will run the new code
        code = CodeChanges()
    # An edited file is reported by its path when the checkpoint is loaded.
    changed = [key for key, names in code.certain.items() if names or key.startswith(f"{MAIN}:")]
    remarks = [*(f"{code.describe(key)} since the run started" for key in changed), *code.doubts]
    host.add_notes(*(f"warning: {remark}" for remark in remarks))
    environment = _compare_start(folder, host, environment)
    recorder = Recorder(folder)
    # A run that restarts from step 1 may use a different seed.
    environment = {**environment, "seed": scenario.seed, "notes": list(host.outline.notes)}
    outdated = (
        summary.get("status") == "done" or read_yaml(folder / "scenario.yaml").get("mesh") != scenario.to_dict()["mesh"]
    )
    recorder.prepare_resume(scenario.to_yaml(), environment, further=outdated, changed_code=changed)
    return recorder


def _compare_start(folder: Path, host: JobHost, environment: Mapping[str, Any]) -> dict[str, Any]:
    """Add warnings about a changed model or library to the job's notes, and return the environment with its start."""
    stored = StartState.from_environment(environment)
    own = host.outline.start
    model = deepcopy(host.outline.model)
    if stored is not None and not own.list_changed(stored) and own.libraries == stored.libraries:
        return {**environment, **model}
    if CheckpointManager(folder, {}, {}, 1).latest(lambda message: None) is None:  # every step runs again
        return {**environment, **model, **own.to_environment()}
    if stored is None:  # the run may have started from another commit
        model.get("model", {}).pop("commits", None)
    else:
        host.add_notes(*review_resumed_start(stored, own))
    return {**environment, **model}


def _keep_lockstep(scenario: Scenario, folder: Path) -> Scenario:
    """Return ``scenario`` with the kind of engine that wrote the checkpoints, if it leaves that choice open."""
    for file in folder.glob("checkpoints/*/program.json") if scenario.engine.lockstep is None else ():
        with suppress(InputError):  # a damaged checkpoint is reported when it is loaded
            lockstep = isinstance(read_program(file), ProgramFile)
            return scenario if lockstep == scenario.lockstep else override(scenario, {"engine.lockstep": lockstep})
    return scenario
