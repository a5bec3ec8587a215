"""In-memory migration of the worker states in checkpoint formats 1 to 3, which only synchronous runs wrote.

They store stacks without parameter names, so migrating one requires the grouping and order that wrote it.
"""

from __future__ import annotations

from dataclasses import replace
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from simdist._src.base.errors import InputError
from simdist._src.engines.checkpoint_state import SavedBlock, SerializedBlock, select_saved_states
from simdist._src.models.workload import ParamSpec, Role
from simdist._src.training.aggregation.powersgd import PowerSGD
from simdist._src.training.optimizers.param_groups import Assignment, _assignment
from simdist._src.training.parallelism.replica import WorkerState
from simdist._src.worker.program.weight_layout import WeightLayout

if TYPE_CHECKING:
    from simdist._src.engines.checkpoint_state import StateSource
    from simdist._src.runs.storage.checkpoints import Checkpoint
    from simdist._src.training.optimizers.base import Rule
    from simdist._src.training.parallelism.job import Job


def upgrade_states(checkpoint: Checkpoint, engine: StateSource, job: Job) -> tuple[list[SerializedBlock], list[str]]:
    """Return a checkpoint's worker states in the current format, and notes on state that had to be reinitialized.

    Args:
        engine: an engine that has started but not run a step. Its initial states supply the fields that the checkpoint
            lacks.

    Raises:
        InputError: if the saved parameters do not fit the model.
    """
    if not checkpoint.needs_restacking:
        return [SerializedBlock(*block) for block in checkpoint.blocks], []
    migration = _StateMigration(checkpoint, job)
    parts = []
    for workers, data in engine.save():
        initial = SavedBlock.from_bytes(data)
        overlapping = [block for held, block in checkpoint.blocks if set(held) & set(workers)]
        saved = select_saved_states(overlapping, workers, initial.form)
        states = [migration.upgrade(old, new) for old, new in zip(saved, initial.states, strict=True)]
        parts.append(SerializedBlock(workers, replace(initial, states=states).to_bytes()))
    if not migration.reset:
        return parts, []
    note = (
        f"this version optimizes or groups {', '.join(sorted(migration.reset))} differently: the trained values are "
        "kept, but their optimizer or compression state is reinitialized"
    )
    return parts, [note]


class _StateMigration:
    """Migration that restacks an old checkpoint's parameters and optimizer state in the current grouping.

    Attributes:
        reset: parameters whose optimizer or compression state could not be carried over.
    """

    def __init__(self, checkpoint: Checkpoint, job: Job) -> None:
        self._folder = checkpoint.folder
        self._job = job
        self._saved = _list_saved_stacks(checkpoint, job)
        self._source = {name: index for index, stack in enumerate(self._saved) for name in stack.parameters}
        self._layout = job.layout()
        self.reset: set[str] = set()

    def upgrade(self, state: Any, initial: Any) -> Any:
        """Convert a saved worker ``state`` to the structure of ``initial``, a fresh state. Both are plain data."""
        if not isinstance(initial, dict) or tuple(initial) != WorkerState._fields:
            return state  # a custom schedule defines its own state
        values = self._unstack(state["params"])
        stacks = zip(self._layout.assignments, initial["params"], initial["rules"], strict=True)
        self.reset |= {key.partition("/")[2] for key in state["memories"].keys() ^ initial["memories"].keys()}
        return {
            "params": self._restack(values, initial["params"]),
            "still": {name: values.get(name, x) for name, x in initial["still"].items()},
            "rules": [self._upgrade_optimizer(stack, x, state["rules"], fresh) for stack, x, fresh in stacks],
            "memories": {
                key: self._upgrade_compression(key, state["memories"].get(key, fresh), fresh)
                for key, fresh in initial["memories"].items()
            },
            "buffers": {name: state.get("buffers", {}).get(name, x) for name, x in initial["buffers"].items()},
            "averages": initial["averages"] and self._restack(self._unstack(state["averages"]), initial["averages"]),
        }

    def _unstack(self, tensors: list[Tensor]) -> dict[str, Tensor]:
        shapes = [(a.stack.count, a.stack.rows, *a.stack.shape[1:]) for a in self._saved]
        if len(shapes) != len(tensors) or any(x.shape[-len(s) :] != s for x, s in zip(tensors, shapes, strict=True)):
            raise InputError(
                f"The checkpoint {str(self._folder)!r} holds stacks of shapes {[tuple(x.shape) for x in tensors]}; "
                f"expected {shapes}. Nothing was changed. Resume with the model that wrote it"
            )
        return {name: x for a, stack in zip(self._saved, tensors, strict=True) for name, x in a.parted(stack).items()}

    def _restack(self, values: dict[str, Tensor], initial: list[Tensor]) -> list[Tensor]:
        # Format 1 flattened every parameter to at most two dimensions.
        like = self._layout.unstack(initial)
        return self._layout.stack({name: _unflatten(values[name], x) for name, x in like.items()})

    def _upgrade_optimizer(self, stack: Assignment, params: Tensor, saved: list[Any], initial: Any) -> Any:
        sources = [(self._saved[self._source[name]], saved[self._source[name]]) for name in stack.parameters]
        dim = params.ndim - len(stack.stack.shape) - 1
        if all(type(old.rule) is type(stack.rule) and old.shape == stack.shape for old, _ in sources):
            sources = [(old, _expand_counter(state, initial, dim, old.stack.count)) for old, state in sources]
            if sources[0][0].parameters == stack.parameters:
                return sources[0][1]
            if isinstance(initial, dict) and not stack.whole:
                state = {key: _regroup_field(stack, sources, key, x, dim) for key, x in initial.items()}
                if all(x is not None for x in state.values()):
                    return state
        self.reset.update(stack.parameters)
        return initial

    def _upgrade_compression(self, key: str, state: Any, initial: Any) -> Any:
        method = getattr(self._job.compressions, key.partition("/")[0])
        if not (isinstance(method, PowerSGD) and method.alternate):
            return state
        if state["step"] <= method.start:
            return {**initial, "step": state["step"]}
        # Odd and even steps have swapped factors; shifting the counter keeps the run alternating.
        return {**state, "step": state["step"] + 1}


def _unflatten(x: Tensor, like: Tensor) -> Tensor:
    return x.reshape(*x.shape[:-1], *like.shape[x.ndim - 1 :])


def _expand_counter(state: Any, initial: Any, dim: int, count: int) -> Any:
    """Expand an old scalar step counter to one per stacked parameter, if the optimizer now counts per parameter."""
    step = state.get("step") if isinstance(state, dict) else None
    if not isinstance(step, Tensor) or step.ndim or not initial["step"].ndim:
        return state
    shape = list(initial["step"].shape)
    shape[dim] = count
    return {**state, "step": step.expand(shape).clone()}


def _regroup_field(
    stack: Assignment, sources: list[tuple[Assignment, Any]], key: str, initial: Any, dim: int
) -> Tensor | None:
    """Restack the optimizer state field ``key`` in the current parameter order; None if it is not per parameter.

    Args:
        dim: the dimension that indexes parameters.
    """
    if not isinstance(initial, Tensor):
        return None
    if initial.ndim <= dim:
        counter: Tensor = sources[0][1][key]
        return counter
    if initial.numel() == 0:
        return initial
    if initial.shape[dim] != stack.stack.count or any(s[key].shape[dim] != old.stack.count for old, s in sources):
        return None
    pairs = zip(stack.parameters, sources, strict=True)
    slices = [state[key].select(dim, old.parameters.index(name)) for name, (old, state) in pairs]
    slices += initial.unbind(dim)[len(slices) :]
    return torch.stack(slices, dim) if len({x.shape for x in slices}) == 1 else None


def _list_saved_stacks(checkpoint: Checkpoint, job: Job) -> list[Assignment]:
    """Return which parameters each stacked tensor of an old checkpoint holds, and the optimizer that updated them.

    In those formats the optimizer depended only on a parameter's role (matrix, embedding, ...), never on its shape.
    """
    # Only these checkpoints need the module adapter, which is slow to import.
    from simdist._src.models.module_adapter.module_task import ModuleTask

    params = [param for unit in job.task.units for param in unit.params if param.moves]
    if checkpoint.format == 1 and isinstance(job.task, ModuleTask):
        params = _list_module_parameters(job.task.module, checkpoint.scenario["workload"])
    groups: dict[tuple[Rule, tuple[int, ...], float, bool], list[str]] = {}
    for param in params:
        rule = job.rule.rule_for(param.role)
        hidden = param.role == "matrix"
        if (decay := job.decay_of(param.name)) is None:
            decay = rule.matrix_decay if hidden else 0.0
        groups.setdefault((rule, tuple(param.shape), decay, hidden), []).append(param.name)
    return [
        _assignment(rule, tuple(names), shape, decay, job.mesh, job.task.skips)
        for (rule, shape, decay, _), names in groups.items()
    ]


def _list_module_parameters(module: nn.Module, workload: dict[str, Any]) -> list[ParamSpec]:
    """Return trainable parameters as checkpoint format 1 listed them: by FSDP unit, with roles from layer types."""
    from simdist._src.models.module_adapter.layout import unit_names, unit_of

    params = {name: x for name, x in module.named_parameters() if x.requires_grad}
    roles = {name: _infer_role(module, name) for name in params}
    if matrices := [name for name, role in roles.items() if role == "matrix"]:
        roles[matrices[-1]] = "head"
    for pattern, role in workload["roles"].items():
        roles |= {name: role for name in params if fnmatchcase(name, pattern)}
    units = unit_names(module, workload["units"])
    names = sorted(params, key=lambda name: ["root", *units].index(unit_of(name, units)))
    return [
        ParamSpec(name, WeightLayout(roles[name]).to_stored_shape(params[name].shape), roles[name]) for name in names
    ]


def _infer_role(module: nn.Module, name: str) -> Role:
    path, _, attribute = name.rpartition(".")
    if attribute != "weight":
        return "vector"
    owner = module.get_submodule(path)
    if isinstance(owner, nn.Linear):
        return "matrix"
    return "embedding" if isinstance(owner, nn.Embedding | nn.EmbeddingBag) else "vector"
