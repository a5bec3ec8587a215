"""``simdist resume``: continuation of an interrupted or failed run, or extension of a finished one."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from simdist.compat.resumed_inputs import CORPUS_NOTE, find_former_defaults, matches_old_corpus_hash
from simdist.errors import InputError
from simdist.results.io.checkpoints import Checkpoints
from simdist.results.io.output_folder import held, kind_of
from simdist.results.io.recorder import Recorder
from simdist.results.io.schemas import Environment, read_json
from simdist.runs.callbacks import NOBODY, Hooks
from simdist.runs.observers import Watch
from simdist.runs.preparation import prepare_run
from simdist.runs.resume_validation import HOW, SECONDS
from simdist.runs.runner import drive
from simdist.runs.session import Publish
from simdist.runs.sweep.runner import read_summary
from simdist.scenario.loading import load_scenario, override

if TYPE_CHECKING:
    from simdist.scenario import Scenario


def resume(
    folder: Path,
    changes: Mapping[str, Any],
    progress: bool | Watch = True,
    ray_address: str | None = None,
    publish: Publish = lambda folder: None,
    shown: Callable[[Path], str] = str,
    hooks: Hooks = NOBODY,
) -> bool:
    """Resume a run from its last intact checkpoint, or from step 1 if it has none.

    The result is bitwise identical to that of an uninterrupted run.

    Args:
        folder: the run folder.
        changes: overrides by dotted key. Only execution settings, ``steps`` and timing settings may change. Changing
            timing settings retimes the completed steps.
        progress, ray_address, publish, shown, hooks: see :func:`simdist.runs.runner.run`.

    Returns:
        False if the run had already finished, and True otherwise.

    Raises:
        InputError: if ``folder`` is not a run folder or is in use, a key may not change, or the data has changed.
        RunError: if the run fails again.
    """
    if kind_of(folder) != "run":
        raise InputError(f"got {str(folder)!r}, which is not a run folder; expected a folder written by `simdist run`")
    sections = (*HOW, *SECONDS, "steps")
    for key in changes:
        if key.partition(".")[0] not in sections:
            raise InputError(
                f"--set: got {key!r}, which cannot change when resuming; expected keys of {', '.join(sections)}"
            )
    with held(folder):
        scenario = override(load_scenario(str(folder / "scenario.yaml")), changes)
        return go_on(
            folder,
            scenario,
            progress=progress,
            ray_address=ray_address,
            publish=publish,
            shown=shown,
            hooks=hooks,
        )


def go_on(
    folder: Path,
    scenario: Scenario,
    *,
    progress: bool | Watch = True,
    ray_address: str | None = None,
    publish: Publish = lambda folder: None,
    shown: Callable[[Path], str] = str,
    hooks: Hooks = NOBODY,
) -> bool:
    """Resume the run in ``folder`` with ``scenario``. The caller must hold the folder's lock; see :func:`resume`."""
    summary = read_summary(folder)
    if summary.get("status") == "done":
        if scenario.steps <= summary.get("steps", 0):
            return False
        if Checkpoints(folder, {}, {}, 1).latest(lambda message: None) is None:
            raise InputError(
                f"steps: got {scenario.steps} for {str(folder)!r}, which ended after {summary.get('steps')} steps "
                "without a checkpoint to resume from; expected a new run, with checkpoint.every set if you may "
                "extend it later"
            )
    if ray_address is not None and scenario.engine.name != "ray":
        raise InputError(f"--ray-address: got an address with engine {scenario.engine.name!r}; expected --engine ray")
    if former := find_former_defaults(folder, scenario.to_dict()):
        scenario = override(scenario, former)
    job, pricer = prepare_run(scenario)
    task = job.task
    environment = read_json(folder / "environment.json", Environment)
    recorded = environment.get("data_sha256")
    if recorded != task.data_hash and not matches_old_corpus_hash(scenario.to_dict()["workload"], recorded):
        raise InputError(
            f"got {str(folder)!r}, whose data has changed since the run started (sha256 {str(recorded)[:16]}, now "
            f"{task.data_hash[:16]}); expected the same files, or a new run"
        )
    if recorded != task.data_hash:
        job = replace(job, notes=(*job.notes, CORPUS_NOTE))
        environment = {**environment, "data_sha256": task.data_hash, "original_data_sha256": recorded}
    recorder = Recorder(folder)
    # A run that restarts from step 1 may use a different seed.
    environment = {**environment, "seed": scenario.seed, "notes": list(job.notes)}
    recorder.begin_again(scenario.to_yaml(), environment, further=summary.get("status") == "done")
    drive(scenario, job, pricer, recorder, progress, ray_address, publish, shown=shown, hooks=hooks)
    return True
