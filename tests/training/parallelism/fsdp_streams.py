"""Record the CUDA stream assignments and waits of PyTorch's FSDP2 without a GPU.

``fully_shard`` gets streams and events from a *device handle*. A recording handle turns each collective and matmul into
a task on the current stream that depends on everything the stream has waited for. Adding durations yields a timeline
that is independent of simdist.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.fsdp._fully_shard import _fsdp_collectives, _fsdp_init, _fsdp_param_group, _fsdp_state
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.flop_counter import flop_registry

from tests.training.parallelism.real_fsdp import OPERATORS


class Work(NamedTuple):
    """One piece: a collective of so many bytes in a group of so many, or a product of so many FLOPs.

    Attributes:
        after: numbers of the pieces that must have ended.
    """

    op: str
    size: float
    group_size: int
    after: frozenset[int]


@dataclass(eq=False)
class Event:
    """``torch.cuda.Event``."""

    device: Device
    seen: frozenset[int] = frozenset()

    def record(self, stream: Stream | None = None) -> Event:
        self.seen = (stream or self.device.current).last
        return self


@dataclass(eq=False)
class Stream:
    """``torch.cuda.Stream``; ``last``: what its next piece comes after."""

    device: Device
    last: frozenset[int] = frozenset()

    def wait_event(self, event: Event) -> None:
        self.last |= event.seen

    def wait_stream(self, other: Stream) -> None:
        self.last |= other.last

    def record_event(self) -> Event:
        return Event(self.device).record(self)


@dataclass(eq=False)
class Device:
    """The functions of ``torch.cuda`` that ``fully_shard`` uses."""

    work: list[Work] = field(default_factory=list)
    #: per communicator, its last piece: NCCL runs the collectives of one one after the other
    communicators: dict[str, int] = field(default_factory=dict)
    #: how much there is after each step
    steps: list[int] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.current = Stream(self)

    def Stream(self, priority: int = 0) -> Stream:
        return Stream(self)

    def Event(self) -> Event:
        return Event(self)

    def current_stream(self) -> Stream:
        return self.current

    def current_device(self) -> int:
        return 0

    @contextmanager
    def stream(self, chosen: Stream) -> Iterator[None]:
        before, self.current = self.current, chosen
        yield
        self.current = before

    def add(self, op: str, size: float, group: dist.ProcessGroup | None = None) -> None:
        """Put a piece on the current stream."""
        after, number = self.current.last, len(self.work)
        if group is not None:
            name = group.group_name
            after |= {self.communicators[name]} if name in self.communicators else set()
            self.communicators[name] = number
        self.work.append(Work(op, size, 1 if group is None else group.size(), after))
        self.current.last = frozenset([number])


class Noting(TorchDispatchMode):
    """Puts what runs inside on a device."""

    def __init__(self, device: Device) -> None:
        super().__init__()
        self.device = device

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        out = func(*args, **kwargs)
        if func.namespace == "c10d":
            named = {argument.name: value for argument, value in zip(func._schema.arguments, args, strict=False)}
            op, message = OPERATORS[func.overloadpacket.__name__]
            tensors = [named[message]] if isinstance(named[message], Tensor) else named[message]
            self.device.add(op, sum(x.nbytes for x in tensors), dist.ProcessGroup.unbox(named["process_group"]))
        elif func.overloadpacket in flop_registry:
            self.device.add("compute", flop_registry[func.overloadpacket](*args, **kwargs, out_val=out))
        return out


@contextmanager
def noted() -> Iterator[Device]:
    """Let ``fully_shard`` run on a device that notes; to be entered before modules are sharded."""
    device = Device()
    with ExitStack() as stack:
        for module in (_fsdp_collectives, _fsdp_init, _fsdp_param_group, _fsdp_state):
            stack.enter_context(patch.object(module, "_get_device_handle", lambda kind: device))
        # where it gathers in vain
        stack.enter_context(patch.object(torch.accelerator, "current_stream", device.current_stream))
        stack.enter_context(Noting(device))
        # gradients are there when the optimizer begins
        hook = register_optimizer_step_pre_hook(lambda *_: device.steps.append(len(device.work)))
        stack.callback(hook.remove)
        yield device


def ends(work: list[Work], seconds: Callable[[Work], float]) -> list[float]:
    """Return when each piece ends, if all begin as soon as they may."""
    found: list[float] = []
    for one in work:
        found.append(max((found[number] for number in one.after), default=0.0) + seconds(one))
    return found
