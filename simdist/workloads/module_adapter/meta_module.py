"""A user's ``nn.Module`` for plans: made on the meta device, so that it may be larger than any machine."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
import torch.nn.functional as F
from pydantic import Field
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from simdist.compute_types import Checkpointing
from simdist.errors import InputError
from simdist.settings import PositiveInt
from simdist.workloads.activation_memory import ended
from simdist.workloads.callables import Reference, call
from simdist.workloads.flops import as_written
from simdist.workloads.module_adapter.activation_memory import module_footprints
from simdist.workloads.module_adapter.checks import brought, check_built
from simdist.workloads.module_adapter.fsdp_units import measured_units
from simdist.workloads.module_adapter.grouped_mm import grouped_mm_in_any_dtype
from simdist.workloads.module_adapter.layout import Held, RoleSetting, param_specs, unit_names
from simdist.workloads.module_adapter.param_roles import all_differentiated, used_as
from simdist.workloads.module_adapter.throughput_unit import counted
from simdist.workloads.workload import Footprint, Task, Workload

_RUN = "to train it give simdist.workloads.ModuleWorkload its loss and its dataset"


class ModuleShapes(Workload):
    """Your own nn.Module by its factory; it can be planned, not run.

    The backward pass that is counted starts from the sum of all that the module returns.

    Attributes:
        model: returns the module. It is called under ``torch.device("meta")``: nothing is allocated.
        inputs: returns the inputs of one worker's batch, a tensor or a tuple of them; null: the module's own method
            ``example_inputs()``.
        units: submodules that are FSDP units of their own, as in :class:`simdist.workloads.ModuleWorkload`.
        roles: parameter name pattern to role, likewise.
        split: parameter name pattern to the number of matrices that are joined in it, likewise.
    """

    name: str = "module_shapes"
    model: Reference
    inputs: Reference | None = None
    units: tuple[str, ...] | None = None
    roles: dict[str, RoleSetting] = Field(default_factory=dict)
    split: dict[str, PositiveInt] = Field(default_factory=dict)

    def build(self, seed: int, dtype: torch.dtype, device: torch.device) -> ModuleShapesTask:
        if device.type != "meta":
            raise InputError(f"got the module of {self.model!r} without data, which can be planned, not run; {_RUN}")
        with device:
            module = call(self.model, "model")
            check_built(module, self.model, dtype)
            given = self._example(module)
        inputs = tuple(_on_meta(x, dtype) for x in (given if isinstance(given, tuple | list) else (given,)))
        with grouped_mm_in_any_dtype(device):
            return ModuleShapesTask(self, brought(module, dtype, device), inputs)

    def _example(self, module: nn.Module) -> Any:
        if self.inputs is not None:
            return call(self.inputs, "inputs")
        own = getattr(module, "example_inputs", None)
        if not callable(own):
            raise InputError(
                f"model {self.model!r} returned a module without a method example_inputs(); expected one that returns "
                "the inputs of one worker's batch, or --set workload.inputs=FILE.py:FUNCTION with a function that does"
            )
        try:
            return own()
        except Exception as error:  # whatever a user's method raises
            raise InputError(f"example_inputs() of {self.model!r} raised {type(error).__name__}: {error}") from error


class ModuleShapesTask(Task):
    """Units and parameters of the module; no data."""

    def __init__(self, settings: ModuleShapes, module: nn.Module, inputs: tuple[Any, ...]) -> None:
        self.data_hash = "none (plan)"
        sizes = [x.shape[0] for x in inputs if isinstance(x, Tensor) and x.ndim]
        self.samples_per_step = sizes[0] if sizes else 1
        self.validation: Sequence[tuple[Tensor, ...]] = []
        held, own = Held(module, settings.split), dict(module.named_parameters())
        self._constants = {name: x.detach() for name, x in module.named_buffers()}

        def run() -> Tensor:
            found = tree_leaves(module(*inputs))
            self._scores = max((x.shape for x in found if isinstance(x, Tensor) and not _is_loss(x)), default=None)
            sums = [x.sum() for x in found if isinstance(x, Tensor) and x.requires_grad]
            if not sums:
                raise InputError(f"model {settings.model!r} returned nothing that depends on its parameters")
            return torch.stack(sums).sum()

        self._module, self._inputs = module, inputs
        try:
            values = held.values()
            with all_differentiated(module), as_written():
                value = run()
                uses = used_as(value, own, module)
            wanted = [name for name in values if held.trained(name)]
            grads = torch.autograd.grad(value, [own[held.owner(name)] for name in wanted], allow_unused=True)
            unreached = {name for name, grad in zip(wanted, grads, strict=True) if grad is None}
            specs = param_specs(held, uses, settings.roles, unreached)
            self._initial = {spec.name: values[spec.name].reshape(spec.shape) for spec in specs}
            measured = measured_units(module, [run], own, specs, unit_names(module, settings.units))
        except InputError:
            raise
        except Exception as error:  # whatever a user's module raises on shapes alone
            raise InputError(
                f"the module of {settings.model!r} raised {type(error).__name__} on meta tensors of shapes "
                f"{[tuple(x.shape) for x in inputs if isinstance(x, Tensor)]}: {error}; expected a forward pass that "
                "does not look at values"
            ) from error
        self.units, self.stretches, self.notes = measured.units, measured.stretches, measured.notes
        if self._scores is not None:
            shape = tuple(self._scores)
            note = f"memory is planned with a cross entropy over the last dimension of the module's output {shape}"
            self.notes += (f"{note}; a module that returns its own loss is planned with that",)

    def footprints(self, dtype: torch.dtype, checkpointing: Checkpointing) -> Sequence[Footprint] | None:
        def run(module: nn.Module) -> Tensor:
            found = tree_leaves(module(*(_on_meta(x, dtype) for x in self._inputs)))
            outputs = [x for x in found if isinstance(x, Tensor) and x.requires_grad]
            return torch.stack([ended(x) if _is_loss(x) else self._judged(x) for x in outputs]).sum()

        return module_footprints(self._module, self.stretches or (), self._inputs, run, dtype, checkpointing)

    def _judged(self, scores: Tensor) -> Tensor:
        """Return a cross entropy over the last dimension: what most outputs end in, and what takes most."""
        scores = scores.to(self.output_dtype or scores.dtype).flatten(0, -2)
        return F.cross_entropy(scores, scores.new_empty(len(scores), dtype=torch.int64))

    @property
    def counted(self) -> tuple[int, str]:
        return counted(self._inputs)

    def constants(self) -> dict[str, Tensor]:
        return dict(self._constants)

    def initial(self) -> dict[str, Tensor]:
        return dict(self._initial)

    def batch(self, slot: int, step: int) -> tuple[Tensor, ...]:
        raise InputError(f"a module by its factory has no data; {_RUN}")

    def loss(self, params: dict[str, Tensor], batch: tuple[Tensor, ...]) -> Tensor:
        raise InputError(f"a module by its factory has no loss; {_RUN}")


def _is_loss(x: Tensor) -> bool:
    return x.ndim < 2 or not x.is_floating_point()


def _on_meta(x: Any, dtype: torch.dtype) -> Any:
    if not isinstance(x, Tensor):
        return x
    return x.to("meta", dtype) if x.is_floating_point() else x.to("meta")
