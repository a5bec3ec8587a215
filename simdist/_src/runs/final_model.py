"""The final model of a run: its state dict, and its safetensors file in ``RUN/model``."""

from __future__ import annotations

import shutil
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor

from simdist._src.base.errors import InputError, RunError, join_first
from simdist._src.runs.storage.atomic import atomic_file_set
from simdist._src.runs.storage.checkpoints import FOLDER
from simdist._src.runs.storage.model_files import ADAPTER_FILE, MODEL_FOLDER, WEIGHTS_FILE, WEIGHTS_PATH
from simdist._src.runs.storage.recorder import Recorder, params_sha256
from simdist._src.runs.storage.schemas import read_summary
from simdist._src.worker.program.mapped_tensors import is_mapped

if TYPE_CHECKING:
    from simdist._src.models.workload import Task
    from simdist._src.runs.scenario import Scenario


@dataclass(frozen=True)
class ModelOutline:
    """What a run needs to know of its final model.

    Attributes:
        sha256: the hash of the parameters as the workers store them.
        has_further: whether the workers have returned several models.
        weights_file: the file that completes the saved model.
    """

    sha256: str
    has_further: bool
    weights_file: str


class FinalModel(ABC):
    """The model after a run's last step, in this process or on a node."""

    @cached_property
    @abstractmethod
    def outline(self) -> ModelOutline:
        """The model's hash and parts."""

    @abstractmethod
    def write(self, folder: Path, *, is_complete: bool) -> list[str]:
        """Write the state dict to ``folder``, or with ``is_complete`` all files of ``RUN/model``. Return warnings.

        Raises:
            RunError: if the weights cannot be written.
        """

    @abstractmethod
    def read_state(self) -> dict[str, Any]:
        """Return the state dict."""


class LocalFinalModel(FinalModel):
    """The final model of ``task``, from the parameters and mutable buffers (``values``) that an engine returned."""

    def __init__(self, task: Task, values: dict[str, Tensor]) -> None:
        self._task = task
        self.values = values

    @cached_property
    def _names(self) -> set[str]:
        return _list_parameter_names(self._task) | self._task.buffers().keys()

    @cached_property
    def _state(self) -> dict[str, Any]:
        return to_state_dict(self._task, _split_models(self.values, self._names)[0])

    @cached_property
    def outline(self) -> ModelOutline:
        buffers = self._names - _list_parameter_names(self._task)
        return ModelOutline(
            sha256=params_sha256({name: x for name, x in self.values.items() if name not in buffers}),
            has_further=bool(_split_models(self.values, self._names)[1]),
            weights_file=ADAPTER_FILE if self._task.saves_adapter_only else WEIGHTS_FILE,
        )

    def write(self, folder: Path, *, is_complete: bool) -> list[str]:
        warnings: list[str] = []
        state = self._state  # this also gives a module the values of its adapter
        if not (is_complete and self._task.saves_adapter_only):
            _write_weights(state, folder / WEIGHTS_FILE, warnings.append)
        if is_complete:
            self._task.save_config(folder)
            for name, model in _split_models(self.values, self._names)[1].items():
                _write_weights(to_state_dict(self._task, model), folder / f"{name}.safetensors", warnings.append)
        return warnings

    def read_state(self) -> dict[str, Any]:
        return self._state


def export_final_model(
    scenario: Scenario, model: FinalModel, recorder: Recorder, is_stopped: bool
) -> tuple[bool, list[str]]:
    """Save the final model if the scenario asks for it, and by default if there are several.

    Args:
        is_stopped: whether a callback has ended the run early.

    Returns:
        Whether ``RUN/model`` has the model, and warnings.

    Raises:
        RunError: if the weights cannot be written.
    """
    folder = recorder.folder
    outline = model.outline
    warnings = []
    requested = scenario.checkpoint.save_model
    if (scenario.workload.saves_model or outline.has_further) if requested is None else requested:
        recorder.check_not_moved()
        (folder / MODEL_FOLDER).mkdir(exist_ok=True)
        with atomic_file_set(folder / MODEL_FOLDER, last=outline.weights_file) as draft:
            warnings += model.write(draft, is_complete=True)
            for path in draft.rglob(ADAPTER_FILE):
                path.chmod(draft.stat().st_mode & 0o666)
            # Named adapters are folders, which cannot replace those of an earlier step.
            for path in filter(Path.is_dir, draft.iterdir()):
                shutil.rmtree(folder / MODEL_FOLDER / path.name, ignore_errors=True)
        return True, warnings
    if (folder / (saved := f"{MODEL_FOLDER}/{outline.weights_file}")).exists():
        warnings.append(f"warning: {saved} is from an earlier step; checkpoint.save_model=true would replace it")
    if is_stopped and not scenario.lockstep:
        # The workers in this checkpoint are at different steps, so the model cannot be gathered from it.
        checkpoint = _locate_checkpoint(folder, recorder.steps[-1]["step"])
        if checkpoint.is_dir():
            # A schedule that returns no whole model is reported to whoever asks for one.
            with suppress(InputError), atomic_file_set(checkpoint, last=WEIGHTS_FILE) as draft:
                warnings += model.write(draft, is_complete=False)
    return False, warnings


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
    """Return the model's state dict on the CPU, given the parameters and mutable buffers that an engine returned.

    Raises:
        InputError: if a value that training changes is missing. Other parameters keep their initial values.
    """
    changing = {spec.name for unit in task.units for spec in unit.params if spec.moves} | task.buffers().keys()
    if missing := sorted(changing - values.keys()):
        raise InputError(
            f"schedule: got no {join_first([*map(repr, missing)], 3)} from its parameters(), so there is no final "
            "model; expected every trained parameter and buffer, as from replica.whole() and replica.combine_buffers()"
        )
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
