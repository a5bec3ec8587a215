"""Pipeline stages of a user's module, and the check that together they compute what the whole module does."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor, nn

from simdist._src.base.errors import InputError, RunError
from simdist._src.models.module_adapter.empty_means import skip_empty_means
from simdist._src.models.module_adapter.param_swap import ModuleStateLoader
from simdist._src.models.module_adapter.stage_forward import StageForward, UnitStandIns
from simdist._src.models.module_adapter.stage_probe import StageContents, describe_split
from simdist._src.models.module_adapter.stage_values import SplitPoints, intercept_units
from simdist._src.models.stages import Stage, StagePass, Tensors
from simdist._src.models.workload import Unit
from simdist._src.worker.program.objective import MicroBatch, Params, RngKey


class StagedTask(Protocol):
    """The interface of :class:`~.module_task.ModuleTask` that its stages use."""

    units: tuple[Unit, ...]

    @property
    def module(self) -> nn.Module: ...
    def initial(self) -> Params: ...
    def buffers(self) -> Params: ...
    def batch(self, slot: int, step: int) -> Any: ...
    def around(self, draw: RngKey) -> AbstractContextManager[object]: ...
    def load(self, params: Params, buffers: Mapping[str, Tensor]) -> None: ...
    def compute_loss(self, data: Any, params: Params) -> Tensor: ...
    def collect_buffers(self, params: Params, buffers: Params, when: str) -> Params: ...


class _Graph(NamedTuple):
    """The autograd graph of a stage's forward pass, which is valid until other values are loaded into the module."""

    load_number: int
    inputs: Tensors
    outputs: Tensors


class SplitModule:
    """The stages of a module.

    All workers share the module's parameter objects, so only the latest forward pass can keep its autograd graph. The
    backward pass of any other first repeats its forward pass, which costs no simulated time.
    """

    def __init__(
        self, task: StagedTask, values: ModuleStateLoader, points: SplitPoints, contents: Sequence[StageContents]
    ) -> None:
        self._task, self._values, self._points, self._contents = task, values, points, contents
        self._changing = sorted(task.buffers().keys() - values.layout.values().keys())
        self._unreached = {param.name for unit in task.units for param in unit.params if not param.reached}
        self._stand_ins = UnitStandIns()
        self._latest: _Graph | None = None
        self.stages = [ModuleStage(content, partial(self._run, index)) for index, content in enumerate(contents)]

    def _run(self, index: int, params: Params, buffers: Params, inputs: Tensors, micro: MicroBatch) -> StagePass:
        graph = self._latest = self._forward(index, params, buffers, inputs, micro)
        after = self._task.collect_buffers(params, buffers, f"in step {micro.draw.step}")
        load_number = graph.load_number

        def backward(output_grads: Tensors) -> tuple[Tensors, Params]:
            kept = self._latest if self._values.load_count == load_number else None
            return self._backward(
                kept or self._forward(index, params, buffers, inputs, micro), output_grads, params, micro
            )

        return StagePass(tuple(x.detach().clone() for x in graph.outputs), after, backward)

    def _forward(self, index: int, params: Params, buffers: Params, inputs: Tensors, micro: MicroBatch) -> _Graph:
        if index < len(self._points.starts):
            return self._build_graph(index, params, buffers, inputs, micro)
        graphs = []

        def compute_loss() -> Tensor:
            graphs.append(self._build_graph(index, params, buffers, inputs, micro))
            return graphs[-1].outputs[0]

        with torch.enable_grad():
            loss = skip_empty_means(compute_loss)
        return graphs[-1]._replace(outputs=(loss,))

    def _build_graph(self, index: int, params: Params, buffers: Params, inputs: Tensors, micro: MicroBatch) -> _Graph:
        task, dtype, self._latest = self._task, next(iter(params.values())).dtype, None
        # The code before the stage also runs, on whatever the other parameters hold.
        self._values.cast_params(dtype)
        task.load(params, buffers)
        leaves = tuple(x.detach().requires_grad_() for x in inputs)
        sources = [*self._values.layout.module_params.values(), *map(task.module.get_buffer, self._changing)]
        forward = StageForward(self._points, sources, self._contents, index, leaves, self._stand_ins)
        with torch.enable_grad(), task.around(micro.draw):
            outputs = forward.run(lambda: task.compute_loss(micro.data, params))
            if index < len(self._points.starts):
                outputs = tuple(x.to(dtype).contiguous() for x in outputs)
        return _Graph(self._values.load_count, leaves, outputs)

    def _backward(
        self, graph: _Graph, output_grads: Tensors, params: Params, micro: MicroBatch
    ) -> tuple[Tensors, Params]:
        self._latest = None
        pairs = [(x, grad) for x, grad in zip(graph.outputs, output_grads, strict=True) if x.requires_grad]
        if pairs:
            with self._around_backward(micro):
                torch.autograd.backward([x for x, _ in pairs], [grad for _, grad in pairs])
        input_grads = tuple(torch.zeros_like(x) if x.grad is None else x.grad for x in graph.inputs)
        gradients = self._values.pop_gradients(params)
        # An output that later stages do not differentiate comes back with a gradient of zeros.
        for name in sorted(self._unreached & gradients.keys()):
            if gradients.pop(name).any():
                raise RunError(
                    f"the loss reached parameter {name!r} in step {micro.draw.step}, although it was unused in the "
                    "trial passes at startup; expected workload.unreached to list the patterns of the parameters that "
                    "the loss never uses ([] for none)"
                )
        return input_grads, gradients

    @contextmanager
    def _around_backward(self, micro: MicroBatch) -> Iterator[None]:
        # Activation checkpointing calls the units again. Negative slots keep other draws apart from the forward pass's.
        with self._task.around(RngKey(-1 - micro.draw.slot, micro.draw.step)), intercept_units(self._points):
            yield

    def verify(self) -> None:
        """Check on one batch that the stages give the loss, gradients and buffers of the whole module.

        Raises:
            InputError: If they do not.
        """
        task, micro = self._task, MicroBatch(self._task.batch(0, 1), RngKey(0, 1))
        params, buffers = task.initial(), task.buffers()
        task.load(params, buffers)
        with torch.enable_grad(), task.around(micro.draw), intercept_units(self._points):
            loss = task.compute_loss(micro.data, params)
        expected = {f"the buffer {k!r}": x for k, x in task.collect_buffers(params, buffers, "in a trial pass").items()}
        _, gradients = self._backward(_Graph(0, (), (loss,)), (torch.ones_like(loss),), params, micro)
        expected = {"the loss": loss.detach()} | expected | _label_gradients(gradients)
        del gradients
        advice = (
            "expected a split that only tensors cross, not Python numbers computed from them, and that is not at a "
            "reentrant checkpoint or inside a checkpoint of several units"
        )
        try:
            actual = self._run_stages(params, buffers, micro)
        except Exception as error:  # user code may raise anything
            raise InputError(
                f"{describe_split(self._points.starts)}, but a stage raised {type(error).__name__}: {error}; {advice}"
            ) from error
        finally:
            task.load(params, buffers)
        # Only the order of summation differs. Some models compute in float32 even if their parameters are float64.
        tolerance = max(1e-5, torch.finfo(next(iter(params.values())).dtype).eps ** 0.5)
        for what, x in expected.items():
            error_norm = (actual.get(what, x * 0).double() - x.double()).norm()
            if x.isfinite().all() and not error_norm <= tolerance * (x.double().norm() + 1e-3):
                raise InputError(
                    f"{describe_split(self._points.starts)}, but {what} then differs from that of the whole module, "
                    f"so something bypasses the split; {advice}"
                )

    def _run_stages(self, params: Params, buffers: Params, micro: MicroBatch) -> dict[str, Tensor]:
        """Return the results of all stages for a micro-batch, by their description."""
        zeros = {name: x.new_zeros(()).expand_as(x) for name, x in params.items()}
        results: dict[str, Tensor] = {}
        passes, tensors = [], tuple[Tensor, ...]()
        for stage in self.stages:
            # A stage must not benefit from the parameters that another one left in the module.
            self._task.load(zeros, {})
            own = [
                {k: x for k, x in values.items() if k in stage.params | stage.buffers} for values in (params, buffers)
            ]
            passes.append(stage.run(own[0], own[1], tensors, micro, ()))
            tensors = passes[-1].outputs
            results |= {f"the buffer {name!r}": x for name, x in passes[-1].buffers.items()}
        results["the loss"], tensors = tensors[0], (torch.ones_like(tensors[0]),)
        for stage_pass in reversed(passes):
            tensors, gradients = stage_pass.backward(tensors)
            results |= {what: results.get(what, 0) + x for what, x in _label_gradients(gradients).items()}
        return results


def _label_gradients(gradients: Params) -> dict[str, Tensor]:
    return {f"the gradient of {name!r}": x for name, x in gradients.items()}


class ModuleStage(Stage):
    """A stage of a user's module, whose parameters' ``requires_grad`` flags decide which ones are trained.

    Args:
        run: Maps (parameters, buffers, inputs, micro-batch) to the forward pass.
    """

    def __init__(
        self, contents: StageContents, run: Callable[[Params, Params, Tensors, MicroBatch], StagePass]
    ) -> None:
        self.params, self.buffers, self._run = contents.params, contents.buffers, run
        self.output_shapes = ((),) if contents.outputs is None else tuple(x.shape for x in contents.outputs)

    def run(
        self, params: Params, buffers: Params, inputs: Tensors, micro: MicroBatch, trained: Collection[str]
    ) -> StagePass:
        return self._run(params, buffers, inputs, micro)
