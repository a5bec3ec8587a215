"""Selection of this rank's parameter groups and state from a state dict, which may be from another rank or mesh.

With an outer step, the state also holds each replica's weights, so a job can resume within a round. If the number of
replicas changes from n at the end of a round, new replica i continues the inner optimizer of replica i mod n. If a
compressor's state has scalars, PyTorch loads a full state dict under FSDP2 only with ``broadcast_from_rank0=True``.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.extras.catalog.optimizers.row_norms import read_inputs_first
from simdist._src.extras.real_jobs.encoding import Encoding, Target, strip_encoding_state
from simdist._src.extras.real_jobs.group_settings import ParamGroup
from simdist._src.extras.real_jobs.param_stack import ParamStack
from simdist._src.extras.real_jobs.param_state import (
    ONE_FILE_HINT,
    describe_fields,
    list_residual_fields,
    select_local_shard,
)
from simdist._src.extras.real_jobs.rank_state import Entries, ExportedTensors, Origin, select_rank_keys
from simdist._src.runs.storage.migration.torch_optimizers import regroup_stacked
from simdist._src.training.optimizers import Rule
from simdist._src.worker.program.state_serialization import DynamicState
from simdist._src.worker.program.weight_layout import MATRIX_ROLES, WeightLayout

Groups = Sequence[Mapping[str, Any]]


def match_groups(rule: Rule, current: Groups, saved: Groups) -> list[ParamGroup]:
    """Return the ``param_groups`` to load: the ``saved`` groups' hyperparameters with the ``current`` groups' tensors.

    ``rule`` is the optimizer algorithm, which supplies defaults for missing hyperparameters. Raises InputError if the
    saved and current groups differ in size or in ``role`` (matrix, embedding, ...).
    """
    expected, got = ([(group.get("role"), len(group["params"])) for group in groups] for groups in (current, saved))
    if got != expected:
        current = regroup_stacked(current, saved)
    if not current:
        raise InputError(f"got parameter groups with the roles and sizes {got}; expected {expected}")
    return [
        ParamGroup({**deepcopy(new), "params": old["params"], "param_names": old["param_names"]}, rule)
        for old, new in zip(current, saved, strict=True)
    ]


def read_layouts(groups: Groups, saved: Entries, names: Mapping[Tensor, str]) -> dict[str, WeightLayout]:
    """Return the layout, by name, of each matrix whose ``saved`` state fits only one orientation."""
    return {
        names[param]: layout._replace(inputs_first=inputs_first)
        for group in groups
        if (layout := MATRIX_ROLES.get(group["role"])) is not None
        for param in group["params"]
        if isinstance(entry := saved.get(param), Mapping)
        if (inputs_first := read_inputs_first(entry, layout.to_stored_shape(param.shape))) is not None
    }


def select_entries(
    targets: Sequence[Target],
    encoding: Encoding | None,
    saved: Entries,
    origin: Origin | None,
    exported: ExportedTensors | None,
) -> Entries:
    """Return this rank's part of the checkpointed optimizer state ``saved``. Raise InputError if that part is missing.

    Args:
        targets: The optimizer's parameters, in batches of equal shape.
        encoding: The optimizer's gradient compression, if any, whose state is selected too.
        origin: The mesh sizes and the rank that wrote ``saved``, if the checkpoint records them.
        exported: The tensors of the last ``state_dict()``. ``torch.distributed.checkpoint`` loads into these tensors in
            place, so an unchanged tensor reveals a gap in the checkpoint.
    """
    own = Origin.from_stacks([target.stack for target in targets])
    selected = {param: strip_encoding_state(entry) for param, entry in saved.items()}
    per_rank: list[Any] = []
    is_count_assumed = False
    for stack, _, _ in targets:
        residuals = list_residual_fields(stack)
        for name, param in stack.params.items():
            if param in selected:
                entry = selected[param] = _select_rule_state(stack, name, selected[param], origin or own, own)
                if exported is not None:
                    _check_filled(stack, name, entry)
                per_rank += [*select_rank_keys(entry).values(), *(entry.get(field.name) for field in residuals)]
                is_count_assumed |= origin is None and any(
                    residual.averages and residual.key in entry for residual in residuals
                )
    compressed: list[Any] = []
    if encoding is not None:
        for param, entry in encoding.select_state(targets, saved, origin in (None, own)).items():
            selected[param] |= deepcopy(entry)
            # Without an origin, the checkpoint may have had no compressor, which then starts afresh.
            compressed += [] if origin is None else select_rank_keys(entry).values()
    # Broadcasting a state dict to a different number of shards fills in the optimizer's per-replica buffers, but not
    # the gradient compressor's, whose keys name the shard.
    is_resharded = origin is not None and origin.replicas > 1 and origin.shards != own.shards
    required = [per_rank + compressed, compressed if is_resharded else []]
    if exported is not None and origin != exported.origin and any(map(exported.are_untouched, required)):
        raise InputError(
            f"got a state without the residuals of rank {own.rank}, such as a full state dict that one rank saved; "
            f"expected those of all ranks. {ONE_FILE_HINT}"
        )
    if is_count_assumed:
        warnings.warn(
            f"the saved state does not record its number of replicas. If that was more than {own.replicas}, the "
            "others' residuals are lost",
            stacklevel=1,
        )
    return selected


def _check_filled(stack: ParamStack, name: str, entry: Mapping[str, Any]) -> None:
    """Raise InputError if a parameter's loaded state has a nonzero step count but lacks buffers that step 1 creates."""
    fields = describe_fields(stack)
    counts = [entry.get(field.key) for field in fields if field.kind == "scalar"]
    for field in fields:
        is_empty = isinstance(getattr(stack.state, field.name), DynamicState) and entry.get(field.key) == {}
        if is_empty and any(x is not None and x != 0 for x in counts):
            raise InputError(
                f"got an empty state {field.name!r} for {name!r}; expected the saved one. The first step creates it, "
                "so call optimizer.state.clear() before get_state_dict, which then takes a step to see its keys"
            )


def _select_rule_state(
    stack: ParamStack, name: str, entry: Mapping[str, Any], origin: Origin, own: Origin
) -> dict[str, Any]:
    """Return this rank's part of ``entry``, the saved optimizer state of the parameter ``name``.

    ``stack`` is the parameter's batch of same-shaped parameters. ``origin`` and ``own`` are the mesh sizes at save time
    and now. Per-replica buffers, as for error feedback, are averaged if the number of replicas has changed. The buffers
    are also averaged if the optimizer now receives all-reduced gradients.
    """
    fields = describe_fields(stack)
    foreign = select_rank_keys(entry).keys() - {field.key for field in fields}
    selected = {key: x for key, x in entry.items() if key not in foreign}
    for field in fields:
        if field.kind != "opaque":
            continue
        is_other_mesh = origin.shards != own.shards or (origin.replicas != own.replicas and stack.syncs_replicas)
        if is_other_mesh and field.key in entry:
            raise InputError(
                f"got the state {field.name!r} of {name!r} from {origin.replicas} replicas of {origin.shards} shards; "
                f"expected {own.replicas} of {own.shards}, because {stack.assignment.rule.name} cannot convert it"
            )
        # With averaged gradients, all replicas have the same state.
        if (
            not (stack.syncs_replicas or stack.is_local)
            and (first := re.sub(r"@replica\d+", "@replica0", field.key)) in entry
        ):
            selected[field.key] = entry[first]
    for field in list_residual_fields(stack):
        keys = [f"{field.name}@replica{replica}" for replica in range(origin.replicas)]
        is_converted = origin.replicas > 1 and (origin.replicas != own.replicas or not field.averages)
        if is_converted and any(key in entry for key in keys):
            if missing := [key for key in keys if not isinstance(entry.get(key), Tensor)]:
                raise InputError(
                    f"got a state of {origin.replicas} replicas on {own.replicas}, without {missing[0]!r} of {name!r}; "
                    f"expected the residuals of all, to average them. {ONE_FILE_HINT}"
                )
            parts = torch.stack([select_local_shard(entry[key], stack.params[name]).cpu() for key in keys])
            selected[field.name] = parts.mean(0, dtype=torch.float64).to(parts.dtype)
        # PyTorch's loaders fill the keys that a checkpoint lacks from the optimizer itself.
        if field.averages and field.name in selected:
            selected.pop(field.key, None)
    # If a key is missing, return the whole entry, so that the later error can list the keys that it has.
    lacks_key = any(field.key not in selected and field.name not in selected for field in fields if field.averages)
    return dict(entry) if lacks_key else selected
