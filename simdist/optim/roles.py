"""Names and roles (matrix, embedding, head, ...) of an optimizer's parameters. The role selects the update rule."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from simdist.errors import InputError
from simdist.workloads.module_adapter import param_roles

#: As in the setting ``workload.roles``. ``stacked`` is a batch of hidden matrices, such as experts.
ROLES = ("matrix", "stacked", "embedding", "head", "vector")
HIDDEN_ROLES = ("matrix", "stacked")

#: The prefixes that ``torch.compile`` and activation checkpointing insert into parameter names.
_WRAPPERS = re.compile(r"\b(_orig_mod|_checkpoint_wrapped_module)\.")


def unwrap_module(module: nn.Module) -> nn.Module:
    """Return the model inside DDP, and inside a ``torch.compile`` around that."""
    module = getattr(module, "_orig_mod", module)
    return module.module if isinstance(module, DistributedDataParallel) else module


def name_parameters(module: nn.Module) -> list[tuple[str, Tensor]]:
    """Return the parameters under their names without wrapper prefixes, because the names seed random streams."""
    return [(_WRAPPERS.sub("", name), param) for name, param in unwrap_module(module).named_parameters()]


def choose_name(name: str | None, taken: Collection[str]) -> str:
    """Return a parameter name that is not in ``taken``: ``name``, with a suffix if needed, or ``param<N>`` for None."""
    name = f"param{len(taken)}" if name is None else name
    while name in taken:
        name = f"{name}#{len(taken)}"
    return name


def rename_parameters(groups: Sequence[dict[str, Any]], old: Mapping[Tensor, str]) -> dict[Tensor, str]:
    """Return each parameter's name after a script has edited ``param_groups``. A replacement inherits the old name.

    Raises:
        InputError: If a parameter is not a tensor, or appears twice.
    """
    names: dict[Tensor, str] = {}
    taken = {old[param] for group in groups for param in group["params"] if param in old}
    for group in groups:
        listed = group.get("param_names", ())
        for index, param in enumerate(group["params"]):
            check_new_parameter(param, names)
            inherited = listed[index] if len(listed) == len(group["params"]) else None
            names[param] = old[param] if param in old else choose_name(inherited, taken)
            taken.add(names[param])
    return names


def check_new_parameter(param: object, names: Mapping[Tensor, str]) -> None:
    """Raise InputError unless ``param`` is a tensor that is not yet in ``names``."""
    if not isinstance(param, Tensor):
        raise InputError(f"got a parameter of type {type(param).__name__}; expected a tensor")
    if param in names:
        raise InputError(f"got the parameter {names[param]!r} twice; expected each only once")


def infer_roles(module: nn.Module) -> dict[Tensor, str]:
    """Guess each parameter's role (matrix, stacked, embedding, head or vector) from the module's layers alone."""
    params = dict(module.named_parameters())
    return {params[name]: role.setting for name, role in param_roles.infer_roles(None, params, module).items()}


def choose_role(name: str, param: Tensor, patterns: Mapping[str, str], default: str | None) -> str:
    """Return a parameter's role (matrix, head, ...): by the last matching pattern, else ``default``, else by shape.

    Raises:
        InputError: If the role is unknown or needs more dimensions than the parameter has.
    """
    matches = [role for pattern, role in patterns.items() if fnmatchcase(name, pattern)]
    role = matches[-1] if matches else default or ("matrix" if param.ndim > 1 else "vector")
    if role not in ROLES:
        raise InputError(f"got the role {role!r} for {name!r}; expected one of {', '.join(ROLES)}")
    if role in HIDDEN_ROLES and param.ndim < 2:
        raise InputError(f"got the role {role!r} for {name!r} of shape {tuple(param.shape)}; expected 'vector'")
    return role
