"""Translation between the keys of ``param_groups`` and simdist's optimizer algorithms (``Rule`` objects, like Muon)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from pydantic import ValidationError

from simdist._src.base.errors import InputError
from simdist._src.base.settings import describe_first_error
from simdist._src.extras.real_jobs.roles import HIDDEN_ROLES
from simdist._src.training.optimizers import Rule
from simdist._src.training.optimizers.param_groups import get_auxiliary_decay

#: Keys that change the update of a torch optimizer. Other unknown keys are the script's or a scheduler's own.
_TORCH_KEYS = frozenset({"betas", "eps", "amsgrad", "momentum", "nesterov", "dampening", "differentiable"})
#: Settings that scripts change in every step. Only whether they are zero affects the layout of the state.
_COEFFICIENTS = frozenset({"betas", "beta", "eps", "momentum", "mu"})
#: Keys that do not configure the rule: ``lr`` and ``weight_decay`` are passed in each step, and scripts use ``name`` to
#: label groups.
_NOT_FORWARDED = frozenset({"name", "lr", "weight_decay"})


class ParamGroup(dict[str, Any]):
    """A parameter group dict in which a missing key, such as ``betas``, is read from the optimizer algorithm ``rule``.

    These defaults are not stored, because ``torch.distributed.checkpoint`` would reject checkpoints that lack them.
    """

    def __init__(self, entries: Any = (), rule: Rule | None = None) -> None:
        super().__init__(entries)
        self._rule = rule

    def __missing__(self, key: str) -> Any:
        if self._rule is not None and key not in _NOT_FORWARDED:
            for role in (self.get("role", "matrix"), "matrix", "vector"):
                if key in (settings := vars(_get_role_rule(self._rule, role))):
                    return settings[key]
        if key == "momentum":  # every key of the optimizer's ``defaults`` can be read
            return None
        raise KeyError(key)


def make_rule(rule_class: type[Rule], settings: Mapping[str, Any]) -> Rule:
    """Return the optimizer algorithm ``rule_class(**settings)``, or raise an InputError naming the invalid setting."""
    try:
        return rule_class(**settings)
    except ValidationError as error:
        raise InputError(describe_first_error(error, rule_class)) from None


def get_default_rates(rule: Rule, role: str) -> dict[str, float]:
    """Return optimizer ``rule``'s ``lr`` and ``weight_decay`` for parameters of kind ``role`` (matrix, head, ...)."""
    own = _get_role_rule(rule, role)
    return {"lr": own.lr, "weight_decay": own.matrix_decay if role in HIDDEN_ROLES else get_auxiliary_decay(rule, role)}


def describe_update(rule: Rule, role: str) -> object:
    """Return a value that is equal for the roles whose parameters the optimizer ``rule`` updates alike."""
    own = _get_role_rule(rule, role)
    is_spectral = role in HIDDEN_ROLES and own is not _get_role_rule(rule, "vector")
    return own, get_default_rates(rule, role), role if is_spectral else None


def select_rule(rule: Rule, group: Mapping[str, Any]) -> Rule:
    """Return the algorithm that updates a parameter ``group``, such as AdamW for the embeddings if ``rule`` is Muon.

    The returned algorithm has the group's hyperparameters, except for ``lr`` and ``weight_decay``. Each step reads
    these two values directly from the group.
    """
    rule = _get_role_rule(rule, group["role"])
    own = {key: group[key] for key in (vars(rule).keys() & group.keys()) - _NOT_FORWARDED}
    if group.get("momentum") is not None and (key := _find_momentum_key(rule)):
        own[key] = (group["momentum"], *own.get(key, vars(rule)[key])[1:]) if key == "betas" else group["momentum"]
    return _replace_settings(rule, own) if own else rule


def have_same_layout(first: Rule, second: Rule) -> bool:
    """Return whether two optimizer algorithms can use each other's state without conversion.

    Betas, momentum and eps may change between nonzero values: momentum 0.9 matches 0.8, but not 0. The algorithms'
    types and all other settings, even ``lr``, must be equal.
    """

    def describe(rule: Rule) -> dict[str, Any]:
        return {
            key: x if key not in _COEFFICIENTS else tuple(map(bool, x)) if isinstance(x, tuple) else bool(x)
            for key, x in vars(rule).items()
        }

    return first is second or (type(first) is type(second) and describe(first) == describe(second))


def check_rates(groups: Sequence[Mapping[str, Any]]) -> None:
    """Raise InputError if a parameter group's ``lr`` or ``weight_decay`` is not a number. Negative values pass."""
    for index, group in enumerate(groups):
        for key in ("lr", "weight_decay"):
            try:
                float(group[key])
            except TypeError, ValueError:
                raise InputError(f"{key}: got {group[key]!r} in param_groups[{index}]; expected a number") from None


def check_no_preparation(rule: Rule, groups: Sequence[Mapping[str, Any]]) -> None:
    """Raise InputError if a group's algorithm relies on a hook, like ``prepare_step``, that simdist.optim lacks."""
    for selected in (select_rule(rule, group) for group in groups):
        if selected.couples_stacks or selected.needs_closure:
            method = "prepare_with_closure" if selected.needs_closure else "prepare_step"
            raise InputError(
                f"got {selected.name}, whose updates need {method}, which simdist.optim does not call; expected an "
                "optimizer that needs neither the loss nor a statistic of all parameters"
            )


def describe_unused_keys(rule: Rule, groups: Sequence[Mapping[str, Any]], fixed: Mapping[str, Any]) -> dict[str, str]:
    """Return ``{key: warning}`` for the hyperparameters in ``groups`` that have no effect on the optimizer ``rule``.

    A key that takes effect in any group is not reported. ``fixed`` holds constructor arguments that a group cannot
    override, such as ``seed``. A group's attempt to override such an argument is reported.
    """
    given = {**vars(rule.rule_for("vector")), **vars(rule), **fixed}
    known = (given.keys() | _TORCH_KEYS) - _NOT_FORWARDED
    used: set[str] = set()
    unused: dict[str, int] = {}
    for index, group in enumerate(groups):
        own = _get_role_rule(rule, group["role"])
        for key in sorted(known & group.keys()):
            if key == "auxiliary":
                # This key takes effect only in a rule that delegates some of its matrices to the auxiliary optimizer.
                if key in vars(own) and type(own).select_for_shape is not Rule.select_for_shape:
                    used.add(key)
                elif not _keeps_auxiliary(rule, group[key]):
                    unused[key] = index
            elif key in vars(own) or (key == "momentum" and _find_momentum_key(own)):
                used.add(key)
            elif group[key] not in (None, given.get(key, False)):
                unused[key] = index
    return {key: _describe_unused_key(rule, groups[i], i, key) for key, i in unused.items() if key not in used}


def _describe_unused_key(rule: Rule, group: Mapping[str, Any], index: int, key: str) -> str:
    own = _get_role_rule(rule, group["role"])
    settings = sorted(vars(own).keys() - {"name", "auxiliary"})
    message = (
        f"{key}: got {group[key]!r} in param_groups[{index}] (role {group['role']!r}), where it has no effect. The "
        f"settings of {own.name} are {', '.join(settings)}"
    )
    if key == "momentum":
        message += ". Give a cyclic scheduler cycle_momentum=False"
    return message


def _keeps_auxiliary(rule: Rule, value: Any) -> bool:
    """Return whether optimizer ``rule`` already has the settings ``value``, like ``{"lr": 0.1}``, for non-matrices."""
    try:
        return _replace_settings(rule, {"auxiliary": value}) == rule
    except InputError:
        return False


def _get_role_rule(rule: Rule, role: str) -> Rule:
    return rule.rule_for("matrix" if role in HIDDEN_ROLES else role)


def _find_momentum_key(rule: Rule) -> str | None:
    return next((key for key in ("momentum", "mu", "betas") if key in vars(rule)), None)


def _replace_settings(rule: Rule, settings: dict[str, Any]) -> Rule:
    return make_rule(type(rule), {key: getattr(rule, key) for key in rule.model_fields_set | {"lr"}} | settings)
