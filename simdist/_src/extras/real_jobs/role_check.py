"""A check, in the first forward pass, that an optimizer has guessed its weights' roles and layouts correctly."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_leaves
from torch.utils.hooks import RemovableHandle

from simdist._src.base.errors import InputError
from simdist._src.extras.real_jobs.reduction_takeover import list_fsdp_groups
from simdist._src.extras.real_jobs.roles import HIDDEN_ROLES, name_parameters, unwrap_module
from simdist._src.models.module_adapter.param_roles import find_used_parameters, infer_layouts
from simdist._src.worker.program.weight_layout import WeightLayout


class _PendingCheck(NamedTuple):
    params: dict[str, Tensor]
    estimates: Mapping[str, str]
    effects: Mapping[str, object]
    transposed: dict[str, WeightLayout]
    may_skip: bool
    handle: RemovableHandle


#: The hook's data is kept here and not in a closure, so that the module can still be copied or pickled.
_PENDING: WeakKeyDictionary[nn.Module, _PendingCheck] = WeakKeyDictionary()


def schedule_role_check(
    module: nn.Module,
    estimates: Mapping[str, str],
    effects: Mapping[str, object],
    transposed: dict[str, WeightLayout],
    may_skip: bool,
) -> None:
    """Check the optimizer's guess of each parameter's kind (matrix, embedding, head, ...) in the next forward pass.

    A hook raises InputError if the autograd graph shows a use that calls for another update. It cannot correct the
    roles, because schedulers and checkpoints rely on the parameter groups that the constructor has made.

    Args:
        estimates: The guesses, by parameter name.
        effects: A value for each role, which is equal for roles that the optimizer treats alike.
        transposed: The hook adds the layouts of the weights that store their inputs first.
        may_skip: Whether a rank's forward pass may skip layers that other ranks use.
    """
    cancel_role_check(module)
    inner = unwrap_module(module)
    if not isinstance(inner, torch.jit.ScriptModule):
        handle = inner.register_forward_hook(_check)
        _PENDING[inner] = _PendingCheck(dict(name_parameters(module)), estimates, effects, transposed, may_skip, handle)


def accept_roles(module: nn.Module) -> None:
    """Keep the roles of ``module``'s parameters whatever its next forward pass shows. That pass still finds layouts."""
    if (pending := _PENDING.get(inner := unwrap_module(module))) is not None:
        _PENDING[inner] = pending._replace(estimates={})


def cancel_role_check(module: nn.Module) -> None:
    """Remove the forward hook that verifies the parameters' guessed kinds (matrix, head, ...), if it is still there."""
    if (pending := _PENDING.pop(unwrap_module(module), None)) is not None:
        pending.handle.remove()


def _check(module: nn.Module, _: Any, output: Any) -> None:
    # A compiled graph hides its operators.
    if torch.compiler.is_compiling() or module not in _PENDING or not torch.is_grad_enabled():
        return
    params, estimates, effects, transposed, may_skip, _ = _PENDING[module]
    cancel_role_check(module)
    managed = [param for group in list_fsdp_groups(module) for param in group.fsdp_params]
    gathered = {param.sharded_param: getattr(param, "_unsharded_param", param.sharded_param) for param in managed}
    leaves = {name: gathered.get(param, param) for name, param in params.items()}
    outputs = [x for x in tree_leaves(output) if isinstance(x, Tensor)]
    used = find_used_parameters(outputs, leaves)
    # If some weights are frozen or applied outside of the module, another layer may be mistaken for the embedding or
    # the head.
    is_complete = all(name in used for name, x in leaves.items() if x.ndim > 1)
    layouts = infer_layouts(outputs, leaves, module)
    may_skip |= getattr(DistributedDataParallel._active_ddp_module, "find_unused_parameters", False)
    different = {}
    for name, layout in layouts.items():
        # All ranks must update a weight alike, so one that some of them may not see here is left to the user.
        if name in used and layout.inputs_first and (layout.stacked or not may_skip):
            transposed.setdefault(name, layout)
        role = (layout._replace(inputs_first=False) if name in transposed else layout).setting
        if (
            name in used
            and effects[role] != effects[estimates.get(name, role)]
            and (is_complete or role in HIDDEN_ROLES)
        ):
            different[name] = role
    if different:
        name = next(iter(different))
        raise InputError(
            f"roles: got a forward pass that uses {len(different)} parameters in other roles than their layers "
            f"suggest, such as {name!r} ({different[name]}, not {estimates[name]}); expected the optimizer's argument "
            f"roles={different}"
        )
