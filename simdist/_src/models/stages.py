"""The interface through which a model is split into pipeline stages, and its implementation for chains of layers."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from simdist._src.worker.program.objective import MicroBatch, Params

Tensors = tuple[Tensor, ...]


class StagePass(NamedTuple):
    """The result of a pipeline stage's forward pass over one micro-batch.

    Attributes:
        outputs: The floating-point tensors that are sent to the next stage, detached. The last stage returns the loss.
        buffers: The stage's buffers after the pass.
        backward: Maps the gradients of ``outputs`` to (input gradients, gradients of the used trainable parameters by
            name). It can be called only once, and remains valid after later forward passes.
    """

    outputs: Tensors
    buffers: Params
    backward: Callable[[Tensors], tuple[Tensors, Params]]


class Stage(ABC):
    """A pipeline stage: a consecutive part of a model's forward pass. Running all stages in order gives the loss.

    Attributes:
        params: Names of the parameters that the stage uses. Tied parameters are listed by several stages.
        buffers: Names of the stage's buffers, both those that training updates and the constant ones.
        output_shapes: The shape of each output, for estimating traffic without running the model.
    """

    params: frozenset[str]
    buffers: frozenset[str] = frozenset()
    output_shapes: tuple[tuple[int, ...], ...]

    @abstractmethod
    def run(
        self, params: Params, buffers: Params, inputs: Tensors, micro: MicroBatch, trained: Collection[str]
    ) -> StagePass:
        """Run this pipeline stage's forward pass, deterministically and without modifying the arguments.

        ``params`` (unsharded, in the compute dtype) and ``buffers`` are the stage's tensors by name, and ``trained``
        names the parameters that need gradients. ``inputs`` are the previous stage's outputs, empty for the first
        stage. ``micro`` holds the micro-batch's data and RNG key, which every stage receives directly.
        """


def record_pass(
    forward: Callable[[Params, Tensors], Tensors], params: Params, inputs: Tensors, trained: Collection[str]
) -> StagePass:
    """Run a pipeline stage's ``forward(params, inputs)``; return its outputs and a function that runs backward.

    That function computes the gradients of ``inputs`` and of the parameters whose names are in ``trained``.
    """
    leaves = {name: x.detach().requires_grad_(name in trained) for name, x in params.items()}
    inputs = tuple(x.detach().requires_grad_() for x in inputs)
    outputs = forward(leaves, inputs)
    names = [name for name in params if name in trained]

    def backward(output_grads: Tensors) -> tuple[Tensors, Params]:
        wanted = (*inputs, *(leaves[name] for name in names))
        grads = torch.autograd.grad(outputs, wanted, output_grads, allow_unused=True)
        input_grads = tuple(torch.zeros_like(x) if g is None else g for x, g in zip(inputs, grads, strict=False))
        return input_grads, {name: g for name, g in zip(names, grads[len(inputs) :], strict=True) if g is not None}

    return StagePass(tuple(x.detach() for x in outputs), {}, backward)


class Layer(NamedTuple):
    """One layer of a sequential model, such as the embedding or a transformer block. Pipeline stages chain layers.

    Attributes:
        params: Names of the parameters that the layer uses.
        forward: Maps (parameters, the previous layer's output or None, batch) to its output, or to the loss.
        shape: Shape of the output for one micro-batch.
    """

    params: tuple[str, ...]
    forward: Callable[[Params, Any, Any], Tensor]
    shape: tuple[int, ...] = ()


def run_layers(layers: Sequence[Layer], params: Params, batch: Any, x: Tensor | None = None) -> Tensor:
    """Run ``layers`` in order on ``batch``, and return the last one's output, which is the loss at the model's end.

    ``x`` is the output of the preceding layer, or None if ``layers`` starts at the beginning of the model.
    """
    for layer in layers:
        x = layer.forward(params, x, batch)
    assert x is not None
    return x


class LayerStage(Stage):
    """A pipeline stage that runs consecutive layers, each on the single output tensor of the previous one."""

    def __init__(self, layers: Sequence[Layer]) -> None:
        self.layers = tuple(layers)
        self.params = frozenset(name for layer in layers for name in layer.params)
        self.output_shapes = (layers[-1].shape,)

    def run(
        self, params: Params, buffers: Params, inputs: Tensors, micro: MicroBatch, trained: Collection[str]
    ) -> StagePass:
        return record_pass(lambda p, x: (run_layers(self.layers, p, micro.data, *x),), params, inputs, trained)
