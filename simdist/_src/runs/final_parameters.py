"""Loading a finished run's final model from ``RUN/model`` or its checkpoint."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.engines.event.step_boundary import Snapshot, is_finished_at
from simdist._src.models.lora import load_adapter
from simdist._src.models.module_adapter.module_task import ModuleTask
from simdist._src.runs.builders import build_engine, build_event_engine, build_job, build_task
from simdist._src.runs.checkpointing import get_saved_parts
from simdist._src.runs.event.record import run_to_boundary
from simdist._src.runs.final_model import load_saved_model, to_state_dict
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.stored_models import restore_model
from simdist._src.runs.storage.checkpoints import CheckpointManager
from simdist._src.runs.storage.migration.checkpoint_states import upgrade_states
from simdist._src.runs.storage.model_files import ADAPTER_FILE
from simdist._src.runs.storage.schemas import read_summary
from simdist._src.runs.user_state import preserve_user_state


@preserve_user_state()
def load_state_dict(folder: Path, settings: Mapping[str, Any], get_scenario: Callable[[], Scenario]) -> dict[str, Any]:
    """Return the state dict of the final model of the run in ``folder``.

    Args:
        settings: the run's scenario as plain data.
        get_scenario: returns the run's scenario. Called only if the model must be built, since it imports user code.

    Raises:
        InputError: if the run saved neither its model nor a checkpoint of its last step.
    """
    if not (state := load_saved_model(folder) or _load_adapted_model(folder, get_scenario)):
        return load_final_parameters(folder, get_scenario())
    return state


def _select_inline(scenario: Scenario, device: str) -> Scenario:
    """Return the scenario on the inline engine, without the note on dropped settings that a user's choice gets."""
    return override(
        scenario, {"engine": scenario.engine.model_dump(include={"threads", "lockstep"}) | {"device": device}}
    )


def _load_adapted_model(folder: Path, get_scenario: Callable[[], Scenario]) -> dict[str, Tensor] | None:
    """Return the state dict of the pretrained model with the run's adapter, or None unless only that was saved."""
    if not (weights := load_saved_model(folder, ADAPTER_FILE)):
        return None
    task = build_task(_select_inline(restore_model(get_scenario(), folder), "cpu"))
    if not (isinstance(task, ModuleTask) and task.saves_adapter_only):
        return None
    load_adapter(task.module, weights)
    return dict(task.module.state_dict())


@preserve_user_state()
def load_final_parameters(folder: Path, scenario: Scenario) -> dict[str, Tensor]:
    """Return the state dict of a run's final model, loaded from the checkpoint of its last step.

    Args:
        scenario: the scenario of the run in ``folder``.

    Raises:
        InputError: if the last step has no checkpoint. The message names the setting to change.
    """
    steps = read_summary(folder).get("steps", 0)
    checkpoint = CheckpointManager(folder, {}, {}, 1).latest(lambda message: None)
    if checkpoint is None or checkpoint.step != steps:
        raise InputError(
            f"got {str(folder)!r}, which has no saved parameters for its last step {steps}; expected "
            f"checkpoint.save_model=true, or a run with checkpoint.every={steps}, or another divisor of its step "
            "count. The parameters are still available in the process that ran it"
        )
    log = checkpoint.recorded.program
    if isinstance(log, EventLog) and scenario.schedule.timeless and not is_finished_at(log, steps):
        raise InputError(
            f"got {str(folder)!r}, whose workers were saved beyond its last step {steps}; expected a run that has a "
            "final model. simdist.resume(run, on_step=lambda row: True) stops it with one after the next step"
        )
    scenario = restore_model(scenario, folder)
    if not scenario.engine.stacked:  # states are saved per worker, so the inline engine can load them
        scenario = _select_inline(scenario, scenario.engine.device)
    if not torch.cuda.is_available():  # a GPU run's checkpoint also loads on the CPU
        scenario = override(scenario, {"engine.device": "cpu"})
    job = replace(build_job(scenario, build_task(scenario)), pads_stacks=checkpoint.pads_stacks)
    if isinstance(log, EventLog):
        snapshot = Snapshot(get_saved_parts(checkpoint), EventLog(scenario.workers), replay=False)
        with build_event_engine(scenario, job) as workers:
            run_to_boundary(workers, scenario.mesh.shape, snapshot, 0)
            stored = workers.parameters()
    else:
        with build_engine(scenario, job, checkpoint=checkpoint) as engine:
            engine.restore(upgrade_states(checkpoint, engine, job)[0], checkpoint.step)
            stored = engine.parameters()
    if stored is None:
        raise InputError(f"got {str(folder)!r}, whose workers return no parameters(); expected one that returns them")
    return to_state_dict(job.task, stored)
