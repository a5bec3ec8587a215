"""Parameter layout of a user's ``nn.Module``: FSDP units, parameter splitting and optimizer roles."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from fnmatch import fnmatchcase

from torch import Tensor, nn

from simdist._src.base.errors import InputError, suggest
from simdist._src.models.module_adapter.fused_weights import SplitSetting, count_parts, resolve_fusion
from simdist._src.models.module_adapter.untraced_splits import assume_split
from simdist._src.models.workload import ParamSpec
from simdist._src.worker.program.weight_layout import Fusion, RoleSetting, WeightLayout


class ParamLayout:
    """Mapping between a module's parameters and the tensors that simdist stores for them.

    Tied parameters are stored once. Fused parameters can be split into several stored tensors. A forward pass
    shows where, so until :meth:`describe` is called, each of these tensors is the whole parameter.

    Args:
        split: Maps name patterns to the matrices that the matching parameters fuse. Later entries take precedence.
        traces: The setting ``trace_layouts``.

    Attributes:
        module_params: The module's parameters by name. Tied parameters appear once, under their first name.
        parts: Maps each module parameter name to the names of its stored tensors.
        fused: The setting of each parameter that is split.
        fusions: The dimension and the parts of each such parameter, once they are known.

    Raises:
        InputError: If a pattern matches nothing.
    """

    def __init__(self, module: nn.Module, split: Mapping[str, SplitSetting] | None = None, traces: bool = True) -> None:
        self.traces = traces
        self.module_params: dict[str, Tensor] = dict(module.named_parameters())
        settings = {
            name: setting if traces else assume_split(module, name, setting)
            for pattern, setting in (split or {}).items()
            for name in match_names(pattern, self.module_params, "split")
        }
        self.fused = {name: setting for name, setting in settings.items() if count_parts(setting) > 1}
        self.parts = {name: [name] for name in self.module_params} | {
            name: [f"{name}.{i}" for i in range(count_parts(setting))] for name, setting in self.fused.items()
        }
        self._settings = settings
        self.fusions: dict[str, tuple[int, Fusion]] = {}

    def describe(self, uses: Mapping[str, WeightLayout], roles: Mapping[str, RoleSetting]) -> dict[str, WeightLayout]:
        """Locate the parts of fused parameters, and return the layout of each stored tensor.

        Args:
            uses: The layout of each module parameter (:func:`~.param_roles.infer_layouts`).
            roles: Maps ``fnmatch`` patterns of stored tensors to roles. Later entries take precedence.

        Raises:
            InputError: If a pattern matches nothing, gives a 1-D parameter a role other than ``vector``, or a parameter
                cannot be split as requested.
        """
        layouts = {part: uses[name] for name, parts in self.parts.items() for part in parts}
        for pattern, role in roles.items():
            for part in match_names(pattern, layouts, "roles"):
                shape = tuple(self.module_params[self.owner(part)].shape)
                if role != "vector" and len(shape) < 2:
                    raise InputError(
                        f"got role {role!r} for {part!r} of shape {shape}; expected 'vector' for parameters with less "
                        "than two dimensions"
                    )
                layouts[part] = uses[self.owner(part)].override(role)
        for name, setting in self._settings.items():
            shape = tuple(self.module_params[name].shape)
            self.fusions[name] = resolve_fusion(name, shape, layouts[self.parts[name][0]], setting)
        return layouts

    def values(self) -> dict[str, Tensor]:
        """Return the module's parameters by name, detached, with fused ones split and no kernel flattened."""
        return {
            part: piece
            for name, x in self.module_params.items()
            for part, piece in self.split(name, x.detach()).items()
        }

    def split(self, name: str, x: Tensor) -> dict[str, Tensor]:
        """Return the parts of ``x``, the value or the gradient of the module parameter ``name``, by their names."""
        if name not in self.fused or name not in self.fusions:
            return dict.fromkeys(self.parts[name], x)
        dim, fusion = self.fusions[name]
        return dict(zip(self.parts[name], fusion.split(x, dim), strict=True))

    def is_trainable(self, part: str) -> bool:
        """Return whether ``part``, the name of a parameter or of a slice of a fused one, requires grad."""
        return self.module_params[self.owner(part)].requires_grad

    def owner(self, part: str) -> str:
        """Return the name of the module parameter behind ``part``, which names that parameter or a slice of it."""
        return part if part in self.module_params else part.rpartition(".")[0]

    def to_module_params(self, held: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Undo the splitting and flattening of parameters, skipping those for which a slice is missing."""
        present = (name for name, parts in self.parts.items() if name in held or all(part in held for part in parts))
        return {name: self.join(name, held) for name in present}

    def join(self, name: str, held: Mapping[str, Tensor]) -> Tensor:
        """Return the value of the module parameter ``name``, given stored tensors that include all of its parts."""
        shape = self.module_params[name].shape
        if name in held:
            return held[name].reshape(shape)
        if name not in self.fusions:
            return held[self.parts[name][0]]
        dim, fusion = self.fusions[name]
        return fusion.join([held[part] for part in self.parts[name]], shape, dim)


def match_names(pattern: str, names: Collection[str], what: str, kind: str = "parameter") -> list[str]:
    """Return the names that match an ``fnmatch`` pattern from the setting ``workload.{what}``.

    Raises:
        InputError: If no name matches.
    """
    matches = [name for name in names if fnmatchcase(name, pattern)]
    if not matches:
        raise InputError(
            f"workload.{what}: got {pattern!r}, which matches no {kind}; "
            f"expected names such as {', '.join(list(names)[:8]) or '(the model has none)'}.{suggest(pattern, names)}"
        )
    return matches


def unit_names(module: nn.Module, patterns: tuple[str, ...] | None) -> list[str]:
    """Return the names of the submodules that become FSDP units, in registration order.

    The default is the children of the outermost ModuleList and Sequential containers. In a pattern such as
    ``encoder.*``, ``*`` matches one component of a dotted name. Parameters outside all units belong to the root unit.

    Raises:
        InputError: If a pattern matches no submodule with parameters.
    """
    names = [name for name, child in module.named_modules() if name and next(child.parameters(), None) is not None]
    if patterns is None:
        chosen = set(_default_units(module))
        return [name for name in names if name in chosen]
    for pattern in patterns:
        if not any(_matches(name, pattern) for name in names):
            raise InputError(
                f"got unit {pattern!r}, which matches no submodule with parameters; "
                f"expected names such as {', '.join(names[:8]) or '(the model has none)'}.{suggest(pattern, names)}"
            )
    return [name for name in names if any(_matches(name, pattern) for pattern in patterns)]


def _matches(name: str, pattern: str) -> bool:
    parts, pattern_parts = name.split("."), pattern.split(".")
    return len(parts) == len(pattern_parts) and all(map(fnmatchcase, parts, pattern_parts, strict=True))


def _default_units(module: nn.Module) -> Iterator[str]:
    level = [("", module)]
    while level:
        lists = [(name, child) for name, child in level if isinstance(child, nn.ModuleList | nn.Sequential)]
        if lists:
            for name, child in lists:
                yield from (f"{name}.{key}".lstrip(".") for key, _ in child.named_children())
            return
        level = [(f"{name}.{key}".lstrip("."), inner) for name, child in level for key, inner in child.named_children()]


def unit_of(parameter: str, units: list[str]) -> str:
    """Return the innermost FSDP unit that holds the parameter, or ``"root"``."""
    holders = [name for name in units if parameter.startswith(f"{name}.")]
    return max(holders, key=len, default="root")


def param_specs(
    held: ParamLayout,
    layouts: Mapping[str, WeightLayout],
    unreached: Collection[str],
    sometimes: Collection[str] = (),
    trained: Collection[str] = (),
) -> list[ParamSpec]:
    """Return the name, shape and optimizer role of each parameter, or of each slice if a fused parameter is split.

    Args:
        layouts: The result of :meth:`ParamLayout.describe`.
        unreached: Names of the tensors that never receive a gradient.
        sometimes: Names of the tensors that receive no gradient from some batches.
        trained: Names of tensors to train even if they are frozen now.
    """
    return [
        ParamSpec(
            name,
            layouts[name].to_stored_shape(x.shape),
            layouts[name].role,
            name in trained or held.is_trainable(name),
            name not in unreached,
            name not in sometimes,
            inputs_first=layouts[name].inputs_first,
        )
        for name, x in held.values().items()
    ]
