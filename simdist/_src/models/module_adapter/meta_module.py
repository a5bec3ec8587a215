"""Workload that builds a user's ``nn.Module`` on the meta device, so that ``simdist plan`` handles any size."""

from __future__ import annotations

import sys
import types
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from pydantic import Field
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from simdist._src.base.compute_types import Checkpointing
from simdist._src.base.errors import InputError
from simdist._src.base.files.sibling_imports import USER_MODULE_PREFIX
from simdist._src.models.activation_memory import dummy_loss
from simdist._src.models.callables import CallablePath, call_user_function, resolve_callable
from simdist._src.models.flops import as_written
from simdist._src.models.module_adapter.activation_memory import module_footprints
from simdist._src.models.module_adapter.checks import check_module, move_and_cast
from simdist._src.models.module_adapter.fsdp_units import measure_units
from simdist._src.models.module_adapter.fused_weights import SplitSetting
from simdist._src.models.module_adapter.hidden_state import is_opaque
from simdist._src.models.module_adapter.input_casts import cast_meta_module
from simdist._src.models.module_adapter.layout import ParamLayout, param_specs, unit_names
from simdist._src.models.module_adapter.matmul_dtypes import list_unit_names, trace_dtypes
from simdist._src.models.module_adapter.meta_support import support_meta_device
from simdist._src.models.module_adapter.module_stages import ModuleStage
from simdist._src.models.module_adapter.param_roles import infer_layouts, unfreeze_parameters
from simdist._src.models.module_adapter.shape_copy import trace_shapes
from simdist._src.models.module_adapter.stage_probe import probe_stages
from simdist._src.models.module_adapter.throughput_unit import infer_throughput_unit
from simdist._src.models.stages import Stage, StagePass
from simdist._src.models.user_objects.module_isolation import Loan, open_loan, return_objects
from simdist._src.models.user_objects.object_graph import CACHED_FUNCTION, ObjectGraph
from simdist._src.models.user_objects.object_state import ObjectState
from simdist._src.models.workload import Footprint, Task, Workload
from simdist._src.worker.program.weight_layout import RoleSetting

_TRAIN_HINT = "to train it, use simdist.workloads.ModuleWorkload with a loss and a dataset"


class ModuleShapes(Workload):
    """Your own nn.Module without data, given by a factory function; for `simdist plan` only.

    Backward FLOPs are counted for the sum of all module outputs.

    Attributes:
        model: Function that returns the module. It is called under ``torch.device("meta")``, so nothing is allocated.
        inputs: Function that returns one worker's inputs, as a tensor or a tuple of tensors. If null, the module's
            ``example_inputs()`` method is used.
        units: Patterns of the submodules that become FSDP units, as in :class:`simdist.workloads.ModuleWorkload`.
        roles: Mapping from parameter name patterns to optimizer roles (``matrix``, ``embedding``, ...), overriding the
            inferred ones.
        split: Mapping from parameter name patterns to the matrices that a weight fuses: their number or sizes.
    """

    name: str = "module_shapes"
    model: CallablePath
    inputs: CallablePath | None = None
    units: tuple[str, ...] | None = None
    roles: dict[str, RoleSetting] = Field(default_factory=dict)
    split: dict[str, SplitSetting] = Field(default_factory=dict)

    def build(self, seed: int, dtype: torch.dtype, device: torch.device) -> ModuleShapesTask:
        if device.type != "meta":
            raise InputError(f"got model {self.model!r} without data, which can be planned but not run; {_TRAIN_HINT}")
        with ExitStack() as cleanup:
            with device:  # a file may build its module when it is imported
                cleanup.enter_context(discard_meta_leftovers(self.model))
            loan = cleanup.enter_context(open_loan())
            with device:
                module = loan.build_module(self.model)
            check_module(module, self.model, dtype)
            loan.borrow(module)
            with device:
                example = self._example(module)
            inputs = tuple(_on_meta(x, dtype) for x in (example if isinstance(example, tuple | list) else (example,)))
            with support_meta_device(device):
                return ModuleShapesTask(self, move_and_cast(module, dtype, device), inputs, loan)

    def _example(self, module: nn.Module) -> Any:
        if self.inputs is not None:
            return call_user_function(self.inputs, "inputs")
        example_inputs = getattr(module, "example_inputs", None)
        if not callable(example_inputs):
            raise InputError(
                f"model {self.model!r} returned a module without an example_inputs() method; expected such a method "
                "that returns the inputs of one worker's batch, or --set workload.inputs=FILE.py:FUNCTION with a "
                "function that returns them"
            )
        try:
            return example_inputs()
        except Exception as error:  # user code may raise anything
            raise InputError(f"example_inputs() of {self.model!r} raised {type(error).__name__}: {error}") from error


class ModuleShapesTask(Task):
    """A module's FSDP units and parameter shapes without data or a loss, which suffice to estimate its costs."""

    def __init__(
        self, settings: ModuleShapes, module: nn.Module, inputs: tuple[Any, ...], loan: Loan | None = None
    ) -> None:
        self._loan = loan or Loan()
        self.data_hash = "none (plan)"
        sizes = [x.shape[0] for x in inputs if isinstance(x, Tensor) and x.ndim]
        self.samples_per_step = sizes[0] if sizes else 1
        self.validation: Sequence[tuple[Tensor, ...]] = []
        layout, params = ParamLayout(module, settings.split), dict(module.named_parameters())
        self._constants = {name: x.detach() for name, x in module.named_buffers()}

        def run() -> Tensor:
            outputs = tree_leaves(module(*inputs))
            self._logits_shape = max(
                (x.shape for x in outputs if isinstance(x, Tensor) and not _is_loss(x)), default=None
            )
            sums = [x.sum() for x in outputs if isinstance(x, Tensor) and x.requires_grad]
            if not sums:
                raise InputError(f"model {settings.model!r} returned nothing that depends on its parameters")
            return torch.stack(sums).sum()

        self._module, self._inputs, self._layout, self._run = module, inputs, layout, run
        self._traced_dtype = next(module.parameters()).dtype
        try:
            with unfreeze_parameters(module), as_written():
                value = run()
                uses = infer_layouts(value, params, module, layout.fused)
            layouts = layout.describe(uses, settings.roles)
            values = layout.values()
            trainable = [name for name in values if layout.is_trainable(name)]
            grads = torch.autograd.grad(value, [params[layout.owner(name)] for name in trainable], allow_unused=True)
            unreached = {name for name, grad in zip(trainable, grads, strict=True) if grad is None}
            specs = param_specs(layout, layouts, unreached)
            self._initial = {spec.name: values[spec.name].reshape(spec.shape) for spec in specs}
            measured = measure_units(module, [run], params, specs, unit_names(module, settings.units))
        except InputError:
            raise
        except Exception as error:  # user code may raise anything on meta tensors
            raise InputError(
                f"the module from {settings.model!r} raised {type(error).__name__} on meta tensors of shapes "
                f"{[tuple(x.shape) for x in inputs if isinstance(x, Tensor)]}: {error}; expected a forward pass that "
                "does not read tensor values"
            ) from error
        self.units, self.stretches, self.notes = measured.units, measured.stretches, measured.notes
        if self._logits_shape is not None:
            shape = tuple(self._logits_shape)
            note = f"the memory estimate assumes a cross entropy over the last dimension of the module's output {shape}"
            self.notes += (f"{note}; to use another loss, return it from the module",)

    def split_stages(self, starts: Sequence[int]) -> Sequence[Stage]:
        def refuse_to_run(*_: object) -> StagePass:
            raise InputError(f"a module given only by its factory has no loss; {_TRAIN_HINT}")

        self._loan.activate()
        with support_meta_device(torch.device("meta")):
            _, contents = probe_stages(self, self._module, self._layout, starts, [lambda: nullcontext(self._run)])
        return [ModuleStage(layers, refuse_to_run) for layers in contents]

    def trace_dtypes(self, dtype: torch.dtype) -> None:
        if dtype == self._traced_dtype:
            return
        self._traced_dtype, segments = dtype, self.stretches or ()
        inputs = [_on_meta(x, dtype) for x in self._inputs]
        self._loan.activate()
        # If the module fails in this dtype, the dtypes of the first trace remain.
        with suppress(Exception), trace_shapes(), cast_meta_module(self._module, list_unit_names(segments), dtype):
            self.stretches = trace_dtypes(self._module, [partial(self._module, *inputs)], segments, dtype)

    def footprints(self, dtype: torch.dtype, checkpointing: Checkpointing) -> Sequence[Footprint] | None:
        def run(module: nn.Module) -> Tensor:
            leaves = tree_leaves(module(*(_on_meta(x, dtype) for x in self._inputs)))
            outputs = [x for x in leaves if isinstance(x, Tensor) and x.requires_grad]
            return torch.stack([dummy_loss(x) if _is_loss(x) else self._assumed_loss(x) for x in outputs]).sum()

        self._loan.activate()
        with self._widen_losses():
            return module_footprints(self._module, self.stretches or (), self._inputs, run, dtype, checkpointing)

    def _assumed_loss(self, scores: Tensor) -> Tensor:
        """Return a cross entropy over the last dimension, which is the most common and most memory-intensive loss."""
        scores = scores.to(self.output_dtype or scores.dtype).flatten(0, -2)
        return F.cross_entropy(scores, scores.new_empty(len(scores), dtype=torch.int64))

    @property
    def counted(self) -> tuple[int, str]:
        return infer_throughput_unit(self._inputs)

    def constants(self) -> dict[str, Tensor]:
        return dict(self._constants)

    def initial(self) -> dict[str, Tensor]:
        return dict(self._initial)

    def batch(self, slot: int, step: int) -> tuple[Tensor, ...]:
        raise InputError(f"a module given only by its factory has no data; {_TRAIN_HINT}")

    def loss(self, params: dict[str, Tensor], batch: tuple[Tensor, ...]) -> Tensor:
        raise InputError(f"a module given only by its factory has no loss; {_TRAIN_HINT}")


def _is_loss(x: Tensor) -> bool:
    return x.ndim < 2 or not x.is_floating_point()


def _on_meta(x: Any, dtype: torch.dtype) -> Any:
    if not isinstance(x, Tensor):
        return x
    return x.to("meta", dtype) if x.is_floating_point() else x.to("meta")


@contextmanager
def discard_meta_leftovers(path: str) -> Iterator[None]:
    """Import the model function at ``path``, and on exit forget what it or its file stored on the meta device.

    A later run would otherwise be given a module without values.
    """
    return_objects()
    imported = set(sys.modules)
    function = resolve_callable(path, "model")
    files = [name for name in sys.modules.keys() - imported if name.startswith(USER_MODULE_PREFIX)]
    graph = ObjectGraph([function])
    namespaces = {id(x.__globals__): x.__globals__ for x in graph.select(types.FunctionType) if not is_opaque(x)}
    state = ObjectState([*graph.select((dict, list, types.CellType)), *namespaces.values()])
    misses = {cached: cached.cache_info().misses for cached in graph.select(CACHED_FUNCTION)}
    before = _find_meta_tensors([function])
    try:
        yield
    finally:
        if _find_meta_tensors([function]).keys() - before.keys():
            state.restore()
            for cached in (cached for cached, count in misses.items() if cached.cache_info().misses > count):
                cached.cache_clear()
        top_level = [x for name in files for key, x in vars(sys.modules[name]).items() if not key.startswith("__")]
        if _find_meta_tensors(top_level):
            for name in files:
                del sys.modules[name]


def _find_meta_tensors(roots: list[Any]) -> dict[int, Tensor]:
    return {id(x): x for x in ObjectGraph(roots).select(Tensor) if x.is_meta}
