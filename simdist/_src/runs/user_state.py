"""Protection of a scenario's custom objects, so that every run finds them as the user made them."""

from __future__ import annotations

from collections import Counter
from contextlib import nullcontext
from functools import partial
from weakref import WeakKeyDictionary

import torch

from simdist._src.base.settings import is_built_in
from simdist._src.models.module_adapter.model_store import ModelStore
from simdist._src.models.user_objects.scope import back_up, call_on_exit, undo_on_exit
from simdist._src.models.user_objects.scope import preserve_user_state as preserve_user_state
from simdist._src.models.workload import Task, Workload
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.stacking import iter_settings
from simdist._src.runs.scenario.streaming import get_min_offloaded_bytes

_store_names: WeakKeyDictionary[Task, str] = WeakKeyDictionary()
#: How often this process has built a model with each function or class of the user.
_builds: Counter[object] = Counter()


def is_built_again(scenario: Scenario) -> bool:
    """Return whether the user's code has built the scenario's model more than once in this process."""
    return _builds[_get_builder(scenario.workload)] > 1


def is_built_by_user(scenario: Scenario) -> bool:
    """Return whether the scenario's model comes from the user's own function or workload class."""
    return _get_builder(scenario.workload) is not None


def _get_builder(workload: Workload) -> object:
    return workload.list_user_functions().get("model") if is_built_in(workload) else type(workload)


def get_store_name(task: Task) -> str:
    """Return the name of the :class:`ModelStore` for the actors that build ``task`` again."""
    return (_store_names.get(task) if task.shares_module else None) or ModelStore().name


def back_up_components(value: object) -> None:
    """Restore the custom optimizers, codecs, workloads and so on in ``value`` when the current call ends."""
    back_up([part for part in iter_settings(value) if not is_built_in(part)])


def build_workload(
    scenario: Scenario, device: torch.device, offloads: bool = False, store_name: str | None = None
) -> Task:
    """Build a scenario's task, and back up the custom objects that training it may change.

    With ``offloads``, a module that is large enough to be streamed keeps its initial parameters in files. Processes
    with the same ``store_name`` can share those until the current call ends.
    """
    workload = scenario.workload
    build = partial(workload.build, scenario.seed, scenario.torch_dtype, device)
    if builder := _get_builder(workload):
        _builds[builder] += 1
    store = ModelStore(store_name)
    if offloads:
        from simdist._src.models.module_adapter.offloading import build_offloaded

        # A custom workload may build several models, or change the one that it has built.
        shared = store if is_built_in(workload) else None
        build = partial(build_offloaded, build, get_min_offloaded_bytes(scenario), shared)
    try:
        with undo_on_exit(workload) if not is_built_in(workload) else nullcontext():
            result = [build()]
    finally:
        call_on_exit(store.close)
    if is_built_in(workload) and result[0].shares_module:
        _store_names[result[0]] = store.name
    if not is_built_in(workload):
        back_up(result)  # the workload may keep its task, or parts of it
    back_up_components(scenario)
    return result[0]
