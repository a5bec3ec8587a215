"""Names and roles (matrix, embedding, head, ...) of parameters. A role selects the optimizer, such as Muon or AdamW."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any, get_args

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from simdist._src.base.errors import InputError
from simdist._src.worker.program.weight_layout import MATRIX_ROLES, RoleSetting

#: As in the setting ``workload.roles``.
ROLES: tuple[str, ...] = get_args(RoleSetting)
HIDDEN_ROLES = tuple(MATRIX_ROLES)

#: The prefixes that ``torch.compile`` and activation checkpointing insert into parameter names.
_WRAPPERS = re.compile(r"\b(_orig_mod|_checkpoint_wrapped_module)\.")


def unwrap_module(module: nn.Module) -> nn.Module:
    """Strip an outer ``torch.compile`` wrapper and then a DDP wrapper from ``module``, where present."""
    module = getattr(module, "_orig_mod", module)
    return module.module if isinstance(module, DistributedDataParallel) else module


def name_parameters(module: nn.Module) -> list[tuple[str, Tensor]]:
    """Return ``named_parameters()`` without the prefixes of DDP, ``torch.compile`` and activation checkpointing."""
    return [(_WRAPPERS.sub("", name), param) for name, param in unwrap_module(module).named_parameters()]


def choose_name(name: str | None, taken: Collection[str]) -> str:
    """Return ``name``, with a suffix if the name is already in ``taken``. The default is ``f"param{len(taken)}"``."""
    name = f"param{len(taken)}" if name is None else name
    while name in taken:
        name = f"{name}#{len(taken)}"
    return name


def rename_parameters(groups: Sequence[dict[str, Any]], old: Mapping[Tensor, str]) -> dict[Tensor, str]:
    """Return ``{parameter: name}`` for the edited ``param_groups`` in ``groups``, given the ``old`` names.

    A tensor that replaced another inherits its name. Raises InputError for a non-tensor or a duplicate.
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


def choose_role(name: str, param: Tensor, patterns: Mapping[str, str], default: str | None) -> str:
    """Return a parameter's role (matrix, head, ...): from ``patterns``, else ``default``, else by its shape.

    ``patterns`` maps globs to roles, and the last that matches ``name`` wins. Raises InputError if the role is unknown
    or needs more dimensions than ``param`` has.
    """
    matches = [role for pattern, role in patterns.items() if fnmatchcase(name, pattern)]
    role = matches[-1] if matches else default or ("matrix" if param.ndim > 1 else "vector")
    if role not in ROLES:
        raise InputError(f"got the role {role!r} for {name!r}; expected one of {', '.join(ROLES)}")
    if role in HIDDEN_ROLES and param.ndim < 2:
        raise InputError(f"got the role {role!r} for {name!r} of shape {tuple(param.shape)}; expected 'vector'")
    return role
