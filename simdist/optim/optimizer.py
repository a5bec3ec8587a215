"""``torch.optim.Optimizer`` classes that run the update rules of :mod:`simdist.optimizers` on real process groups."""

from __future__ import annotations

from abc import ABC
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from fnmatch import filter as filter_names
from itertools import chain
from typing import Any, TypeAlias

import torch
from pydantic import ValidationError
from torch import Tensor, nn

from simdist.errors import InputError, suggest
from simdist.optim.collectives import run_program
from simdist.optim.gradients import average_gradients
from simdist.optim.param_stack import ParamInfo, ParamStack
from simdist.optim.param_state import average_state, export_state, import_state, split_state
from simdist.optim.process_groups import ProcessGroups, Replicas
from simdist.optim.roles import choose_role, infer_roles, name_parameters
from simdist.optimizers import Rule, orth_dion, stacks
from simdist.program import MeshShape, together
from simdist.settings import describe_first_error

Params: TypeAlias = nn.Module | Iterable[Tensor] | Iterable[tuple[str, Tensor]] | Iterable[dict[str, Any]]


class RuleOptimizerBase(torch.optim.Optimizer, ABC):
    """Base class that adapts a rule to the interface of ``torch.optim``. :class:`OrthDion` describes the arguments."""

    def __init__(
        self,
        params: Params,
        rule: Rule,
        *,
        replicas: Replicas = None,
        roles: Mapping[str, str] | None = None,
        seed: int = 0,
        factor_dtype: torch.dtype | None = None,
        find_unused_parameters: bool = False,
    ) -> None:
        if not isinstance(rule, Rule) or rule.has_modes:
            raise InputError(
                f"got the rule {rule!r}; expected one such as simdist.optimizers.Muon(lr=0.02), which evaluates the "
                "parameters that it trains"
            )
        if not (factor_dtype is None or (isinstance(factor_dtype, torch.dtype) and factor_dtype.is_floating_point)):
            raise InputError(f"factor_dtype: got {factor_dtype!r}; expected a floating-point dtype, or None")
        self.rule = rule
        self._process_groups = ProcessGroups(replicas)
        self._seed, self._factor_dtype, self._find_unused = seed, factor_dtype, find_unused_parameters
        self._patterns = dict(roles or {})
        self._inferred_roles = infer_roles(params) if isinstance(params, nn.Module) else {}
        self._names: dict[Tensor, str] = {}
        self._stacks: list[ParamStack] = []
        super().__init__(name_parameters(params) if isinstance(params, nn.Module) else params, {"lr": rule.lr})
        names = list(self._names.values())
        for pattern in self._patterns:
            if not filter_names(names, pattern):
                raise InputError(
                    f"roles: got {pattern!r}, which matches no parameter; expected names such as "
                    f"{', '.join(names[:8])}.{suggest(pattern, names)}"
                )
        self._process_groups.disable_ddp_reduction(self._names)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a group of parameters, as one entry of ``param_groups`` for each role in it."""
        given = param_group["params"]
        if isinstance(given, set):
            raise InputError("got a set of parameters, whose order differs between ranks; expected a list")
        by_role: dict[str, list[tuple[str, Tensor]]] = defaultdict(list)
        for item in [given] if isinstance(given, Tensor) else given:
            name, param = item if isinstance(item, tuple) else (f"param{len(self._names)}", item)
            if not isinstance(param, Tensor):
                raise InputError(f"got a parameter of type {type(param).__name__}; expected a tensor")
            if param in self._names:
                raise InputError(f"got the parameter {self._names[param]!r} twice; expected each only once")
            # Separate modules can have equal names.
            self._names[param] = name = f"{name}#{len(self._names)}" if name in self._names.values() else name
            role = choose_role(name, param, self._patterns, param_group.get("role", self._inferred_roles.get(param)))
            by_role[role].append((name, param))
        # The matrices come first, because scripts log the learning rate of the first group.
        for role in sorted(by_role, key=lambda role: role != "matrix"):
            rule, is_hidden = self._select_rule({"role": role}), role in ("matrix", "stacked")
            defaults = {"lr": rule.lr, "weight_decay": rule.matrix_decay if is_hidden else 0.0}
            group: dict[str, Any] = {**defaults, **param_group, "params": by_role[role], "role": role}
            for key in defaults:
                if not group[key] >= 0:
                    raise InputError(f"{key}: got {group[key]!r} in a parameter group; expected zero or more")
            super().add_param_group(group)
        self._stack_new_params()

    def _select_rule(self, group: Mapping[str, Any]) -> Rule:
        """Return the rule for a group's role, with the group's own settings. The two rates are passed in each step."""
        rule = self.rule.rule_for("matrix" if group["role"] == "stacked" else group["role"])
        keys = (type(rule).model_fields.keys() & group.keys()) - {"name", "lr", "weight_decay"}
        if not keys:
            return rule
        settings = {key: getattr(rule, key) for key in rule.model_fields_set} | {key: group[key] for key in keys}
        return _make_rule(type(rule), settings)

    @torch.no_grad()
    def _stack_new_params(self) -> None:
        """Create the stacks and state of the trainable parameters that have none, such as newly unfrozen ones."""
        stacked = {param for stack in self._stacks for param in stack.params.values()}
        alike: dict[tuple[int, str | None, torch.dtype, torch.device], dict[str, Tensor]] = defaultdict(dict)
        for index, group in enumerate(self.param_groups):
            for param in group["params"]:
                if param.requires_grad and param not in stacked:
                    axis = self._process_groups.find_shard_axis(self._names[param], param)
                    alike[index, axis, param.dtype, param.device][self._names[param]] = param
        for (index, axis, _, _), params in alike.items():
            group, worker = self.param_groups[index], self._process_groups.make_worker(axis, self._seed)
            infos = [ParamInfo.from_param(name, param, group["role"]) for name, param in params.items()]
            mesh = MeshShape(worker.mesh.replicas.size, worker.mesh.shards.size)
            for assignment in stacks(self._select_rule(group), infos, mesh, skips=True):
                self._stacks.append(ParamStack(assignment, params, index, worker))
                self.state.update(split_state(self._stacks[-1]))

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update the parameters that have a gradient, and return the result of ``closure``. All ranks must call it."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        self._stack_new_params()
        grads = average_gradients(self._stacks, self._process_groups, self._find_unused)
        active = [stack for stack in self._stacks if any(param in grads for param in stack.params.values())]
        rules = [self._select_rule(group) for group in self.param_groups]
        updates = []
        for stack in active:
            group, rule = self.param_groups[stack.group], rules[stack.group]
            # A rule may delegate some shapes to another one, whose learning rate follows the same schedule.
            chosen = rule.suited(stack.assignment.shape)
            lr = float(group["lr"]) * (chosen.lr / rule.lr)
            updates.append(stack.update(grads, chosen, lr, float(group["weight_decay"])))
        run_program(together(*updates), self._process_groups.by_axis, self._factor_dtype)
        for stack in active:
            self.state.update(split_state(stack))
        return loss

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state, without communication, for ``torch.save`` or ``torch.distributed.checkpoint``.

        With ``replicas``, each has its own residuals, so all must save, unless one saves :meth:`merged_state_dict`.
        """
        return self._pack_state([{}] * len(self._stacks))

    @torch.no_grad()
    def merged_state_dict(self) -> dict[str, Any]:
        """Return a ``state_dict()`` in which the replicas' residuals are averaged. All ranks must call it.

        Orth-Dion depends only on the mean residual, so one replica can save this, and any number of them can resume
        from it with the same losses up to rounding. A rule's per-replica state that cannot be averaged is left as is.
        """
        means = run_program(together(*map(average_state, self._stacks)), self._process_groups.by_axis)
        return self._pack_state(means)

    def _pack_state(self, means: Sequence[Mapping[str, Tensor]]) -> dict[str, Any]:
        # The base class packs ``self.state``, and runs the user's hooks on the result.
        views, self.state = self.state, defaultdict(dict)
        try:
            for stack, mean in zip(self._stacks, means, strict=True):
                self.state.update(export_state(stack, mean))
            return super().state_dict()
        finally:
            self.state = views

    @torch.no_grad()
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load this rank's ``state_dict()``, or a :meth:`merged_state_dict`.

        Raises:
            InputError: If the state belongs to another rank, rule or model. The optimizer is then unchanged.
        """
        expected, got = (
            [(group.get("role"), len(group["params"])) for group in groups]
            for groups in (self.param_groups, state_dict["param_groups"])
        )
        if got != expected:
            raise InputError(f"got parameter groups with the roles and sizes {got}; expected {expected}")
        self._stack_new_params()
        keys = chain.from_iterable(group["params"] for group in state_dict["param_groups"])
        params = chain.from_iterable(group["params"] for group in self.param_groups)
        saved = {param: state_dict["state"].get(key, {}) for key, param in zip(keys, params, strict=True)}
        states = [import_state(stack, saved) for stack in self._stacks]
        # The base class would cast counters and ranks to the dtype of the parameters.
        super().load_state_dict({**state_dict, "state": {}})
        for stack, state in zip(self._stacks, states, strict=True):
            stack.state = state
            self.state.update(split_state(stack))


class RuleOptimizer(RuleOptimizerBase):
    """Any rule of :mod:`simdist.optimizers`, or your own, as a ``torch.optim.Optimizer``.

    ``RuleOptimizer(model, simdist.optimizers.Muon(lr=0.02))``

    The rule holds the hyperparameters. The other arguments are those of :class:`OrthDion`.
    """


class OrthDion(RuleOptimizerBase):
    """Orth-Dion (arXiv 2605.16341) for one process, DDP or FSDP2, with AdamW for embeddings, head and vectors.

    It runs the same code as the scenario optimizer ``orth_dion``. Create it after wrapping the model and moving it to
    its device. With ``replicas``, ``grad`` holds each replica's own gradient, so clipping acts on that, and all
    replicas must take or skip a step together.

    Examples:
        >>> model = nn.Sequential(nn.Embedding(16, 8), nn.Linear(8, 8), nn.Linear(8, 16))
        >>> optimizer = OrthDion(model, lr=0.02, rank=2, auxiliary={"lr": 0.003})
        >>> [(group["role"], group["lr"]) for group in optimizer.param_groups]
        [('matrix', 0.02), ('embedding', 0.003), ('vector', 0.003), ('head', 0.003)]

    Args:
        params: A module, whose layer types determine the roles (:func:`simdist.optim.roles.infer_roles`), or
            parameters, named parameters or groups. A group may set ``role``, ``lr``, ``weight_decay`` and the other
            settings of its rule. Without a module or role, every parameter with two or more dimensions is a matrix.
        replicas: The replicas that the optimizer synchronizes, by exchanging the matrices' factors and averaging the
            other gradients. Pass the DDP module, whose own all-reduce is then disabled, or the replicate dimension of
            a mesh whose shard dimension was given to ``fully_shard``, or a process group. The replicas must start with
            equal parameters. If None, the gradients must already be averaged, as by DDP or FSDP2.
        roles: Maps name patterns to ``matrix``, ``stacked``, ``embedding``, ``head`` or ``vector``, like the setting
            ``workload.roles``. It overrides the groups and the inferred roles.
        seed: With a matrix's name, determines its initial basis. Must be equal on all ranks.
        factor_dtype: The dtype in which factors are sent and summed. None uses that of the parameters.
        find_unused_parameters: Whether ``replicas`` that are not a DDP module may leave gradients None. This costs an
            all-reduce of four bytes per parameter tensor.
        settings: The settings of :class:`simdist.optimizers.OrthDion`: ``lr``, either ``rank`` or ``rank_fraction``,
            and optionally ``weight_decay``, ``beta``, ``auxiliary`` and others.

    Raises:
        InputError: If a setting, role or sharding is invalid.
    """

    def __init__(
        self,
        params: Params,
        *,
        replicas: Replicas = None,
        roles: Mapping[str, str] | None = None,
        seed: int = 0,
        factor_dtype: torch.dtype | None = None,
        find_unused_parameters: bool = False,
        **settings: Any,
    ) -> None:
        super().__init__(
            params,
            _make_rule(orth_dion.OrthDion, settings),
            replicas=replicas,
            roles=roles,
            seed=seed,
            factor_dtype=factor_dtype,
            find_unused_parameters=find_unused_parameters,
        )


def _make_rule(rule_class: type[Rule], settings: Mapping[str, Any]) -> Rule:
    try:
        return rule_class(**settings)
    except ValidationError as error:
        raise InputError(describe_first_error(error, rule_class)) from None
