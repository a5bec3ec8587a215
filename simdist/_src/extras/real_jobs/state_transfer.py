"""Stacking of same-shaped parameters' optimizer state, after a checkpoint load or a script's edits of the optimizer."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Mapping
from typing import Any

from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.extras.real_jobs.collectives import run_program
from simdist._src.extras.real_jobs.param_stack import ParamStack
from simdist._src.extras.real_jobs.param_state import describe_fields, import_state, split_state
from simdist._src.extras.real_jobs.process_groups import ProcessGroups
from simdist._src.extras.real_jobs.state_views import State, StateViews
from simdist._src.training.optimizers.low_rank.power_iteration import LowRankOptimizer

_RESET_HINT = "Call optimizer.state.clear() to restart from the initial state"


def partition_by_state(
    stack: ParamStack, saved: State, previous: Mapping[Tensor, StateViews]
) -> list[dict[str, Tensor]]:
    """Split ``stack``, a batch of same-shaped parameters, into ``{name: parameter}`` dicts whose state can be batched.

    ``saved`` is the per-parameter optimizer state. Batching requires equal step counts and low-rank factor widths.
    ``previous`` maps each parameter to its batch before this regrouping. Old batches that have state are never merged.
    """
    fields = describe_fields(stack)
    parts = defaultdict[Hashable, dict[str, Tensor]](dict)
    is_opaque = any(field.kind == "opaque" for field in fields)
    for name, param in stack.params.items():
        key: list[Hashable] = []
        # Stacks with state are not merged, so that ranks agree even if only one of them has, say, offloaded its state.
        if is_opaque or saved.get(param):
            key.append(previous.get(param))
        if not is_opaque and (entry := saved.get(param)):
            for field in fields:
                x = entry.get(field.key)
                if field.kind == "scalar":
                    key.append(repr(x.tolist() if isinstance(x, Tensor) else x))
                elif stack.assignment.rule.adapts_costs and isinstance(x, Tensor):
                    key.append(x.shape[-1:])
        parts[tuple(key)][name] = param
    return list(parts.values())


def transfer_state(new: StateViews, saved: State, old: StateViews | None, groups: ProcessGroups | None) -> None:
    """Load the per-parameter optimizer state ``saved``, if any, into ``new``, a batch of same-shaped parameters.

    ``old``, if given, held these parameters until now. The state is adapted to any changed hyperparameters: for
    example, resized low-rank factors are reinitialized. Adapting may need an all-reduce over ``groups``. Pass None
    unless all ranks make this call. Raises InputError if the all-reduce lacks ``groups``, or the state is invalid.
    """
    stack = new.stack
    if not any(saved.get(param) for param in stack.params.values()):
        return
    if opaque := {field.key for field in describe_fields(stack) if field.kind == "opaque"}:
        _check_undivided(stack, saved, old, opaque)
    if old is not None and old.stack.assignment.rule != stack.assignment.rule:
        saved = {
            param: _convert_entry(saved[param], initial, old, new, groups)
            for param, initial in split_state(stack).items()
        }
    stack.state = import_state(stack, saved)


def _check_undivided(stack: ParamStack, saved: State, old: StateViews | None, keys: set[str]) -> None:
    """Raise InputError if parameters that share one indivisible optimizer state changed group, dtype or device.

    Some optimizers keep one state for a whole batch of same-shaped parameters. ``keys`` names that state in
    ``saved[first_parameter]``. The new batch ``stack`` must match ``old``, the batch at the time of saving (if known).
    """
    params = list(stack.params.values())
    is_intact = old is None or (
        list(old.stack.formats.items()) == list(stack.formats.items()) and all(param in saved for param in params)
    )
    if not is_intact or any(keys.intersection(saved.get(param, ())) for param in params[1:]):
        raise InputError(
            f"got a change to the grouping, dtype, device or state of {', '.join(map(repr, stack.params))}; expected "
            f"none, because {stack.assignment.rule.name} keeps one state for parameters of equal shape. {_RESET_HINT}"
        )


def _convert_entry(
    entry: dict[str, Any], initial: dict[str, Any], old: StateViews, new: StateViews, groups: ProcessGroups | None
) -> dict[str, Any]:
    """Return ``entry``, one parameter's optimizer state, adapted to a change of hyperparameters.

    ``old`` and ``new`` hold the parameter's settings and state shapes before and after the change. Invalidated fields,
    such as resized low-rank factors, are reset to their values in ``initial``. Per-replica buffers may need averaging
    over the process groups ``groups``. Pass None to forbid communication.
    """
    before = old.stack.assignment
    after = new.stack.assignment
    entry = dict(entry)
    if old.stack.syncs_replicas and not new.stack.syncs_replicas:
        if groups is None:
            raise InputError(
                f"got new settings for {after.stack.title!r}, for which the replicas must first average their state; "
                "expected step() or merged_state_dict() on all ranks before this call"
            )
        for field in describe_fields(old.stack):
            if field.averages and field.key in entry:
                mean = groups.replicas.mean(entry.pop(field.key), wire="statistics")
                entry[field.name] = run_program(mean, groups.by_axis)
    changed = [name for name, shape in new.shapes.items() if old.shapes.get(name) != shape]
    if isinstance(before.rule, LowRankOptimizer) and isinstance(after.rule, LowRankOptimizer):
        transposes = before.rule.orient(before.stack).turned != after.rule.orient(after.stack).turned
        if changed or transposes or before.rule.low_rank(before.stack.shape) != after.rule.low_rank(after.stack.shape):
            # The residual does not depend on the rank, but the power iteration starts again.
            kept = {key: x.mT if transposes else x for key, x in entry.items() if key.partition("@")[0] == "buffer"}
            restarted = {key: x for key, x in initial.items() if key.partition("@")[0] != "buffer"}
            return restarted | kept | {"step": entry.get("step")}
    for name in changed:
        if old.shapes.get(name) is not None and new.shapes[name] is not None:
            keys = [key for key, x in vars(after.rule).items() if x != vars(before.rule)[key]]
            raise InputError(
                f"{', '.join(keys)}: got a new value, which changes the shape of the state {name!r} of "
                f"{after.stack.title!r}; expected the value with which it was trained. {_RESET_HINT}"
            )
    return entry | {key: x for key, x in initial.items() if key.partition("@")[0] in changed}
