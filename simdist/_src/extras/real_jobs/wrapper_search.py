"""Discovery of the DDP wrappers that a trainer puts around a model without passing them to the optimizer.

A global forward pre-hook inspects the modules that are called before the optimizer's first step. The hook is removed as
soon as the model has run, so that ``torch.compile`` does not trace the hook.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Set
from dataclasses import dataclass
from functools import cache
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle


@dataclass(eq=False)
class _Search:
    params: Collection[Tensor]
    inspect: Callable[[nn.Module], bool]
    hook: RemovableHandle | None = None

    def resume(self) -> None:
        if self.hook is None:
            self.hook = nn.modules.module.register_module_forward_pre_hook(torch.compiler.disable(self._visit))

    def pause(self) -> None:
        if self.hook is not None:
            self.hook.remove()
            self.hook = None

    def _visit(self, module: nn.Module, _: Any) -> None:
        if self.inspect(module):
            self.pause()


_SEARCHES: list[_Search] = []
_NEW_WRAPPERS: WeakKeyDictionary[DistributedDataParallel, None] = WeakKeyDictionary()


def start_search(params: Collection[Tensor], inspect: Callable[[nn.Module], bool]) -> None:
    """Install a global forward pre-hook that calls ``inspect(module)``, which finds and handles DDP wrappers.

    A True result pauses the hook until a new DDP module is created. An optimizer step on ``params`` ends the search.
    """
    _SEARCHES.append(_Search(params, inspect))
    _SEARCHES[-1].resume()


def end_searches(params: Set[Tensor]) -> None:
    """Remove the global forward hooks that look for a DDP wrapper, for all optimizers that have any of ``params``."""
    for search in [search for search in _SEARCHES if not params.isdisjoint(search.params)]:
        search.pause()
        _SEARCHES.remove(search)


@cache
def watch_new_wrappers() -> None:
    """Record the DDP modules that are created from now on."""
    nn.modules.module.register_module_module_registration_hook(_record_wrapper)


def list_new_wrappers() -> list[DistributedDataParallel]:
    """Return the DDP modules that were created since :func:`watch_new_wrappers`, and still exist."""
    return [ddp for ddp in _NEW_WRAPPERS if hasattr(ddp, "reducer")]


def _record_wrapper(parent: nn.Module, name: str, _: nn.Module | None) -> None:
    if name == "module" and isinstance(parent, DistributedDataParallel):
        _NEW_WRAPPERS[parent] = None
        for search in _SEARCHES:
            search.resume()
