"""How a user's ``nn.Module`` is cut into FSDP units, and which role each parameter gets."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from fnmatch import fnmatchcase
from math import prod
from typing import Literal

import torch
from torch import Tensor, nn

from simdist.errors import InputError, suggest
from simdist.workloads.module_adapter.param_roles import Use
from simdist.workloads.workload import ParamSpec, Role

#: what a user may say of a parameter: its role, or that it holds several matrices
RoleSetting = Literal["matrix", "stacked", "embedding", "head", "vector"]


def held_shape(shape: tuple[int, ...], *, stacked: bool = False) -> tuple[int, ...]:
    """Return the shape in which simdist holds a parameter: at least one dimension, at most two.

    Convolution kernels (out, in, height, width) become (out, in * height * width), as the reference implementations of
    Muon and Dion flatten them; ``stacked`` matrices of one parameter (experts, rows, columns) stay as they are. Either
    way dimension 0, along which FSDP2 cuts, is the parameter's own.
    """
    if len(shape) <= 2 or stacked:
        return shape or (1,)
    return (shape[0], prod(shape[1:]))


class Held:
    """Which parameters simdist holds for a module's own: tied ones once, joined ones apart where that is asked for.

    Args:
        split: name pattern to the number of equal parts along dimension 0 that become parameters of their own.

    Attributes:
        own: the module's parameters by name, tied ones once, under their first name.
        parts: name of each of them to the names that are held for it.

    Raises:
        InputError: for a pattern that matches nothing, or a parameter that does not divide.
    """

    def __init__(self, module: nn.Module, split: Mapping[str, int] | None = None) -> None:
        self.own: dict[str, Tensor] = dict(module.named_parameters())
        counts = dict.fromkeys(self.own, 1)
        for pattern, count in (split or {}).items():
            for name in matched(pattern, self.own, "split"):
                rows = self.own[name].shape[0] if self.own[name].ndim else 0
                if self.own[name].ndim < 2 or rows % count:
                    raise InputError(
                        f"workload.split: got {count} for {name!r} of shape {tuple(self.own[name].shape)}; expected a "
                        "divisor of its first dimension, and two dimensions or more"
                    )
                counts[name] = count
        self.parts = {
            name: [name] if count == 1 else [f"{name}.{i}" for i in range(count)] for name, count in counts.items()
        }

    def values(self) -> dict[str, Tensor]:
        """Return the module's parameters as they are held, in their own number of dimensions."""
        return {
            part: piece.detach()
            for name, parts in self.parts.items()
            for part, piece in zip(
                parts, self.own[name].chunk(len(parts)) if len(parts) > 1 else [self.own[name]], strict=True
            )
        }

    def trained(self, part: str) -> bool:
        """Whether what is held is of a parameter that is trained."""
        return self.own[self.owner(part)].requires_grad

    def owner(self, part: str) -> str:
        """Return the name of the module's parameter that ``part`` is held for."""
        return part if part in self.own else part.rpartition(".")[0]

    def given(self, held: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return held values under the module's names and in its shapes, as far as they are there."""
        found = {}
        for name, parts in self.parts.items():
            if all(part in held for part in parts):
                x = held[name] if len(parts) == 1 else torch.cat([held[part] for part in parts])
                found[name] = x.reshape(self.own[name].shape)
        return found


def matched(pattern: str, names: Collection[str], what: str, kind: str = "parameter") -> list[str]:
    """Return the names that a pattern (``fnmatch``) matches.

    Raises:
        InputError: when there is none.
    """
    found = [name for name in names if fnmatchcase(name, pattern)]
    if not found:
        raise InputError(
            f"workload.{what}: got {pattern!r}, which matches no {kind}; "
            f"expected names such as {', '.join(list(names)[:8]) or '(the model has none)'}.{suggest(pattern, names)}"
        )
    return found


def unit_names(module: nn.Module, patterns: tuple[str, ...] | None) -> list[str]:
    """Return the submodules that are units, in registration order; what they do not hold is the root unit's.

    By default the elements of every ModuleList and Sequential at the outermost level where there is one. A pattern
    is a submodule's name in which ``*`` stands for one part: ``encoder.*``.

    Raises:
        InputError: for a pattern that matches no submodule with parameters.
    """
    names = [name for name, child in module.named_modules() if name and next(child.parameters(), None) is not None]
    if patterns is None:
        chosen = set(_elements(module))
        return [name for name in names if name in chosen]
    for pattern in patterns:
        if not any(_matches(name, pattern) for name in names):
            raise InputError(
                f"got unit {pattern!r}, which matches no submodule with parameters; "
                f"expected names such as {', '.join(names[:8]) or '(the model has none)'}.{suggest(pattern, names)}"
            )
    return [name for name in names if any(_matches(name, pattern) for pattern in patterns)]


def _matches(name: str, pattern: str) -> bool:
    parts, wanted = name.split("."), pattern.split(".")
    return len(parts) == len(wanted) and all(map(fnmatchcase, parts, wanted))


def _elements(module: nn.Module) -> Iterator[str]:
    level = [("", module)]
    while level:
        lists = [(name, child) for name, child in level if isinstance(child, nn.ModuleList | nn.Sequential)]
        if lists:
            for name, child in lists:
                yield from (f"{name}.{key}".lstrip(".") for key, _ in child.named_children())
            return
        level = [(f"{name}.{key}".lstrip("."), inner) for name, child in level for key, inner in child.named_children()]


def unit_of(parameter: str, units: list[str]) -> str:
    """Return the innermost unit that holds the parameter, or ``"root"``."""
    holders = [name for name in units if parameter.startswith(f"{name}.")]
    return max(holders, key=len, default="root")


def param_specs(
    held: Held,
    uses: Mapping[str, Use],
    overrides: Mapping[str, RoleSetting],
    unreached: Collection[str],
    sometimes: Collection[str] = (),
) -> list[ParamSpec]:
    """Return a spec for each parameter that is held.

    Args:
        uses: what each of the module's own is used as (:func:`simdist.workloads.module_adapter.param_roles.used_as`).
        overrides: name pattern (``fnmatch``) to role; later ones win.
        unreached: names of those that no loss reaches.
        sometimes: names of those that some losses do not reach.

    Raises:
        InputError: for an override that matches nothing, or makes a matrix of a one-dimensional parameter.
    """
    values = held.values()
    roles: dict[str, Role] = {name: uses[held.owner(name)].role for name in values}
    stacked = {name: uses[held.owner(name)].stacked for name in values}
    for pattern, role in overrides.items():
        for name in matched(pattern, values, "roles"):
            if role != "vector" and values[name].ndim < 2:
                raise InputError(
                    f"got role {role!r} for {name!r} of shape {tuple(values[name].shape)}; expected 'vector' for "
                    "parameters with less than two dimensions"
                )
            if role in ("matrix", "stacked"):
                stacked[name] = role == "stacked"
            roles[name] = "matrix" if role == "stacked" else role
    return [
        ParamSpec(
            name,
            held_shape(tuple(x.shape), stacked=stacked[name] and roles[name] == "matrix"),
            roles[name],
            held.trained(name),
            name not in unreached,
            name not in sometimes,
        )
        for name, x in values.items()
    ]
