"""Construction of ``param_groups``. Each group holds named parameters of one kind (matrix, embedding, ...)."""

from __future__ import annotations

import warnings
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from fnmatch import fnmatchcase
from glob import escape
from operator import is_
from typing import Any

from torch import Tensor, nn

from simdist._src.base.errors import InputError, suggest
from simdist._src.extras.real_jobs.group_settings import (
    ParamGroup,
    check_rates,
    describe_unused_keys,
    get_default_rates,
)
from simdist._src.extras.real_jobs.roles import (
    HIDDEN_ROLES,
    check_new_parameter,
    choose_name,
    choose_role,
    name_parameters,
    rename_parameters,
)
from simdist._src.extras.real_jobs.wrappers import (
    FLATTENED_HINT,
    accepts_flat_params,
    check_not_flattened,
    is_called_from,
)
from simdist._src.models.module_adapter.param_roles import infer_layouts
from simdist._src.training.optimizers import Rule
from simdist._src.training.optimizers.param_groups import check_parameter
from simdist._src.worker.program import MeshShape
from simdist._src.worker.program.weight_layout import MATRIX_ROLES, WeightLayout


class GroupBuilder:
    """Builds an optimizer's ``param_groups``, one per kind of parameter (matrix, embedding, ...).

    Attributes:
        names: The name of each parameter in ``param_groups``.
        is_partition: Whether the optimizer runs inside a ``ZeroRedundancyOptimizer``, which forbids splitting groups.
        needs_ddp_check: Whether the optimizer must find its DDP or FSDP2 wrapper again, since parameters were replaced.
        transposed: The layout of each weight that stores its inputs first, or whose loaded state fixes its layout.
    """

    #: The group keys that were already warned about.
    _reported_keys: frozenset[str] = frozenset()

    def __init__(self, module: nn.Module | None, patterns: Mapping[str, str]) -> None:
        self.names: dict[Tensor, str] = {}
        self.is_partition = is_called_from("torch.distributed.optim.zero_redundancy_optimizer")
        self._patterns = dict(patterns)
        params = {} if module is None else dict(name_parameters(module))
        layouts = {} if module is None else infer_layouts(None, params, module)
        self._inferred_roles = {params[name]: x._replace(inputs_first=False).setting for name, x in layouts.items()}
        self.transposed = {name: x for name, x in layouts.items() if x.inputs_first}
        self._expects_matrices = not patterns
        self.needs_ddp_check = False
        self._unassigned: set[Tensor] = set()

    def split(self, rule: Rule, param_group: Mapping[str, Any]) -> list[ParamGroup]:
        """Split ``param_group`` by kind of parameter (matrix, head, ...). The optimizer ``rule`` supplies defaults."""
        given = param_group["params"]
        if isinstance(given, set):
            raise InputError("got a set of parameters, whose order differs between ranks; expected a list")
        loses_decay = rule.matrix_decay > 0 and "weight_decay" not in param_group
        needs_shapes = loses_decay or _separates_matrices(rule) or not accepts_flat_params(rule)
        by_role: dict[str, list[Tensor]] = defaultdict(list)
        for item in [given] if isinstance(given, Tensor) else given:
            name, param = item if isinstance(item, tuple) else (None, item)
            check_new_parameter(param, self.names)
            self.names[param] = name = choose_name(name, self.names.values())
            if self._inferred_roles.get(param) == "stacked" and "role" not in param_group:
                self._check_stacked(rule, param)
            by_role[self._choose_role(param, param_group)].append(param)
            if needs_shapes and "role" not in param_group and not any(fnmatchcase(name, p) for p in self._patterns):
                self._unassigned.add(param)
        if self.is_partition and not by_role and "role" in param_group:
            by_role[param_group["role"]] = []
        if self.is_partition and len(by_role) != 1:
            raise InputError(
                f"got a group with the roles {sorted(by_role)} from ZeroRedundancyOptimizer; expected one role in "
                "each: [{'params': matrices, 'role': 'matrix'}, {'params': others, 'role': 'vector'}]"
            )
        if "role" in param_group or any(role in HIDDEN_ROLES for role in by_role):
            self._expects_matrices = False
        groups = []
        # The matrices come first, because scripts log the learning rate of the first group.
        for role in sorted(by_role, key=lambda role: role != "matrix"):
            rates = get_default_rates(rule, role)
            params = by_role[role]
            own = {"params": params, "role": role, "param_names": [self.names[param] for param in params]}
            groups.append(group := ParamGroup({**rates, **param_group, **own}, rule))
            for key in rates:
                if not group[key] >= 0:
                    raise InputError(f"{key}: got {group[key]!r} in a parameter group; expected zero or more")
        return groups

    def apply_group_edits(self, rule: Rule, groups: Sequence[dict[str, Any]]) -> None:
        """Make ``self.names`` and each group's ``"param_names"`` match the edited ``param_groups`` in ``groups``.

        Missing keys of a group are filled in. ``"role"``, the kind of parameter (matrix, head, ...), is inferred. The
        optimizer algorithm ``rule`` supplies ``lr`` and ``weight_decay``.
        """
        for group in groups:
            if not isinstance(given := group["params"], list):
                group["params"] = [given] if isinstance(given, Tensor) else list(given)
        params = [param for group in groups for param in group["params"]]
        if len(params) != len(self.names) or not all(map(is_, params, self.names, strict=True)):
            self._replace_names(rename_parameters(groups, self.names))
        names = iter(self.names.values())
        for index, group in enumerate(groups):
            group["param_names"] = [next(names) for _ in group["params"]]
            if "role" not in group:
                roles = sorted({self._choose_role(param, group) for param in group["params"]}) or ["vector"]
                if len(roles) > 1:
                    raise InputError(
                        f"got the roles {roles} in param_groups[{index}]; expected one. Use add_param_group, which "
                        "divides a group by role"
                    )
                group["role"] = roles[0]
            if "lr" not in group or "weight_decay" not in group:
                group.update(get_default_rates(rule, group["role"]) | group)

    def check_arguments(self, rule: Rule) -> None:
        """Check the parameters and the ``roles=`` argument that were passed to the optimizer's constructor.

        Raises InputError if FSDP1 has flattened parameters whose shapes the algorithm ``rule`` needs, or if a pattern
        in ``roles=``, as in ``{"lm_head.*": "head"}``, matches no parameter name.
        """
        check_not_flattened(rule, self.names, self._unassigned)
        self._unassigned.clear()
        names = list(self.names.values())
        for pattern in self._patterns:
            if not any(fnmatchcase(name, pattern) for name in names):
                raise InputError(
                    f"roles: got {pattern!r}, which matches no parameter; expected names such as "
                    f"{', '.join(names[:8])}.{suggest(pattern, names)}"
                )

    def check_before_step(self, rule: Rule, groups: Sequence[Mapping[str, Any]]) -> None:
        """Validate ``param_groups`` before a step. Warn once if a matrix optimizer such as Muon has no matrix to train.

        Raises InputError if a learning rate or weight decay is invalid, or FSDP1 has flattened the parameters.
        """
        check_rates(groups)
        if self._unassigned:
            check_not_flattened(rule, self.names, self._unassigned)
            self._unassigned.clear()
        if self._expects_matrices and _separates_matrices(rule) and all(g["role"] not in HIDDEN_ROLES for g in groups):
            roles = [f"{name} ({group['role']})" for group in groups for name in group["param_names"]]
            warnings.warn(
                f"got no hidden matrix among {', '.join(roles[:8])}, so {rule.rule_for('vector').name} trains every "
                f"parameter and {rule.name} none. Select one with roles={{name: 'matrix'}}, or confirm with "
                f"roles={{'*': 'vector'}}. {FLATTENED_HINT}",
                stacklevel=1,
            )
            self._expects_matrices = False

    def report_unused_keys(self, rule: Rule, groups: Sequence[Mapping[str, Any]], fixed: Mapping[str, Any]) -> None:
        """Warn once about each hyperparameter in the parameter ``groups`` that the optimizer ``rule`` ignores."""
        for key, message in describe_unused_keys(rule, groups, fixed).items():
            if key not in self._reported_keys:
                warnings.warn(message, stacklevel=1)
                self._reported_keys |= {key}

    def list_inferred_roles(self) -> dict[str, str]:
        """Return, by parameter name, the roles (matrix, embedding, ...) that were guessed from the model's layers."""
        return {
            name: self._inferred_roles[param]
            for param, name in self.names.items()
            if param in self._inferred_roles and not any(fnmatchcase(name, pattern) for pattern in self._patterns)
        }

    def _check_stacked(self, rule: Rule, param: Tensor) -> None:
        """Warn and treat ``param`` like a bias if the optimizer ``rule`` cannot train it as a batch of matrices."""
        name = self.names[param]
        try:
            shape = tuple(param.shape)
            check_parameter(rule.rule_for("matrix").select_for_shape(shape), shape, name, MeshShape(1, 1))
        except InputError:
            del self._inferred_roles[param]
            if not any(fnmatchcase(name, pattern) for pattern in self._patterns):
                self._patterns[escape(name)] = "vector"
                warnings.warn(
                    f"{rule.name} cannot train {name!r} as a stack of matrices, so it has the role 'vector'. Confirm "
                    f"with roles={{{name!r}: 'vector'}}",
                    stacklevel=1,
                )

    @contextmanager
    def adopt_layouts(self, layouts: Mapping[str, WeightLayout]) -> Iterator[None]:
        """Adopt the ``layouts`` whose orientation differs from the known one, unless the block raises an error."""
        before = dict(self.transposed)
        for name, layout in layouts.items():
            if layout.inputs_first != (name in before and before[name].inputs_first):
                self.transposed[name] = layout
        try:
            yield
        except BaseException:
            self.transposed.clear()  # in place, because the stacks and the role check have this dictionary
            self.transposed.update(before)
            raise

    def _choose_role(self, param: Tensor, group: Mapping[str, Any]) -> str:
        role = choose_role(self.names[param], param, self._patterns, group.get("role", self._inferred_roles.get(param)))
        if (layout := MATRIX_ROLES.get(role)) is None or not layout.inputs_first:
            return role
        self.transposed[self.names[param]] = layout
        return layout._replace(inputs_first=False).setting

    def _replace_names(self, names: dict[Tensor, str]) -> None:
        by_name = {name: param for param, name in names.items()}
        for param in self.names.keys() - names.keys():
            self.needs_ddp_check = True
            if self.names[param] in by_name and param in self._inferred_roles:
                self._inferred_roles[by_name[self.names[param]]] = self._inferred_roles.pop(param)
        self.names.clear()
        self.names.update(names)


def _separates_matrices(rule: Rule) -> bool:
    return rule.rule_for("vector") is not rule.rule_for("matrix")
