"""The pickles and state dicts of the optimizers of :mod:`simdist.optim`."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from typing import Any

from simdist._src.runs.storage.migration.added_keys import add_missing_keys

Groups = Sequence[Mapping[str, Any]]


def add_missing_attributes(state: dict[str, Any]) -> None:
    """Complete the objects in the ``state`` of an optimizer that is being unpickled.

    An attribute that starts with a constant needs no entry here if its class declares that value.
    """
    from simdist._src.worker.program.transfer_labels import DEFAULT_OPTIONS

    vars(state["_process_groups"]).setdefault("_options", DEFAULT_OPTIONS)
    cache = vars(state["_cache"])
    cache.update({"buckets": None, "_encoding": None, "_by_unit": {}, "_transposed": {}} | cache)
    vars(state["_builder"]).setdefault("transposed", cache["_transposed"])
    rules = [state["rule"], *cache["_layout"].rules, *(views.stack.assignment.rule for views in cache["views"])]
    for rule in (*rules, *([state["_loop"].rule] if "_loop" in state else [])):
        add_missing_keys({"optimizer": vars(rule)})


def regroup_stacked(current: Groups, saved: Groups) -> Groups:
    """Rearrange the ``current`` parameter groups to match the ``saved`` ones of a state dict of release 0.4.0.

    That release gave expert weights ``role="vector"``, not ``"stacked"``. Returns ``[]`` for any other mismatch.
    """
    names = [group.get("param_names", ()) for group in saved]
    old = {name: group.get("role") for group, group_names in zip(saved, names, strict=True) for name in group_names}
    new = {name: group["role"] for group in current for name in group["param_names"]}
    changed = {name: "vector" for name, role in new.items() if (role, old.get(name)) == ("stacked", "vector")}
    if not changed or new | changed != old:
        return []
    warnings.warn(
        f"the saved state has the role 'vector' for {len(changed)} stacks of matrices, and they keep it. A scheduler "
        f"needs the same groups from the start, so pass roles={changed}",
        stacklevel=1,
    )
    params = {name: x for group in current for name, x in zip(group["param_names"], group["params"], strict=True)}
    return [{"params": [params[name] for name in group_names], "param_names": group_names} for group_names in names]
