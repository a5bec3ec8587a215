"""Optimizer updates that start during the backward pass, to overlap their communication with it.

A gradient is ready once it has been accumulated as often as in the previous step. Buckets of parameters start in order,
as their gradients become ready. They share a few copies of the process groups, because each takes GPU memory. Only
``optimizer.step()`` writes weights and state. That call recomputes the updates if a gradient, weight or hyperparameter
has changed on any rank in the meantime, for example by clipping.
"""

from __future__ import annotations

import warnings
import weakref
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol, cast

import torch
import torch.distributed as dist
from torch import Tensor

from simdist._src.extras.real_jobs.collectives import AxisGroups, ProgramRun
from simdist._src.extras.real_jobs.encoding import Encoding
from simdist._src.extras.real_jobs.ordered_runs import OrderedRun, wait_for_issuing
from simdist._src.extras.real_jobs.param_stack import ParamStack, UpdateSettings, to_local
from simdist._src.extras.real_jobs.process_groups import ProcessGroups
from simdist._src.extras.real_jobs.step_program import StepProgram

#: Overlap is disabled once at least this many steps, and this fraction of all steps, had to be recomputed.
_MAX_REPEATS = 2
_MAX_REPEATED_SHARE = 0.1
_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}
#: All optimizers share the copies, which live as long as the original group. Copies owned by one optimizer would be
#: freed at different times on different ranks, and PyTorch would then name new groups inconsistently.
_COPIES: weakref.WeakKeyDictionary[dist.ProcessGroup, list[dist.ProcessGroup]] = weakref.WeakKeyDictionary()


class StepSource(Protocol):
    """The interface that an optimizer must implement to let gradient hooks start updates during backward."""

    _communicators: int

    def _prepare_step(
        self, stacks: Sequence[ParamStack], used: Collection[Tensor], encoding: Encoding | None, is_early: bool
    ) -> StepProgram: ...

    def _can_step(self, stacks: Collection[ParamStack]) -> bool: ...

    def _read_settings(self, stack: ParamStack) -> UpdateSettings: ...


class _StartedBucket(NamedTuple):
    """The running optimizer update of a bucket of parameters, with checksums to detect changes to its inputs."""

    program: StepProgram
    ordered: OrderedRun
    params: list[Tensor]
    checksums: Tensor


class BackwardOverlap:
    """Gradient hooks that start the optimizer update of each bucket of parameters during the backward pass.

    In each step, all ranks must call :meth:`start_remaining`, :meth:`finish` and :meth:`register_hooks`, in this order.
    """

    def __init__(self, source: StepSource, groups: ProcessGroups) -> None:
        self._source: StepSource = weakref.proxy(source)
        self._groups = groups
        self._bucket_groups: list[AxisGroups] = []
        self._hooks: dict[Tensor, torch.utils.hooks.RemovableHandle] = {}
        weakref.finalize(self, _remove_hooks, self._hooks)
        self._arrivals: Counter[Tensor] = Counter()
        self._expected: Counter[Tensor] = Counter()
        self._stacks: list[list[ParamStack]] = []
        self._bucket_of: dict[Tensor, int] = {}
        self._awaited: list[set[Tensor]] = []
        self._started: list[_StartedBucket] = []
        #: How many rounds of cross-replica collectives each bucket issued in the last overlapped step.
        self._exchanges: dict[int, int] = {}
        #: The message codecs and gradient compressors of the optimizer step that starts during the backward pass.
        self.encoding: Encoding | None = None
        self._steps = 0
        self._repeats = 0
        self._is_disabled = False
        self._device = torch.device("cpu")

    def register_hooks(self, stacks: Sequence[ParamStack], used: Collection[Tensor], encoding: Encoding | None) -> None:
        """Register gradient hooks that start the next optimizer step during backward.

        The hooks expect the same parameters as in the last step. ``stacks`` holds these parameters, batched by shape.
        ``used`` lists the parameters that had a gradient. ``encoding`` compresses what the next step sends.
        """
        self._expected = self._arrivals
        self._arrivals = Counter()
        if self._is_disabled or not stacks or self._groups.replicas.size == 1:
            return
        by_bucket = defaultdict(list)
        for stack in stacks:
            by_bucket[stack.bucket].append(stack)
        self._stacks = [by_bucket[bucket] for bucket in sorted(by_bucket)]
        self._awaited = [{x for stack in bucket for x in stack.params.values() if x in used} for bucket in self._stacks]
        self._bucket_of = {param: index for index, params in enumerate(self._awaited) for param in params}
        self._device = next(iter(self._bucket_of)).device
        for param in self._bucket_of:
            if param not in self._hooks and param.requires_grad:
                self._hooks[param] = param.register_post_accumulate_grad_hook(_make_hook(self._count_arrival))
        count = min(self._source._communicators, len(self._stacks))
        self._bucket_groups = copy_groups(self._groups.by_axis, count, self._device)
        self.encoding = encoding

    def start_remaining(self) -> None:
        """Start the parameter buckets' optimizer updates that this rank's gradient hooks did not start.

        Other ranks may have started these updates during backward, and all ranks must issue the same collectives. The
        last bucket is left to :meth:`finish`, because no rank starts that bucket during backward.
        """
        while len(self._started) < len(self._stacks) - 1:
            self._start_early()
        wait_for_issuing()

    def finish(self, stacks: Sequence[ParamStack], grads: Mapping[Tensor, Tensor]) -> bool:
        """Complete the optimizer step that began during backward, and return whether the step was applied.

        On False, the caller must run the step: either no step had begun, or its inputs have changed, as by clipping.
        ``stacks`` holds the parameters, batched by shape. ``grads`` has this rank's zero-padded gradient shards.
        """
        if not self._started:
            self._stacks = []
            return False
        # An input may have changed on only some ranks, as with clipping, so the ranks vote. This small all-reduce
        # overlaps with the collectives of the last bucket.
        votes = ProgramRun(self._groups.count(self._detect_changes(stacks, grads)), self._groups.by_axis)
        votes.advance(1)
        if self._is_expected(grads):
            self._start({param: x for param, x in grads.items() if self._bucket_of[param] == len(self._started)}, 1)
            wait_for_issuing()
        is_current = not votes.finish()
        self._stacks = []
        for index in range(len(self._started)):
            program, ordered, _, _ = self._started.pop(0)
            ordered.finish()
            self._exchanges[index] = ordered.run.exchanges
            if is_current:
                program.commit()
        self._steps += 1
        if not is_current:
            self._record_recomputation()
        return is_current

    def _is_expected(self, grads: Mapping[Tensor, Tensor]) -> bool:
        """Return whether the same parameters have gradients as in the previous step. All ranks get the same answer."""
        return grads.keys() == self._bucket_of.keys()

    def _detect_changes(self, stacks: Sequence[ParamStack], grads: Mapping[Tensor, Tensor]) -> Tensor:
        """Check whether gradients, weights, state or settings have changed since the update began during backward.

        The result is a one-element tensor, 1 if changed and else 0, which avoids a GPU sync.
        """
        updates = [update for started in self._started for update in started.program.updates]
        is_same = self._is_expected(grads) and {*stacks} == {stack for bucket in self._stacks for stack in bucket}
        if not (is_same and all(update.is_current(self._source._read_settings(update.stack)) for update in updates)):
            return torch.ones(1, dtype=torch.int32, device=self._device)
        changed = [
            _compute_checksums(started.program, grads, started.params).ne(started.checksums).any()
            for started in self._started
        ]
        return torch.stack(changed).any().to(torch.int32).reshape(1)

    def _record_recomputation(self) -> None:
        self._repeats += 1
        if self._repeats >= max(_MAX_REPEATS, _MAX_REPEATED_SHARE * self._steps):
            self._is_disabled = True
            _remove_hooks(self._hooks)
            warnings.warn(
                "buckets: gradients, weights or settings change between backward() and step(), as with clipping, a "
                "GradScaler or a learning rate that is set there. Messages are therefore sent in step() from now on",
                stacklevel=1,
            )

    def _count_arrival(self, param: Tensor) -> None:
        self._arrivals[param] += 1
        if self._stacks and param in self._bucket_of and self._arrivals[param] == self._expected[param]:
            self._awaited[self._bucket_of[param]].discard(param)
        # The last bucket is complete only when the backward pass ends.
        while len(self._started) < len(self._stacks) - 1 and not self._awaited[len(self._started)]:
            self._start_early()

    @torch.no_grad()
    def _start_early(self) -> None:
        """Start the next parameter bucket's update ahead of ``step()``, unless ``param_groups`` was restructured."""
        if not (self._started or self._source._can_step([stack for bucket in self._stacks for stack in bucket])):
            self._stacks = []
            return
        grads = {
            param: stack.to_shard(torch.zeros_like(param) if param.grad is None else param.grad)
            for stack in self._stacks[len(self._started)]
            for param in stack.params.values()
            if param in self._bucket_of
        }
        self._start(grads, self._exchanges.get(len(self._started)))

    def _start(self, grads: Mapping[Tensor, Tensor], exchanges: int | None) -> None:
        index = len(self._started)
        program = self._source._prepare_step(self._stacks[index], grads, self.encoding, is_early=True)
        is_last = index == len(self._stacks) - 1  # the last bucket starts in step(), so its inputs cannot change
        checksums = torch.empty(0) if is_last else _compute_checksums(program, grads, grads)
        copies = len(self._bucket_groups)
        run = program.start_exchanges(grads, self._bucket_groups[index % copies])
        # NCCL runs a group's collectives in turn, as simulated. gloo's two threads would not.
        if index >= copies and self._device.type == "cpu":
            run.predecessor = self._started[index - copies].ordered.run
        ordered = OrderedRun(run, self._device, index)
        self._started.append(_StartedBucket(program, ordered, [*grads], checksums))
        ordered.start(exchanges)


def _compute_checksums(program: StepProgram, grads: Mapping[Tensor, Tensor], params: Iterable[Tensor]) -> Tensor:
    """Return checksums that reveal changes to the gradients of ``params``, or to the weights that ``program`` reads.

    Each tensor gets two checksums. Summing the elements' bit patterns as integers detects the smallest change. Sign
    flips can cancel out in that sum, so the second checksum is the floating-point sum.
    """
    weights = [
        to_local(x) for update in program.updates if not update.is_in_place for x in update.stack.params.values()
    ]
    sums = []
    for x in [*(grads[param] for param in params), *weights]:
        integers = _INTEGERS[x.element_size()]
        sums += [x.view(integers).sum(dtype=integers), x.sum().view(integers)]
    return torch.stack(sums)


def _make_hook(method: Callable[[Tensor], None]) -> Callable[[Tensor], None]:
    """Return a gradient hook that calls a bound method without keeping its object alive."""
    reference = weakref.WeakMethod(method)

    def hook(param: Tensor) -> None:
        if (bound := reference()) is not None:
            bound(param)

    return cast("Callable[[Tensor], None]", torch.utils.hooks.unserializable_hook(hook))


def _remove_hooks(hooks: dict[Tensor, torch.utils.hooks.RemovableHandle]) -> None:
    while hooks:
        hooks.popitem()[1].remove()


def copy_groups(groups: AxisGroups, count: int, device: torch.device) -> list[AxisGroups]:
    """Return ``count`` mappings like ``groups`` (mesh axis name to process group), with duplicates of its groups.

    Each has its own group of replicas, so that as many exchanges can be in flight. They share the other groups, which
    only one bucket uses at a time. All ranks must call this.
    """
    counts = {axis: count if axis == "replicas" else 1 for axis in groups}
    missing = {group: counts[axis] - len(_COPIES.setdefault(group, [])) for axis, group in groups.items()}
    if max(missing.values()) > 0:
        _align_group_counts(groups, device)
    for group, number in missing.items():
        ranks = dist.get_process_group_ranks(group)
        options = group._get_backend(device).options  # a backend from a plugin may have none
        timeout = None if options is None else options._timeout
        backend = dist.get_backend(group)
        _COPIES[group] += [
            cast(dist.ProcessGroup, dist.new_group(ranks, timeout, backend, use_local_synchronization=True))
            for _ in range(number)
        ]
    return [
        AxisGroups({axis: _COPIES[group][index % counts[axis]] for axis, group in groups.items()}, groups.sent)
        for index in range(count)
    ]


def _align_group_counts(groups: AxisGroups, device: torch.device) -> None:
    """Give all ranks the same number of process groups, by creating dummy groups.

    PyTorch derives a new group's name from the number of existing groups. The ranks must agree on that name.
    """
    world = dist.distributed_c10d._world
    # Since torch 2.14, that number includes the groups of other ranks, and those that were destroyed.
    own = world.group_count if torch.__version__ >= "2.14.0.dev0" else len(world.pg_names)
    largest = torch.tensor(own, device=device)
    for group in groups.values():
        dist.all_reduce(largest, op=dist.ReduceOp.MAX, group=group)
    for _ in range(int(largest) - own):
        dist.new_group([dist.get_rank()], backend="gloo", use_local_synchronization=True)
