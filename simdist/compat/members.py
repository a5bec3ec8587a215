"""Class members of release b096ffa, as mixins and hooks for the current classes."""

from __future__ import annotations

from typing import Any, cast

from simdist.compat.signatures import accept_keyword


def translate_lockstep(schedule: Any) -> None:
    """Derive a schedule class's flags from ``lockstep`` if it sets only that, and ``lockstep`` from them otherwise."""
    if "lockstep" in vars(schedule) and "uniform" not in vars(schedule):
        schedule.uniform = schedule.timeless = schedule.resumable = schedule.lockstep
    else:
        schedule.lockstep = schedule.uniform


class _Stacks(list[Any]):
    """A worker's stacks. Built-in programs that an old program calls index them by parameter name."""

    by_name: dict[str, Any]

    def __getitem__(self, key: Any) -> Any:
        return self.by_name[key] if isinstance(key, str) else super().__getitem__(key)


def adapt_shards(layout: Any, local: dict[str, Any], worker: Any) -> dict[str, Any]:
    """Return the result of ``Layout.shard``: a list of stacks in a program written for b096ffa, else ``local``."""
    result: Any = local
    if hasattr(worker.ops, "shards_to_stacks"):
        result = _Stacks(layout.stack(local))
        result.by_name = local
    return cast("dict[str, Any]", result)


class LegacyLayout:
    """Removed methods of ``Layout``."""

    def before_backward(self: Any, unit: Any) -> tuple[Any, ...]:
        """Return the units that are gathered again before a unit's backward pass. The root precedes the last unit."""
        root, last = self.units[0], self.units[-1]
        wanted = (unit,) if root is last else () if unit is root else (root, unit) if unit is last else (unit,)
        return tuple(one for one in wanted if one.regather)

    async def reduce(self: Any, buffer: Any, packed: Any, worker: Any) -> Any:
        """Reduce-scatter a buffer over shards and average it over replicas."""
        return await self.average_buffer(buffer, await self.scatter_flat(buffer, packed, worker), worker)

    async def scatter(self: Any, buffer: Any, packed: Any, worker: Any) -> Any:
        """Call ``scatter_flat``; a program written for b096ffa gets the result by parameter name."""
        flat = await self.scatter_flat(buffer, packed, worker)
        return self.cut(buffer, flat, worker) if hasattr(worker.ops, "shards_to_stacks") else flat


class LegacyReduction:
    """Removed methods of ``Reduction``."""

    async def reduce(self: Any, buffer: Any, packed: Any, memories: Any, worker: Any, step: int) -> Any:
        """Return this worker's rows of a buffer's mean gradients, and the new compression states."""
        crossing = await self.over_shards(buffer, packed, memories, worker, step)
        return await self.over_replicas({buffer: crossing}, memories, worker, step)


class LegacyOverlap:
    """Accepts ``problem(shards, lockstep=...)``."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        accept_keyword(cls, "problem", "lockstep", "timeless")


class LegacyPassOverlap:
    """Removed methods of ``PassOverlap``."""

    def needs_lockstep(self: Any, lockstep: bool) -> Any:
        """Call ``needs_timeless``."""
        return self.needs_timeless(lockstep)


class LegacyGraphBuilder:
    """Removed methods of ``GraphBuilder``."""

    def payload_of(self: Any, wave: int) -> int:
        """Return the total payload bytes of a wave."""
        return sum(getattr(op, "payload_bytes", 0) for op in self.step[wave])


class LegacyTask:
    """Accepts ``batch(worker=..., step=...)``."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        accept_keyword(cls, "batch", "worker", "slot")


class LegacyUnit:
    """Removed attributes of ``Unit``."""

    activations: Any = None
