"""The recording of a module's call and of its part of the backward pass."""

from __future__ import annotations

from bisect import bisect
from collections.abc import Callable, Hashable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn

from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.extras.launcher.fast_forward.tape import ComputeBuffer, ResultTemplate, Segment, Tape, merge_ops
from simdist._src.extras.launcher.rank.call_signature import NotRepeatableError, Signature, describe_call
from simdist._src.extras.launcher.rank.operator_bytes import count_bytes


class Observation:
    """One call that runs in full. It holds no tensors or nodes, which would add to the peak memory.

    Attributes:
        key: The items of the call's signature.
        nodes: The sequence numbers of the autograd nodes that the call has created.
    """

    def __init__(self, module: nn.Module, signature: Signature, buffer: ComputeBuffer) -> None:
        self.module = module
        self.key = tuple(signature.items)
        self.nodes = range(0)
        self._buffer = buffer
        self._inputs = {_name_tensor(x): index for index, x in enumerate(signature.tensors) if x.requires_grad}
        self._outputs: set[Hashable] = set()
        self._tape: Tape | None = None
        self._backward: list[ComputeOp] = []
        #: For each tensor of the call, the length of ``_backward`` when it last received a gradient.
        self._ready: dict[int, int] = {}
        #: The bytes of the gradient that each edge has received from the call's nodes.
        self._received: dict[Hashable, int] = {}

    def run(self, forward: Callable[..., Any], args: Any, kwargs: Any, inputs: Sequence[Tensor]) -> Any:
        """Return the result of the call, and record it unless it communicates or changes its arguments or state."""
        buffer = self._buffer
        context = buffer.context
        before = context.hub.posted, [(id(x), x._version) for x in inputs]
        first = torch._C._autograd._get_sequence_nr()
        buffer.read()
        parts = buffer.flushes = []
        try:
            result = forward(*args, **kwargs)
        finally:
            buffer.flushes = None
            self.nodes = range(first, torch._C._autograd._get_sequence_nr())
        parts.append(buffer.read())
        with suppress(NotRepeatableError), context.meter.pause():
            again = describe_call(self.module, args, kwargs)
            after = context.hub.posted, [(id(x), x._version) for x in again.tensors]
            only_reads = len(parts) % 2 == 1 and not any(parts[1::2])  # reading a value flushes twice
            if only_reads and after == before and tuple(again.items) == self.key:
                described = Signature()
                described.add(result)
                self._outputs = {_name_tensor(x) for x in described.tensors if x.requires_grad}
                template = ResultTemplate(result, described, inputs)
                self._tape = Tape(parts[::2], [], described.items, template, context.recorder.steps)
        return result

    def enter(self, edge: Hashable) -> None:
        """Check an edge from outside. Any but a result, such as an auxiliary loss, would be missing in a replay."""
        if edge not in self._outputs:
            self._tape = None

    def watch(self, node: Any) -> None:
        """Record one of the call's nodes when it runs."""
        targets = {}
        for position, (target, number) in enumerate(node.next_functions):
            if target is not None and target._sequence_nr() not in self.nodes:
                if (index := self._inputs.get(_name_edge(target, number))) is None:
                    self._tape = None
                else:
                    targets[position] = index
        if self._tape is not None:
            node.register_prehook(self._begin_node)
            edges = [target and _name_edge(target, number) for target, number in node.next_functions]
            node.register_hook(partial(self._end_node, targets, edges))

    def _begin_node(self, grads: Any) -> None:
        self._buffer.read()
        self._buffer.flushes = []

    def _end_node(self, targets: dict[int, int], edges: Sequence[Hashable], results: Any, grads: Any) -> None:
        if self._buffer.flushes:  # it has communicated, or run another backward pass
            self._tape = None
        self._buffer.flushes = None
        self._backward += self._buffer.read()
        for edge, gradient in zip(edges, results, strict=True):
            if edge is not None and gradient is not None:
                self._add_sum(edge, gradient)
        for position, index in targets.items():
            if results[position] is not None:
                self._ready[index] = len(self._backward)

    def _add_sum(self, edge: Hashable, gradient: Tensor) -> None:
        """Record the sum with an edge's earlier gradients, which autograd computes only after a node's hooks."""
        size = count_bytes(gradient)
        if edge in self._received:
            self._backward += self._buffer.context.meter.describe_sum(self._received[edge] + size + gradient.nbytes)
            size = gradient.nbytes
        self._received[edge] = size

    def finish(self) -> Tape | None:
        """Return the tape once the step has ended, or None if the call cannot be replayed."""
        if self._tape is None or max(self._ready.values(), default=-1) != len(self._backward):
            return None
        ready: dict[int, list[int]] = {}
        for index, end in self._ready.items():
            ready.setdefault(end, []).append(index)
        for start, end in pairwise([0, *sorted(ready)]):
            self._tape.backward.append(Segment(merge_ops(self._backward[start:end]), ready[end]))
        return self._tape


def watch_backward(roots: Iterable[Tensor], observations: Sequence[Observation]) -> None:
    """Show each observation, given in the order of the calls, its part of the graph that is about to run."""
    starts = [observation.nodes.start for observation in observations]
    edges: list[tuple[Observation | None, Any, int]] = [(None, x.grad_fn, x.output_nr) for x in roots]
    visited = set()
    while edges:
        source, node, number = edges.pop()
        if node is None:
            continue
        nearest = observations[bisect(starts, node._sequence_nr()) - 1]
        owner = nearest if node._sequence_nr() in nearest.nodes else None
        if owner is not None and owner is not source:
            owner.enter(_name_edge(node, number))
        if node not in visited:
            visited.add(node)
            edges += [(owner, following, place) for following, place in node.next_functions]
            if owner is not None:
                owner.watch(node)


def _name_edge(node: Any, number: int) -> Hashable:
    return id(node.variable) if type(node).__name__ == "AccumulateGrad" else (node._sequence_nr(), number)


def _name_tensor(x: Tensor) -> Hashable:
    return id(x) if x.grad_fn is None else _name_edge(x.grad_fn, x.output_nr)
