"""The final model of a run: its state dict, and its safetensors file in ``RUN/model``."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor

from simdist.compat.parameter_names import add_stored_names
from simdist.errors import InputError, RunError
from simdist.program.mapped_tensors import is_mapped
from simdist.results.io.atomic import atomic_file_set
from simdist.results.io.checkpoints import FOLDER
from simdist.results.io.model_files import ADAPTER_FILE, MODEL_FOLDER, WEIGHTS_FILE, WEIGHTS_PATH
from simdist.results.io.schemas import read_summary

if TYPE_CHECKING:
    from simdist.runs.session import Session
    from simdist.workloads.workload import Task


def export_final_model(session: Session, values: dict[str, Tensor]) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Save the final model if the scenario asks for it, and by default if there are several.

    Args:
        values: the parameters and mutable buffers that the engine returned.

    Returns:
        The parameters as the workers store them, and the model's state dict.

    Raises:
        RunError: if the weights cannot be written.
    """
    scenario, task, folder = session.scenario, session.job.task, session.recorder.folder
    params = _list_parameter_names(task)
    buffers = task.buffers().keys() - params
    if missing := (params | buffers) - values.keys():
        session.log(
            f"warning: the final model has the initial value of {min(missing)!r}, because parameters() of schedule "
            f"{scenario.schedule.name!r} does not return it"
        )
    own, further = _split_models(values, params | buffers)
    state = to_state_dict(task, own)
    weights_file = ADAPTER_FILE if task.saves_adapter_only else WEIGHTS_FILE
    requested = scenario.checkpoint.save_model
    if (scenario.workload.saves_model or further) if requested is None else requested:
        session.recorder.check_not_moved()
        (folder / MODEL_FOLDER).mkdir(exist_ok=True)
        with atomic_file_set(folder / MODEL_FOLDER, last=weights_file) as draft:
            if not task.saves_adapter_only:
                _write_weights(state, draft / WEIGHTS_FILE, session.log)
            task.save_config(draft)
            for name, model in further.items():
                _write_weights(to_state_dict(task, model), draft / f"{name}.safetensors", session.log)
            for path in draft.rglob(ADAPTER_FILE):
                path.chmod(draft.stat().st_mode & 0o666)
            # Named adapters are folders, which cannot replace those of an earlier step.
            for path in filter(Path.is_dir, draft.iterdir()):
                shutil.rmtree(folder / MODEL_FOLDER / path.name, ignore_errors=True)
        session.extra["saved_model"] = MODEL_FOLDER
    elif (folder / (saved := f"{MODEL_FOLDER}/{weights_file}")).exists():
        session.log(f"warning: {saved} is from an earlier step; checkpoint.save_model=true would replace it")
    if session.stopped and not scenario.lockstep and "saved_model" not in session.extra:
        # The workers in this checkpoint are at different steps, so the model cannot be gathered from it.
        checkpoint = _locate_checkpoint(folder, session.recorder.steps[-1]["step"])
        if checkpoint.is_dir():
            with atomic_file_set(checkpoint, last=WEIGHTS_FILE) as draft:
                _write_weights(state, draft / WEIGHTS_FILE, session.log)
    return {name: x for name, x in values.items() if name not in buffers}, add_stored_names(state, own)


def _locate_checkpoint(run: Path, step: int) -> Path:
    return run / FOLDER / f"step-{step:08d}"


def _split_models(values: dict[str, Tensor], names: set[str]) -> tuple[dict[str, Tensor], dict[str, dict[str, Tensor]]]:
    """Separate the main model's values from those of further models, which are named ``<model>/<name>``."""
    own: dict[str, Tensor] = {}
    further: dict[str, dict[str, Tensor]] = {}
    for key, x in values.items():
        model, _, name = key.partition("/")
        if key not in names and name in names:
            further.setdefault(model, {})[name] = x
        else:
            own[key] = x
    return own, further


def to_state_dict(task: Task, values: dict[str, Tensor]) -> dict[str, Any]:
    """Return the model's state dict on the CPU, given the parameters and mutable buffers that an engine returned."""
    initial = task.initial() if _list_parameter_names(task) - values.keys() else {}
    state = task.state_dict({**initial, **task.buffers(), **values})
    # A task may return its module's own tensors, which a later run of the same module would overwrite.
    given = {id(x) for x in values.values()}
    return {
        name: x.to("cpu", copy=id(x) not in given and not is_mapped(x)) if isinstance(x, Tensor) else x
        for name, x in state.items()
    }


def _list_parameter_names(task: Task) -> set[str]:
    return {spec.name for unit in task.units for spec in unit.params}


def load_saved_model(folder: Path, file: str = WEIGHTS_FILE) -> dict[str, Tensor] | None:
    """Return the tensors that the run in ``folder`` saved after its last step, or None if it saved none.

    Raises:
        InputError: if the file is damaged.
    """
    path, summary = folder / MODEL_FOLDER / file, read_summary(folder)
    if "saved_model" not in summary:
        path = _locate_checkpoint(folder, summary.get("steps", 0)) / file
    if not path.is_file():
        return None
    try:
        return load_file(path)
    except SafetensorError as error:
        raise InputError(f"{path} is damaged ({error})") from error


def _write_weights(state: Mapping[str, Any], path: Path, log: Callable[[str], None]) -> None:
    """Write a state dict as safetensors. Tied weights are repeated under each name, as a strict load requires."""
    tensors: dict[str, Tensor] = {}
    storages: set[int] = set()
    for name, x in state.items():
        if not isinstance(x, Tensor) or x.layout != torch.strided or x.is_quantized or x.dtype == torch.complex128:
            log(f"warning: {name!r} is left out of {WEIGHTS_PATH}, because safetensors cannot store its type")
            continue
        storage = x.untyped_storage().data_ptr()
        # safetensors rejects tensors that share memory.
        tensors[name] = (x.clone() if storage in storages else x).detach().contiguous()
        storages.add(storage)
    try:
        save_file(tensors, path, {"format": "pt"})
    except SafetensorError as error:
        raise RunError(f"the final model could not be written to {WEIGHTS_PATH}: {error}") from error
    # safetensors creates the file for its owner only, whatever the umask.
    path.chmod(path.parent.stat().st_mode & 0o666)
