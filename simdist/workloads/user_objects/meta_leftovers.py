"""Removal of the meta tensors that a plan's model function leaves in the user's globals and caches."""

from __future__ import annotations

import sys
import types
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch import Tensor

from simdist.files.sibling_imports import USER_MODULE_PREFIX
from simdist.workloads.callables import resolve_callable
from simdist.workloads.module_adapter.hidden_state import is_opaque
from simdist.workloads.user_objects.module_isolation import return_objects
from simdist.workloads.user_objects.object_graph import CACHED_FUNCTION, ObjectGraph
from simdist.workloads.user_objects.object_state import ObjectState


@contextmanager
def discard_meta_leftovers(path: str) -> Iterator[None]:
    """Import the model function at ``path``, and on exit forget what it or its file stored on the meta device.

    A later run would otherwise be given a module without values.
    """
    return_objects()
    imported = set(sys.modules)
    function = resolve_callable(path, "model")
    files = [name for name in sys.modules.keys() - imported if name.startswith(USER_MODULE_PREFIX)]
    graph = ObjectGraph([function])
    namespaces = {id(x.__globals__): x.__globals__ for x in graph.select(types.FunctionType) if not is_opaque(x)}
    state = ObjectState([*graph.select((dict, list, types.CellType)), *namespaces.values()])
    misses = {cached: cached.cache_info().misses for cached in graph.select(CACHED_FUNCTION)}
    before = _find_meta_tensors([function])
    try:
        yield
    finally:
        if _find_meta_tensors([function]).keys() - before.keys():
            state.restore()
            for cached in (cached for cached, count in misses.items() if cached.cache_info().misses > count):
                cached.cache_clear()
        top_level = [x for name in files for key, x in vars(sys.modules[name]).items() if not key.startswith("__")]
        if _find_meta_tensors(top_level):
            for name in files:
                del sys.modules[name]


def _find_meta_tensors(roots: list[Any]) -> dict[int, Tensor]:
    return {id(x): x for x in ObjectGraph(roots).select(Tensor) if x.is_meta}
