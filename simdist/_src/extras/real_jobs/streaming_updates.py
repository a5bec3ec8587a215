"""Streaming DiLoCo in a training script: fragments of the model synchronize in turn, while local steps continue.

A fragment's outer step begins when its change is sent, and must end by its merge. Nothing reads its anchors in between,
so a checkpoint completes the step early, and needs no state for messages in flight.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

from simdist._src.extras.real_jobs.backward_overlap import copy_groups
from simdist._src.extras.real_jobs.buckets import find_units
from simdist._src.extras.real_jobs.checkpoint_loading import Groups
from simdist._src.extras.real_jobs.collectives import AxisGroups
from simdist._src.extras.real_jobs.local_updates import LocalUpdateOptimizer, OuterLoop, _OuterOptimizer
from simdist._src.extras.real_jobs.ordered_runs import OrderedRun
from simdist._src.extras.real_jobs.param_stack import to_local, wrap_shard
from simdist._src.extras.real_jobs.rank_state import Entries, Origin
from simdist._src.extras.real_jobs.roles import name_parameters
from simdist._src.extras.real_jobs.step_program import StepProgram
from simdist._src.training.optimizers import Rule
from simdist._src.training.schedules.local.streaming_diloco import StreamingDiLoCo


class _Transfer(NamedTuple):
    """A fragment's outer step, which has begun. ``finish`` waits for its collectives."""

    program: StepProgram
    finish: Callable[[], object]
    groups: AxisGroups


class StreamingOptimizer(LocalUpdateOptimizer):
    """A :class:`LocalUpdateOptimizer` that follows ``schedule``. All ranks must take its ``state_dict()`` together."""

    _has_sent = False

    def __init__(
        self, model: nn.Module, rule: Rule, loop: OuterLoop, schedule: StreamingDiLoCo, **options: Any
    ) -> None:
        self._schedule = schedule
        self._fragments = _assign_fragments(model, schedule)
        self._transfers: dict[int, _Transfer] = {}
        super().__init__(model, rule, loop, **options)

    def __getstate__(self) -> dict[str, Any]:
        self._complete_all()
        keys = ("_schedule", "_fragments", "_transfers")
        return super().__getstate__() | {key: getattr(self, key) for key in keys}

    def _is_within_round(self, steps: int) -> bool:
        return steps > 0  # the replicas never become equal again

    def _group_anchors(self, anchors: Mapping[str, Tensor], groups: Groups) -> list[dict[str, Any]]:
        # Only parameters of one group are stacked together.
        result = []
        for fragment in range(self._schedule.fragments):
            own = {name: x for name, x in anchors.items() if self._fragments.get(name, 0) == fragment}
            result += super()._group_anchors(own, groups)
        return result

    def _synchronize(self, outer: _OuterOptimizer) -> None:
        step = self._local_steps
        delay = self._schedule.delay
        for fragment in self._schedule.list_merged(step) if 0 < delay < step else ():
            self._merge(fragment)
        for fragment in self._schedule.list_merged(step + delay):
            self._send(outer, fragment)
            if not delay:
                self._merge(fragment)
        if step == self._loop.steps:
            self._complete_all()

    def _send(self, outer: _OuterOptimizer, fragment: int) -> None:
        outer._refresh(collective=True)
        params = self._get_trained()
        stacks = [
            stack for stack in outer._cache.stacks if self._fragments.get(next(iter(stack.params)), 0) == fragment
        ]
        changes = {
            anchor: stack.to_shard(wrap_shard(to_local(anchor) - to_local(params.get(name, anchor)), anchor))
            for stack in stacks
            for name, anchor in stack.params.items()
        }
        if not changes:
            return
        if (encoding := outer._begin_encoding()) is not None:
            encoding.step = self._local_steps
        groups = AxisGroups(outer._process_groups.by_axis, self._process_groups.by_axis.sent)
        device = next(iter(changes)).device
        if "replicas" in groups:  # the script's own collectives must not wait behind the transfer
            [groups] = copy_groups(groups, 1, device)
        program = outer._prepare_step(stacks, changes, encoding, is_early=True)
        run = program.start_exchanges(changes, groups)
        finish: Callable[[], object] = run.finish
        # Only the main thread can check a user's optimizer for side effects, so it runs the first transfer.
        if self._schedule.delay and "replicas" in groups and self._has_sent:
            # A thread starts each round of collectives, such as a quantized mean's all-gather, when the last has ended.
            ordered = OrderedRun(run, device, 0)
            ordered.start(None, "fragment", uses_gloo=dist.get_backend(groups["replicas"]) == "gloo")
            finish = ordered.finish
        else:
            finish()
        self._has_sent = True
        self._transfers[fragment] = _Transfer(program, finish, groups)

    def _complete(self, fragment: int) -> None:
        """Wait for a fragment's transfer, if it has one, and update its anchors."""
        if (transfer := self._transfers.pop(fragment, None)) is None:
            return
        assert self._outer is not None
        program = transfer.program
        transfer.finish()
        program.commit()
        stacks = [target.stack for target in program.targets]
        if program.encoding is not None:
            program.encoding.commit([anchor for stack in stacks for anchor in stack.params.values()])
        for views in self._outer._cache.views:
            views.publish(self._outer.state, stepped=views.stack in stacks)

    def _complete_all(self) -> None:
        with torch.no_grad():
            for fragment in [*self._transfers]:
                self._complete(fragment)

    def _merge(self, fragment: int) -> None:
        self._complete(fragment)
        alpha = self._schedule.alpha
        for name, param in self._get_trained().items():
            if self._fragments.get(name, 0) == fragment:
                to_local(param).copy_(alpha * to_local(param) + (1 - alpha) * to_local(self._anchors[name]))

    def _export_entries(self, means: Sequence[Mapping[str, Tensor]]) -> Entries:
        self._complete_all()
        return super()._export_entries(means)

    def _load_entries(self, groups: Groups, saved: Entries, origin: Origin | None) -> None:
        self._complete_all()
        super()._load_entries(groups, saved, origin)


def _assign_fragments(model: nn.Module, schedule: StreamingDiLoCo) -> dict[str, int]:
    """Return the fragment of each trained parameter, as :meth:`StreamingDiLoCo.split` divides a scenario's units."""
    units = find_units(model, divides_root=True)
    by_unit = defaultdict(list)
    for name, param in name_parameters(model):
        if param.requires_grad:
            by_unit[units[param]].append(name)
    parts = [by_unit[unit] for unit in sorted(by_unit)]
    if len(parts) < schedule.fragments:
        parts = [[name] for part in parts for name in part]
    return {name: owner for part, owner in zip(parts, schedule.list_owners(len(parts)), strict=True) for name in part}
