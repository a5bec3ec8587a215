"""Updates that start during the backward pass, so that their messages travel while it still computes.

A hook counts each parameter's gradients. Once those of a bucket have arrived as often as in the previous step, a thread
computes the bucket's update from copies, on process groups of its own. Nothing is written before ``step()``, which
keeps the results only if no rank has changed a gradient, a weight or a setting since. Otherwise it computes the step
again, so the updates never depend on the overlap.
"""

from __future__ import annotations

import warnings
import weakref
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Future
from contextlib import nullcontext
from threading import Thread
from typing import NamedTuple, Protocol, cast

import torch
from torch import Tensor

from simdist.optim.collectives import AxisGroups
from simdist.optim.encoding import Encoding
from simdist.optim.param_stack import ParamStack, UpdateSettings
from simdist.optim.process_groups import ProcessGroups
from simdist.optim.step_program import StepProgram
from simdist.program.purity_checks import skip_purity_checks

#: The overlap is given up once this many steps, and this share of all, had to be repeated.
_MAX_REPEATS = 2
_MAX_REPEATED_SHARE = 0.1


class StepSource(Protocol):
    """The optimizer whose steps are started early."""

    def _prepare_step(self, stacks: Sequence[ParamStack], encoding: Encoding | None) -> StepProgram: ...

    def _can_step(self, stacks: Collection[ParamStack]) -> bool: ...

    def _read_settings(self, stack: ParamStack) -> UpdateSettings: ...


class _StartedBucket(NamedTuple):
    program: StepProgram
    grads: dict[Tensor, Tensor]
    done: Future[None]


class BackwardOverlap:
    """The hooks, threads and process groups with which an optimizer updates its buckets during the backward pass.

    All ranks must call :meth:`finish` and then :meth:`expect` in each step.
    """

    def __init__(self, source: StepSource, groups: ProcessGroups) -> None:
        self._source = weakref.ref(source)
        self._groups = groups
        self._own_groups: dict[int, AxisGroups] = {}
        self._hooks: dict[Tensor, torch.utils.hooks.RemovableHandle] = {}
        weakref.finalize(self, _remove_hooks, self._hooks)
        self._arrivals: Counter[Tensor] = Counter()
        self._expected: Counter[Tensor] = Counter()
        self._stacks: dict[int, list[ParamStack]] = {}
        self._bucket_of: dict[Tensor, int] = {}
        self._awaited: dict[int, set[Tensor]] = {}
        self._started: dict[int, _StartedBucket] = {}
        self._encoding: Encoding | None = None
        self._steps = 0
        self._repeats = 0
        self._is_given_up = False
        self._device = torch.device("cpu")

    def expect(self, stacks: Sequence[ParamStack], used: Collection[Tensor], encoding: Encoding | None) -> None:
        """Prepare for a step like the one that just ended, which updated ``stacks`` with the gradients of ``used``.

        Args:
            encoding: The codecs and compressors of the next step.
        """
        if self._is_given_up:
            return
        by_bucket = defaultdict(list)
        for stack in stacks:
            by_bucket[stack.bucket].append(stack)
        self._stacks = dict(sorted(by_bucket.items()))
        self._bucket_of = {param: one.bucket for one in stacks for param in one.params.values() if param in used}
        self._awaited = {bucket: set() for bucket in self._stacks}
        for param, bucket in self._bucket_of.items():
            self._device = param.device
            self._awaited[bucket].add(param)
            if param not in self._hooks and param.requires_grad:
                self._hooks[param] = param.register_post_accumulate_grad_hook(_make_hook(self._count_arrival))
        for bucket in self._stacks:
            if self._own_groups.get(bucket, {}).keys() != self._groups.by_axis.keys():
                self._own_groups[bucket] = self._groups.duplicate()
        self._expected = self._arrivals
        self._arrivals = Counter()
        self._encoding = encoding

    def finish(self, stacks: Sequence[ParamStack], grads: Mapping[Tensor, Tensor]) -> list[StepProgram]:
        """Return the computed step of each bucket, or nothing if the caller must compute the step itself.

        Args:
            stacks, grads: What the step updates, and its gradient shards.
        """
        if not self._stacks:
            return []
        is_stale = not self._is_current(stacks, grads)
        # Ranks may differ, as when only one clips. This small message travels beside those of the last bucket.
        flags = self._groups.find_any([is_stale, *(bucket in self._started for bucket in self._stacks)], self._device)
        for bucket, is_started in zip(self._stacks, flags[1:], strict=True):
            if is_started and bucket not in self._started:
                self._start(bucket)  # the other ranks wait for this one's messages
        started = list(self._started.values())
        self._started = {}
        self._stacks = {}
        self._awaited = {}
        for one in started:
            one.done.result()
        self._steps += 1
        if not flags[0]:
            return [one.program for one in started]
        if started:
            self._record_repeat()
        return []

    def _is_current(self, stacks: Sequence[ParamStack], grads: Mapping[Tensor, Tensor]) -> bool:
        source = self._source()
        assert source is not None
        updates = [update for one in self._started.values() for update in one.program.updates]
        copies = {param: x for one in self._started.values() for param, x in one.grads.items()}
        return (
            {update.stack for update in updates} == set(stacks)
            and copies.keys() == grads.keys()
            and all(update.is_current(source._read_settings(update.stack)) for update in updates)
            and all(torch.equal(x, grads[param]) for param, x in copies.items())
        )

    def _record_repeat(self) -> None:
        self._repeats += 1
        if self._repeats >= max(_MAX_REPEATS, _MAX_REPEATED_SHARE * self._steps):
            self._is_given_up = True
            _remove_hooks(self._hooks)
            warnings.warn(
                "buckets: gradients, weights or settings change between backward() and step(), as with clipping, a "
                "GradScaler or a learning rate that is set there. Messages are therefore sent in step() from now on",
                stacklevel=1,
            )

    def _count_arrival(self, param: Tensor) -> None:
        source = self._source()
        assert source is not None
        if not (self._arrivals or source._can_step([stack for own in self._stacks.values() for stack in own])):
            self._awaited = {}
        self._arrivals[param] += 1
        bucket = self._bucket_of.get(param, -1)
        if self._arrivals[param] == self._expected[param] and param in self._awaited.get(bucket, ()):
            self._awaited[bucket].remove(param)
            if not self._awaited[bucket]:
                self._start(bucket)

    @torch.no_grad()
    def _start(self, bucket: int) -> None:
        source = self._source()
        assert source is not None
        stacks = self._stacks[bucket]
        grads = {
            param: stack.to_shard(torch.zeros_like(param) if param.grad is None else param.grad).clone()
            for stack in stacks
            for param in stack.params.values()
            if param in self._bucket_of
        }
        program = source._prepare_step(stacks, self._encoding)
        device = next(iter(grads.values())).device
        done = _run_beside(lambda: program.run_in_exchanges(grads, self._own_groups[bucket]), device)
        self._started[bucket] = _StartedBucket(program, grads, done)


def _run_beside(work: Callable[[], None], device: torch.device) -> Future[None]:
    """Run ``work`` in a thread and, on a GPU, on a stream that waits for the kernels launched so far."""
    done: Future[None] = Future()
    stream = None
    if device.type == "cuda":
        stream = torch.cuda.Stream(device)
        stream.wait_stream(torch.cuda.current_stream(device))

    def run() -> None:
        skip_purity_checks()  # the first step, which never starts early, has passed them
        try:
            with torch.no_grad(), nullcontext() if stream is None else torch.cuda.stream(stream):
                work()
            if stream is not None:
                stream.synchronize()
        except BaseException as error:  # step() raises it
            done.set_exception(error)
        else:
            done.set_result(None)

    # Unlike those of an executor, a daemon thread that waits for a lost rank does not keep the process alive.
    Thread(target=run, name="simdist bucket", daemon=True).start()
    return done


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
