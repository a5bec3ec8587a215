"""Hooks on the tensors that autograd saves, which leave a model's selective activation checkpointing as it is."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from torch import Tensor
from torch.autograd.graph import saved_tensors_hooks


def hook_saved_tensors(
    pack: Callable[[Tensor], Any], unpack: Callable[[Any], Tensor] = lambda x: x
) -> saved_tensors_hooks:
    """Return ``saved_tensors_hooks(pack, unpack)``, but hidden from selective checkpointing.

    Since torch 2.16, that raises an error under any hooks but those of ``checkpoint``, so these are marked alike.
    """
    marked = partial(pack)
    vars(marked).update(_checkpoint_internal=True, _user_hooks=None)
    return saved_tensors_hooks(marked, unpack)
