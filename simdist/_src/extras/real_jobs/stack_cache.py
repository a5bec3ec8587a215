"""Batching of an optimizer's same-shaped parameters into stacks, kept in line with ``param_groups`` and ``state``.

As in ``torch.optim``, those two attributes define the optimizer, and scripts and wrappers may edit them at any time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.base.machine.default_device import suspend_default_device
from simdist._src.extras.real_jobs.buckets import assign_buckets, assign_chunks, split_by_bucket
from simdist._src.extras.real_jobs.encoding import Encoding, Target
from simdist._src.extras.real_jobs.group_settings import have_same_layout, select_rule
from simdist._src.extras.real_jobs.param_stack import ParamInfo, ParamStack
from simdist._src.extras.real_jobs.process_groups import ProcessGroups
from simdist._src.extras.real_jobs.roles import HIDDEN_ROLES, choose_role
from simdist._src.extras.real_jobs.state_transfer import partition_by_state, transfer_state
from simdist._src.extras.real_jobs.state_views import State, StateViews
from simdist._src.extras.real_jobs.wrappers import FLATTENED_HINT, accepts_flat_params
from simdist._src.training.optimizers import Rule, stacks
from simdist._src.training.optimizers.low_rank.power_iteration import LowRankOptimizer
from simdist._src.worker.program import MeshShape
from simdist._src.worker.program.weight_layout import WeightLayout


class _Layout(NamedTuple):
    """Each parameter group's kind (matrix, head, ...) and optimizer rule, and each trained parameter's group index."""

    roles: list[str]
    rules: list[Rule]
    groups: dict[Tensor, int]
    transposed: Mapping[str, WeightLayout] = {}


class StackCache:
    """Caches an optimizer's parameters in batches of equal shape (stacks).

    Edits of ``param_groups`` cause a rebuild. A failed rebuild changes nothing. ``views`` holds the stacks and their
    state, in the same order on all ranks. ``buckets`` is the number of gradient buckets, or None without bucketing.
    ``by_unit`` has the buckets that follow from the model's FSDP units, by parameter name. ``transposed`` has the
    layouts of the matrices that store their inputs first.
    """

    def __init__(
        self,
        names: Mapping[Tensor, str],
        process_groups: ProcessGroups,
        seed: int,
        buckets: int | None,
        encoding: Encoding | None,
        by_unit: Mapping[str, int],
        transposed: Mapping[str, WeightLayout],
    ) -> None:
        self._transposed = transposed
        self._by_unit = by_unit
        self.buckets = buckets
        self._encoding = encoding
        self.views: list[StateViews] = []
        self._names = names
        self._process_groups = process_groups
        self._seed = seed
        self._layout = _Layout([], [], {})
        self._has_started = False

    def create_workers(self) -> None:
        """Give each stack its handle for collectives, which a pickle or a copy leaves out."""
        for stack in self.stacks:
            stack.worker = self._process_groups.make_worker(stack.shard_axis, self._seed)

    @property
    def stacks(self) -> list[ParamStack]:
        """The optimizer's stacks of same-shaped parameters, as they were last built from ``param_groups``."""
        return [views.stack for views in self.views]

    def get_rule(self, stack: ParamStack) -> Rule:
        """Return the algorithm, such as AdamW, with its current hyperparameters, for the parameter batch ``stack``."""
        return self._layout.rules[stack.group]

    def refresh_hyperparameters(self, rule: Rule, groups: Sequence[Mapping[str, Any]], state: State) -> bool:
        """Refresh the cached hyperparameters after a script or scheduler changed momentum, betas or eps.

        Returns False, without refreshing, if a change requires rebuilding the cached batches of same-shaped parameters.
        """
        layout = self._read_layout(rule, groups, state)
        is_same = len(layout.groups) == len(self._layout.groups)
        if is_current := is_same and all(self._matches_layout(stack, layout) for stack in self.stacks):
            self._layout = layout
        return is_current

    @torch.no_grad()
    @suspend_default_device()
    def refresh(self, rule: Rule, groups: Sequence[Mapping[str, Any]], state: State, collective: bool) -> None:
        """Bring the cached batches of same-shaped parameters up to date with a script's edits of the optimizer.

        ``rule``, ``groups`` and ``state`` are the optimizer's algorithm, ``param_groups`` and ``state``.
        ``collective=True`` permits communication, so all ranks must then make this call.
        """
        layout = self._read_layout(rule, groups, state)
        kept = [
            views for views in self.views if self._matches_layout(views.stack, layout) and not views.is_edited(state)
        ]
        if collective and not self._has_started:
            # Rules other than the low-rank ones may copy the weights into their initial state, and a script may load
            # weights after creating the optimizer. So reinitialize such stacks before the first step.
            kept = [v for v in kept if isinstance(v.stack.assignment.rule, LowRankOptimizer) or not v.is_initial(state)]
            self._has_started = True
        if len(kept) == len(self.views) and len(layout.groups) == len(self._layout.groups):
            self._layout = layout
            return
        saved = dict(state)
        previous = {}
        for views in self.views:
            if views in kept:
                continue
            is_initial = views.is_initial(state)
            for param in views.stack.params.values():
                if is_initial:
                    saved.pop(param, None)
                else:
                    previous[param] = views
        created = []
        for views in self._make_views(layout, self._iter_whole_stacks(layout, kept, saved), saved, previous):
            old = previous.get(next(iter(views.stack.params.values())))
            # A parameter whose new role has another kind of rule starts from the initial state.
            if old is None or type(old.stack.assignment.rule) is type(views.stack.assignment.rule):
                transfer_state(views, saved, old, self._process_groups if collective else None)
            created.append(views)
        for param in previous.keys() & layout.groups.keys() & saved.keys():
            saved[param] = previous[param].strip_fields(saved[param])
        self._commit(layout, kept, created, saved, state)

    @torch.no_grad()
    @suspend_default_device()
    def load(
        self,
        rule: Rule,
        groups: Sequence[Mapping[str, Any]],
        saved: State,
        select: Callable[[Sequence[Target]], State],
        state: State,
    ) -> None:
        """Replace the contents of ``state``, the live ``optimizer.state``, with the state ``saved`` in a checkpoint.

        ``select`` gets the parameters, batched by shape. It must return the part of ``saved`` for this rank to load.
        """
        layout = self._read_layout(rule, groups, saved)
        wholes = list(self._iter_whole_stacks(layout, [], saved))
        saved = select([self._make_target(layout, stack) for stack in wholes])
        previous = {param: views for views in self.views for param in views.stack.params.values()}
        created = list(self._make_views(layout, wholes, saved, previous))
        for views in created:
            transfer_state(views, saved, None, None)
        self._commit(layout, [], created, saved, state)

    def _read_layout(self, rule: Rule, groups: Sequence[Mapping[str, Any]], state: State) -> _Layout:
        indices = {
            param: index
            for index, group in enumerate(groups)
            for param in group["params"]
            if param in self._layout.groups
            or (param.requires_grad and not param.is_meta)
            or param.grad is not None
            or state.get(param)
        }
        rules = [select_rule(rule, group) for group in groups]
        return _Layout([group["role"] for group in groups], rules, indices, dict(self._transposed))

    def _matches_layout(self, stack: ParamStack, layout: _Layout) -> bool:
        index = stack.group
        return (
            all(layout.groups.get(param) == index for param in stack.params.values())
            and all(layout.transposed.get(name) == self._layout.transposed.get(name) for name in stack.params)
            and layout.roles[index] == self._layout.roles[index]
            and have_same_layout(layout.rules[index], self._layout.rules[index])
            and stack.worker.mesh.replicas.size == self._process_groups.replicas.size
            and stack.formats == stack.read_formats()
        )

    def _iter_whole_stacks(self, layout: _Layout, kept: list[StateViews], saved: State) -> Iterator[ParamStack]:
        """Yield batches with fresh optimizer state. A batch's parameters share their group, shape, dtype and sharding.

        ``layout`` lists the trained parameters. Parameters already batched in ``kept`` are skipped. ``saved`` is the
        optimizer state that the caller will load. Raises InputError if a parameter's saved state is not a dict.
        """
        stacked = {param for views in kept for param in views.stack.params.values()}
        alike: dict[tuple[int, str | None, torch.dtype, torch.device], dict[str, Tensor]] = defaultdict(dict)
        for param, index in layout.groups.items():
            if param in stacked:
                continue
            name = self._names[param]
            role = layout.roles[index]
            if role not in HIDDEN_ROLES:
                choose_role(name, param, {}, role)
            elif param.ndim < 2 and not accepts_flat_params(layout.rules[index]):
                raise InputError(
                    f"got the shape {tuple(param.shape)} for {name!r} in a group with the role {role!r}; expected a "
                    f"matrix. {FLATTENED_HINT}"
                )
            if not isinstance(entry := saved.get(param, {}), Mapping):
                raise InputError(f"got a {type(entry).__name__} as the state of {name!r}; expected a dict")
            alike[index, self._process_groups.find_shard_axis(name, param), param.dtype, param.device][name] = param
        for (index, axis, _, _), params in alike.items():
            yield from self._make_stacks(layout, index, axis, params)

    def _make_views(
        self, layout: _Layout, wholes: Iterable[ParamStack], saved: State, previous: Mapping[Tensor, StateViews]
    ) -> Iterator[StateViews]:
        """Split ``wholes``, batches of same-shaped parameters, into parts that can be updated together.

        A part's parameters share a gradient bucket, and a step count in the optimizer state ``saved``. ``previous``
        maps each parameter to its batch before this rebuild. Old batches that have state are never merged.
        """
        known = {param: self._by_unit[name] for param, name in self._names.items() if name in self._by_unit}
        buckets = assign_buckets(layout.groups, layout.roles, self.buckets or 1, known)
        for whole in wholes:
            parts = split_by_bucket(whole, partition_by_state(whole, saved, previous), buckets)
            parts = split_by_bucket(whole, parts, assign_chunks(whole))
            for part in parts:
                for stack in self._make_stacks(layout, whole.group, whole.shard_axis, part) if parts[1:] else [whole]:
                    stack.bucket = max(buckets[param] for param in part.values())
                    target = self._make_target(layout, stack)
                    yield StateViews(stack, {} if self._encoding is None else self._encoding.create_state(target))

    def _make_target(self, layout: _Layout, stack: ParamStack) -> Target:
        return Target.from_group(stack, layout.roles[stack.group], layout.rules[stack.group].lr)

    def _make_stacks(
        self, layout: _Layout, index: int, axis: str | None, params: dict[str, Tensor]
    ) -> list[ParamStack]:
        worker = self._process_groups.make_worker(axis, self._seed)
        role = layout.roles[index]
        infos = [
            ParamInfo.from_param(name, x, layout.transposed.get(name, WeightLayout("matrix")).override(role))
            for name, x in params.items()
        ]
        mesh = MeshShape(self._process_groups.grad_axis.size, worker.mesh.shards.size)
        assignments = stacks(layout.rules[index], infos, mesh, skips=True, padded=False)
        return [ParamStack(a, params, index, worker) for a in assignments]

    def _commit(
        self, layout: _Layout, kept: list[StateViews], created: list[StateViews], saved: State, state: State
    ) -> None:
        state.clear()
        state.update(saved)
        for views in created:
            for param in views.stack.params.values():
                state[param] = views.copy_extras(param) | views.strip_fields(saved.get(param, {}))
            views.publish(state)
        positions = {param: position for position, param in enumerate(layout.groups)}
        self.views = sorted(kept + created, key=lambda views: positions[next(iter(views.stack.params.values()))])
        self._layout = layout
