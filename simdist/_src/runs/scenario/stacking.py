"""Which of a scenario's methods may receive the tensors of several workers at once, as ``stacked`` passes them."""

from __future__ import annotations

import inspect
from abc import ABC
from collections.abc import Iterator
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.machine.limits import count_cores
from simdist._src.base.settings import Settings, is_built_in
from simdist._src.engines.worker_partition import count_stackable_blocks, split_into_blocks
from simdist._src.models.workload import Task
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.scenario import Scenario
from simdist._src.runs.scenario.variable_length import has_unequal_payloads
from simdist._src.training.optimizers import Rule
from simdist._src.worker.codecs import VariableLengthCodec
from simdist._src.worker.codecs.config import get_cached_codec, iter_codec_settings

#: From this many workers on, with passes of at most this many FLOPs each, ``inline`` mostly pays for Python calls.
_MANY_WORKERS = 32
_SMALL_PASS_FLOPS = 2e9
#: The cost of those calls per worker, step and parameter tensor. It was 0.27 to 0.5 ms on 4 to 64 workers of byte_gpt.
_INLINE_SECONDS = 3e-4
#: A faster way to execute is suggested if it saves this many wall seconds.
WORTHWHILE_SECONDS = 120


def find_custom_methods(scenario: Scenario) -> list[type[Settings]]:
    """Return the classes through which workers run user code, including nested ones such as an outer optimizer."""
    sections = (scenario.optimizer, scenario.schedule, scenario.compression, scenario.attack, scenario.wire)
    classes = dict.fromkeys(type(part) for part in iter_settings(sections))
    return [cls for cls in classes if _has_user_code(cls) and not issubclass(cls, VariableLengthCodec)]


def list_per_worker_methods(scenario: Scenario) -> list[str]:
    """Return the names of the custom classes that do not declare ``supports_stacking``."""
    return [cls.__name__ for cls in find_custom_methods(scenario) if not cls.supports_stacking]


def skips_independently(scenario: Scenario, scales_loss: bool) -> bool:
    """Return whether one replica may skip a step that others take. Stacked ones share their optimizers' step counts."""
    return scales_loss and scenario.schedule.differs and scenario.mesh.replicas > 1


def explain_unstacked(scenario: Scenario, scales_loss: bool) -> str:
    """Return the note for a run that asks for stacked workers, but runs them one at a time."""
    if skips_independently(scenario, scales_loss):
        return "engine: workers run one at a time, because each replica has its own loss scale"
    if has_unequal_payloads(scenario):
        return (
            "engine: workers run one at a time, because the sizes of their messages differ. engine.lockstep=false "
            "batches their passes, with the same bytes but a ledger row for each process group"
        )
    if not (names := list_per_worker_methods(scenario)):
        return "engine: workers run one at a time, as they did up to the checkpoint"
    return (
        f"engine: workers run one at a time, which is slower than stacked. If {' and '.join(names)} can take leading "
        "dimensions that index workers, set `supports_stacking = True` in the class"
    )


def estimate_stacking_gain(scenario: Scenario, task: Task) -> float:
    """Return roughly the wall seconds that stacking a run's workers would save, if :func:`can_stack` allows it."""
    flops = sum(unit.forward_flops + unit.backward_flops for unit in task.units)
    if scenario.engine.stacked or flops > _SMALL_PASS_FLOPS or not (task.joins or task.vectorises):
        return 0.0
    tensors = sum(len(unit.params) for unit in task.units)
    return _INLINE_SECONDS * (len(_list_blocks(scenario)[0]) - 1) * scenario.steps * tensors


def can_stack(scenario: Scenario) -> bool:
    """Return whether :func:`get_stacking_option` is valid for a scenario, and would batch its workers."""
    from simdist._src.engines.cohort.stacked_block import block_submesh  # few inline runs get here

    if not scenario.lockstep or list_per_worker_methods(scenario):
        return False
    try:
        stacked = override(scenario, {"engine.block" if scenario.engine.name == "ray" else "engine.name": "stacked"})
        for block in _list_blocks(scenario):
            block_submesh(scenario.mesh.shape, block)
    except InputError:
        return False
    return not has_unequal_payloads(stacked)


def _list_blocks(scenario: Scenario) -> list[range]:
    """Return the workers of each process of a stacked run on this machine."""
    engine = scenario.engine
    if engine.name != "ray":
        return [range(scenario.workers)]
    actors = count_stackable_blocks(scenario.workers, scenario.mesh.shards, count_cores())
    return split_into_blocks(scenario.workers, engine.actors, engine.workers_per_actor, actors)


def get_stacking_option(scenario: Scenario) -> str:
    """Return the command-line option that stacks the workers in the processes that the scenario already uses."""
    return "--set engine.block=stacked" if scenario.engine.name == "ray" else "--engine stacked"


def is_stacking_worthwhile(scenario: Scenario, task: Task) -> bool:
    """Return whether stacking would batch many small workers on a CPU, or save minutes."""
    gain = estimate_stacking_gain(scenario, task)
    return bool(gain) and (gain >= WORTHWHILE_SECONDS or scenario.workers >= _MANY_WORKERS) and can_stack(scenario)


def suggest_stacking(scenario: Scenario, task: Task) -> Iterator[str]:
    """Yield a note if actors on a CPU would gain from stacking, which they do not choose since it changes the bits."""
    if scenario.engine.name == "ray" and scenario.engine.device == "cpu" and is_stacking_worthwhile(scenario, task):
        yield (
            f"engine: the {scenario.workers:,} workers run one at a time in each process. "
            f"`{get_stacking_option(scenario)}` batches them, which can be several times as fast, with the same "
            "results up to rounding"
        )


def iter_settings(value: Any) -> Iterator[Settings]:
    """Yield all settings objects in ``value``, including its codecs and the optimizers that others wrap."""
    if isinstance(value, Settings):
        yield value
        yield from (get_cached_codec(text) for _, text in iter_codec_settings(value, ""))
        yield from iter_settings([getattr(value, name) for name in type(value).model_fields])
        if isinstance(value, Rule) and type(inner := value.unwrap()) is not type(value):
            yield from iter_settings(inner)
    elif isinstance(value, list | tuple | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from iter_settings(item)


def _has_user_code(cls: type[Settings]) -> bool:
    """Return whether ``cls`` has methods from outside simdist, unlike a subclass that only changes defaults."""
    return any(
        inspect.isroutine(member) and not name.startswith(("__", "model_"))
        for base in cls.__mro__
        if base not in (*Settings.__mro__, ABC) and not is_built_in(base)
        for name, member in vars(base).items()
        if not any(vars(parent).get(name) is member for parent in base.__mro__[1:])  # only declared again
    )
