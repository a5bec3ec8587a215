"""How checkpoint formats 1 to 3 grouped equally shaped parameters into stacked tensors.

Checkpoints store stacks without parameter names, so migrating one requires the grouping and order that wrote it.
"""

from __future__ import annotations

from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any

from torch import nn

from simdist.optimizers.param_groups import Assignment, _assignment
from simdist.workloads.module_adapter.layout import stored_shape, unit_names, unit_of
from simdist.workloads.module_adapter.module_task import ModuleTask
from simdist.workloads.workload import ParamSpec, Role

if TYPE_CHECKING:
    from simdist.optimizers.base import Rule
    from simdist.parallelism.job import Job
    from simdist.storage.checkpoints import Checkpoint


def list_saved_stacks(checkpoint: Checkpoint, job: Job) -> list[Assignment]:
    """Return which parameters each stacked tensor of an old checkpoint holds, and the optimizer that updated them.

    In those formats the optimizer depended only on a parameter's role (matrix, embedding, ...), never on its shape.
    """
    params = [param for unit in job.task.units for param in unit.params if param.moves]
    if checkpoint.format == 1 and isinstance(job.task, ModuleTask):
        params = _list_module_parameters(job.task.module, checkpoint.scenario["workload"])
    groups: dict[tuple[Rule, tuple[int, ...], float, bool], list[str]] = {}
    for param in params:
        rule, hidden = job.rule.rule_for(param.role), param.role == "matrix"
        if (decay := job.decay_of(param.name)) is None:
            decay = rule.matrix_decay if hidden else 0.0
        groups.setdefault((rule, tuple(param.shape), decay, hidden), []).append(param.name)
    return [
        _assignment(rule, tuple(names), shape, decay, job.mesh, job.task.skips)
        for (rule, shape, decay, _), names in groups.items()
    ]


def _list_module_parameters(module: nn.Module, workload: dict[str, Any]) -> list[ParamSpec]:
    """Return trainable parameters as checkpoint format 1 listed them: by FSDP unit, with roles from layer types."""
    params = {name: x for name, x in module.named_parameters() if x.requires_grad}
    roles = {name: _infer_role(module, name) for name in params}
    if matrices := [name for name, role in roles.items() if role == "matrix"]:
        roles[matrices[-1]] = "head"
    for pattern, role in workload["roles"].items():
        roles |= {name: role for name in params if fnmatchcase(name, pattern)}
    units = unit_names(module, workload["units"])
    names = sorted(params, key=lambda name: ["root", *units].index(unit_of(name, units)))
    return [ParamSpec(name, stored_shape(tuple(params[name].shape)), roles[name]) for name in names]


def _infer_role(module: nn.Module, name: str) -> Role:
    path, _, attribute = name.rpartition(".")
    if attribute != "weight":
        return "vector"
    owner = module.get_submodule(path)
    if isinstance(owner, nn.Linear):
        return "matrix"
    return "embedding" if isinstance(owner, nn.Embedding | nn.EmbeddingBag) else "vector"
