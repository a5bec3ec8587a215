"""The task that runs a user's ``nn.Module`` and loss for the emulated workers."""

from __future__ import annotations

import gc
import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from copy import deepcopy
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map

from simdist._src.base.compute_types import Checkpointing
from simdist._src.base.errors import RunError
from simdist._src.models import hugging_face
from simdist._src.models.compilation import compile_layers
from simdist._src.models.data.shards import DataShards
from simdist._src.models.fused_kernel_memory import is_loss_fused
from simdist._src.models.label_counts import LabelCounter, shifts_labels
from simdist._src.models.lora import save_adapter
from simdist._src.models.module_adapter.activation_memory import module_footprints
from simdist._src.models.module_adapter.empty_means import skip_empty_means
from simdist._src.models.module_adapter.forward_call import LossCaller
from simdist._src.models.module_adapter.fsdp_units import MeasuredUnits, measure_units
from simdist._src.models.module_adapter.hidden_state import StateSnapshot
from simdist._src.models.module_adapter.input_casts import InputCast
from simdist._src.models.module_adapter.layout import ParamLayout, param_specs, unit_names
from simdist._src.models.module_adapter.matmul_dtypes import list_unit_names, trace_dtypes
from simdist._src.models.module_adapter.meta_support import support_meta_device
from simdist._src.models.module_adapter.metrics import Prediction, ValidationMetrics, select_logits
from simdist._src.models.module_adapter.module_pager import ModulePager
from simdist._src.models.module_adapter.module_stages import SplitModule
from simdist._src.models.module_adapter.norm_layers import replace_running_statistics
from simdist._src.models.module_adapter.offloaded_trials import OffloadedTrials
from simdist._src.models.module_adapter.param_roles import infer_layouts, unfreeze_parameters
from simdist._src.models.module_adapter.param_swap import ModuleStateLoader, is_extension_of
from simdist._src.models.module_adapter.probe import (
    changed_parameter_message,
    probe_module,
    training_modes,
    user_generator_message,
)
from simdist._src.models.module_adapter.protocols import BatchSource, ModuleSettings
from simdist._src.models.module_adapter.shape_copy import ShapeCopy
from simdist._src.models.module_adapter.shape_costs import ShapeCosts
from simdist._src.models.module_adapter.stage_probe import probe_stages
from simdist._src.models.module_adapter.throughput_unit import infer_throughput_unit
from simdist._src.models.module_adapter.tied_embeddings import find_tied_embedding, run_backward
from simdist._src.models.paging import BUILT_WHOLE, Pager, make_placeholder
from simdist._src.models.partition import Partition
from simdist._src.models.rng import RngUsage, generator_checksum, seed_global_rngs
from simdist._src.models.stages import Stage
from simdist._src.models.user_objects.module_isolation import Loan
from simdist._src.models.wide_losses import widen
from simdist._src.models.workload import Footprint, ParamSpec, Scores, Task
from simdist._src.worker.program.forward_segment import ForwardSegment
from simdist._src.worker.program.mapped_tensors import map_to_file, release_mapped_pages
from simdist._src.worker.program.objective import ForwardBackwardFn, MicroBatch, MicroBatchResult, RngKey

#: The initial parameters of smaller models stay in memory.
MIN_OFFLOADED_BYTES = 2**27


class ModuleTask(Task):
    """A user's module, loss and data, ready to compute losses and gradients for the emulated workers.

    All workers share one module instance. Before each pass, :class:`ModuleStateLoader` copies the worker's parameters
    and buffers into the module.

    Args:
        validation_data: A separate validation dataset, or None to use the held-out part of ``data``.
        to_arguments: Converts a batch to the form that the module and the loss take, or None if it has that form.
        save_tokenizer: Writes the model's tokenizer to a folder, or None if there is no tokenizer.
        shapes: A copy of the module on which to count FLOPs, or None to count them on the module.
        find_target: Returns the target of a batch for metrics, or None to use that of the loss.
        loan: The user's objects among the module and the loss, or None if the task is their only holder.
        weighs_labels: Whether training weights each micro-batch by its number of labels.
        offloaded: The initial values of the module's parameters, if it holds placeholders instead.
    """

    skips = True
    shares_module = True
    streaming_obstacle: str | None = BUILT_WHOLE

    def __init__(
        self,
        settings: ModuleSettings,
        module: nn.Module,
        data: BatchSource,
        validation_data: BatchSource | None,
        seed: int,
        *,
        to_arguments: Callable[[Any], Any] | None = None,
        save_tokenizer: Callable[[Path], None] | None = None,
        shapes: ShapeCopy | None = None,
        find_target: Callable[[Any], Any] | None = None,
        loan: Loan | None = None,
        weighs_labels: bool = False,
        offloaded: Mapping[str, Tensor] | None = None,
    ) -> None:
        self._loan = loan or Loan()
        self._save_tokenizer = save_tokenizer
        self._dtype = next(module.parameters()).dtype
        self.samples_per_step = settings.batch
        self.examples = None if settings.repeat else data.examples
        self.validation: Sequence[Any] = list(enumerate((validation_data or data).validation))
        self.audited = settings.joins
        self.joins = settings.joins
        self.batches = data
        self.sampler = data.sampler
        self._validation_data = validation_data
        self._borrowed = module
        self._seed = seed
        self._layout = ParamLayout(module, settings.split, settings.trace_layouts)
        self._loss_caller = LossCaller(module, settings.model, settings.loss, settings.target, to_arguments)
        self._find_target = find_target or self._loss_caller.find_target
        self._device = next(module.parameters()).device
        if self._device.type != "meta":  # moving the user's other objects to meta would destroy their values
            StateSnapshot(*self.state_roots).move_external_modules(module, self._dtype, self._device)
        shifts = find_target is None and settings.loss is None and shifts_labels(module)
        self._labels = LabelCounter(self._find_target, self._loss_caller.function, self._device, shifts)
        self.label_counter = self._labels if weighs_labels else None
        self._modes = training_modes(module)
        self._training = True
        self._loader = ModuleStateLoader(module, self._layout, offloaded)
        self._embedding: nn.Embedding | None = None
        self._shapes = shapes
        self._input_cast: InputCast | None = None
        self._traced: dict[tuple[object, ...], tuple[ForwardSegment, ...] | None] = {}

        names = unit_names(module, settings.units)
        trials = None
        if offloaded is None:
            self._initial = self._values.copy_values(self._layout.values())
        else:
            parts = (part for name, x in offloaded.items() for part in self._layout.split(name, x).items())
            self._initial = {name: map_to_file(x) for name, x in parts}
            trials = OffloadedTrials(module, self._values, self._initial, names)
        page_initial: Callable[[], AbstractContextManager[object]] = trials.page if trials else nullcontext
        #: Initial values of the buffers that training changes, and the values of all other buffers.
        self._changing: dict[str, Tensor] = {}
        self._constants: dict[str, Tensor] = {}
        self._generators: dict[str, tuple[Any, int]] = {}
        with page_initial():
            trial = probe_module(self, self._values, self._initial, settings, shapes)
        self._constants = {name: x for name, x in trial.buffers.items() if name not in trial.changing}
        self._generators, self._probe_batches = trial.generators, trial.batches
        self._footprints: dict[tuple[object, ...], Sequence[Footprint] | None] = {}

        def loss(slot: int, batch: Any) -> Tensor:
            with self.around(draw := RngKey(slot, 1)):
                return self.run(self._initial, trial.buffers | self._constants, MicroBatch(batch, draw))

        def loss_of_copy(slot: int, batch: Any, call: Callable[..., Any]) -> Tensor:
            with self.around(RngKey(slot, 1)):
                return self._loss_caller.loss(call, batch)

        with page_initial(), unfreeze_parameters(module):
            params, fused, traces = self._layout.module_params, self._layout.fused, self._layout.traces
            uses = trial.roles or infer_layouts(loss(0, self.batch(0, 1)), params, module, fused, traces)
        layouts = self._layout.describe(uses, settings.roles)
        start = self._initial
        for name in self._layout.fused:  # in place, because the trials have this dictionary
            split = self._layout.split(name, start[self._layout.parts[name][0]])
            start |= {part: map_to_file(x) if trials else x.clone() for part, x in split.items()}
        specs = param_specs(self._layout, layouts, trial.unreached, trial.sometimes_unreached, trial.trained)
        self._initial = {spec.name: start[spec.name].reshape(spec.shape) for spec in specs}
        self._has_trained = False
        self._is_freed = False
        initial_state = {**trial.buffers, **self._initial}
        self._changing = {name: initial_state[name] for name in trial.changing}

        def measure(batches: Sequence[Any]) -> MeasuredUnits:
            losses = [partial(loss, slot, batch) for slot, batch in enumerate(batches)]
            copy_losses = [partial(loss_of_copy, slot, batch) for slot, batch in enumerate(batches)]
            on_module = partial(measure_units, module, losses, self._layout.module_params, specs, names)
            # Seed the RNGs for any random numbers that the backward pass draws.
            with (
                seed_global_rngs(f"{seed}/units"),
                support_meta_device(self._device),
                torch.enable_grad(),
                trials.lend() if trials else nullcontext(),
            ):
                return on_module() if shapes is None else shapes.measure_units(copy_losses, specs, names, on_module)

        costs = ShapeCosts(data, measure, trial.batches, on_shapes=shapes is not None, joins=self.joins)
        self.scale_costs = costs.scale if data.may_vary and self._device.type != "meta" else None
        measured, self.differs_from_plan = costs.reference, costs.unequal
        self.units, self.stretches = measured.units, measured.stretches
        self._saved_elements = measured.saved_bytes / self._dtype.itemsize
        self.notes = (*data.notes, *(validation_data.notes if validation_data else ()), *measured.notes)
        self.notes += () if weighs_labels else self._labels.review(self.batch(slot, 1) for slot in range(4))
        self._metrics = ValidationMetrics(settings.metrics, self._loss_caller.function)
        self.metrics, self.pools_validation = ("loss",), settings.metrics is not None
        # A library's language model is no classifier, so it needs no pass to find that out.
        if self._device.type != "meta" and (shapes is None or self.pools_validation):
            with torch.no_grad(), page_initial():
                self.metrics = self._metrics.detect(self._predict(start, self._changing, x) for x in self.validation)
        if trials and shapes is None:  # a library's model reaches its parameters only through its layers
            trials.verify(partial(self.batch, 0, 1), partial(self._try_passes, partial(loss, 0)))
        with page_initial():
            if trials:
                self._try_validation()  # in which some models rescale their weights
                self.streaming_obstacle = None
            self.load(start, trial.buffers | self._constants)
        self._loader.frozen = frozenset(spec.name for spec in specs if not spec.trained)
        if shapes is not None:  # a library's model has no hooks of users on its weights
            self._embedding, self.validates_safely = find_tied_embedding(module), not self.pools_validation

    def _try_passes(self, compute_loss: Callable[[Any], Tensor], batch: Any) -> dict[str, Tensor]:
        """Differentiate ``batch`` and evaluate a validation batch with the initial values; return the losses."""
        with self.around(RngKey(0, 1)):
            loss = run_backward(partial(skip_empty_means, partial(compute_loss, batch)), None)
        return {"training": loss, **self._try_validation()}

    def _try_validation(self) -> dict[str, Tensor]:
        constants = dict(self._constants)
        with torch.no_grad():
            losses = {f"validation {x[0]}": self.judge(self._initial, self._changing, x) for x in self.validation[:1]}
        self._constants = constants  # validation may have extended a table, whose size DDP's broadcasts record
        return losses

    @contextmanager
    def page_params(
        self,
        fetch: Callable[[str], Tensor],
        collect: Callable[[str, Tensor], None],
        dtype: torch.dtype,
        device: torch.device,
    ) -> Iterator[tuple[Pager, dict[str, Tensor]]]:
        pager = ModulePager(self._values, self._initial, fetch, collect)
        with pager.attach(self.module, dtype):
            yield pager, {name: make_placeholder(x.shape, dtype, device) for name, x in self._initial.items()}

    @cached_property
    def data_hash(self) -> str:  # type: ignore[override] # read-only and lazy here
        """SHA-256 of the data. Lazy, because hashing reads every example and remote workers never need it."""
        if self._validation_data is None:
            return self.batches.sha256()
        return hashlib.sha256(f"{self.batches.sha256()} {self._validation_data.sha256()}".encode()).hexdigest()

    @property
    def counted(self) -> tuple[int, str]:
        return infer_throughput_unit(self.batch(0, 1))

    @property
    def module(self) -> nn.Module:
        """The user's module, holding the initial parameters until a pass loads other values."""
        self._loan.activate()
        return self._borrowed

    def release_module(self) -> nn.Module:
        """Return the initial module for a real job, which may shard it; a copy if the user holds a part of it.

        Afterwards, the task provides only its batches and :meth:`compute_loss`.
        """
        module = self.module
        if self._loan.includes([*module.modules(), *module.parameters()]):
            self._borrowed = deepcopy(module)
        return self._borrowed

    @property
    def _values(self) -> ModuleStateLoader:
        self._loan.activate()
        return self._loader

    @property
    def state_roots(self) -> tuple[object, ...]:
        """The objects that may hold state other than parameters and buffers: the module and the loss function."""
        return self.module, self._loss_caller.function

    def initial(self) -> dict[str, Tensor]:
        return {name: x.to(self._device) for name, x in self._values.copy_values(self._get_initial()).items()}

    def read_initial(self, spec: ParamSpec) -> Tensor:
        release_mapped_pages()  # those of the parameters that were read before
        return self._get_initial()[spec.name].to(self._device)

    def list_classes(self) -> set[type]:
        return {type(self._loss_caller.function), *map(type, self._borrowed.modules())}

    def _get_initial(self) -> dict[str, Tensor]:
        if self._is_freed:
            raise RunError("this actor has freed its initial parameters; engine.name=inline keeps them")
        return self._initial

    def _free_initial(self) -> None:
        """Keep only the shapes of the initial parameters, or move large ones that may still be needed to files."""
        # The passes that measure the costs of other batch shapes also need them.
        if not (self.keeps_initial or self.scale_costs):
            # In place, because the pager of the current pass has this dictionary.
            self._initial |= {name: make_placeholder(x.shape, x.dtype, x.device) for name, x in self._initial.items()}
            self._is_freed = True
            gc.collect()  # the pagers of the trial passes refer to them, and to themselves
        elif sum(x.nbytes for x in self._initial.values()) >= MIN_OFFLOADED_BYTES:
            self._initial = {name: map_to_file(x) for name, x in self._initial.items()}

    def buffers(self) -> dict[str, Tensor]:
        return {name: x.clone() for name, x in self._changing.items()}

    def constants(self) -> dict[str, Tensor]:
        # DDP cannot broadcast sparse buffers, so real training setups exclude them.
        return {name: x for name, x in self._constants.items() if x.layout == torch.strided}

    def state_dict(self, values: dict[str, Tensor]) -> dict[str, Any]:
        params = {name: values[name] for name in self._initial}
        self._values.load(params, {name: x for name, x in values.items() if name in self._changing})
        return dict(self.module.state_dict())

    def save_config(self, folder: Path) -> None:
        save_adapter(self.module, folder, self.saves_adapter_only)
        hugging_face.save_config(self.module, folder)
        if self._save_tokenizer is not None:
            self._save_tokenizer(folder)

    def batch(self, slot: int, step: int) -> Any:
        self._loan.activate()  # a dataset may call the module
        return self.batches.batch(slot, step)

    def split_data(self, partition: Partition, count: int) -> DataShards:
        return self.batches.split_data(partition, count, self._loss_caller.target)

    @contextmanager
    def around(self, draw: RngKey, *, watched: bool = False) -> Iterator[RngUsage]:
        self._loan.activate()
        key = f"{self._seed}/module/{draw.step}/{draw.slot}"
        with seed_global_rngs(key, watched=watched) as drawing, support_meta_device(self._device), self._widen_losses():
            yield drawing

    @contextmanager
    def compiling(self) -> Iterator[None]:
        layers = [*map(self.module.get_submodule, list_unit_names(self.stretches or ()))] or [self.module]
        function = self._loss_caller.function
        with super().compiling(), compile_layers([*layers, function] if isinstance(function, nn.Module) else layers):
            yield

    def trace_dtypes(self, dtype: torch.dtype) -> None:
        # The passes that counted the FLOPs had the run's dtype, and did not widen the output for the loss.
        widens_output = self.output_dtype is not None and (dtype.itemsize == 2 or self.list_matmul_dtypes())
        if dtype == self._dtype and not widens_output:
            return
        key = dtype, self.output_dtype, self.widens_loss, self.casts_unit_inputs
        if key not in self._traced:
            self._traced[key] = self.stretches
            # A run reports a module that fails in this dtype, and a plan keeps the dtypes of the first trace.
            with suppress(Exception), self.around(RngKey(0, 1)):
                self._traced[key] = self._trace_segments(dtype)
        self.stretches = self._traced[key]

    def _trace_segments(self, dtype: torch.dtype) -> tuple[ForwardSegment, ...]:
        segments = self.stretches or ()
        if self._shapes is not None:
            return self._shapes.trace_dtypes(partial(self._loss_caller.loss, batch=self.batch(0, 1)), segments, dtype)
        micros = [MicroBatch(self.batch(slot, 1), RngKey(slot, 1)) for slot in range(self._probe_batches)]
        with self.provide_initial(dtype) as params:
            buffers = {name: x for name, x in self._changing.items() if name not in params}
            return trace_dtypes(self.module, [partial(self.run, params, buffers, x) for x in micros], segments, dtype)

    def loss(self, params: dict[str, Tensor], batch: Any) -> Tensor:
        """Return the detached training loss of a batch, using the current state of the global RNGs."""
        return self.run(params, self._changing, MicroBatch(batch, RngKey(0, 0))).detach()

    def forward(
        self, params: dict[str, Tensor], buffers: dict[str, Tensor], micro: MicroBatch
    ) -> tuple[Tensor, dict[str, Tensor]]:
        """Return the loss and the updated buffers. Gradients flow to the module's parameters, not to ``params``."""
        loss = skip_empty_means(partial(self.run, params, buffers, micro))
        return loss, self.collect_buffers(params, buffers, f"in step {micro.draw.step}")

    def measure_norm_statistics(
        self, params: dict[str, Tensor], buffers: dict[str, Tensor], micro: MicroBatch
    ) -> dict[str, Tensor]:
        # As in training, parameters that forward modifies in place are passed among the buffers too.
        buffers = {**{name: params[name] for name in self.buffers() if name in params}, **buffers}
        with replace_running_statistics(self.module) as names:
            return {name: x for name, x in self.forward(params, buffers, micro)[1].items() if name in names}

    def split_stages(self, starts: Sequence[int]) -> Sequence[Stage]:
        @contextmanager
        def trial(slot: int) -> Iterator[Callable[[], Tensor]]:
            self.load(self._initial, self._changing)
            with self.around(RngKey(slot, 1)):
                yield partial(self.compute_loss, self.batch(slot, 1), self._initial)

        trials = [partial(trial, slot) for slot in range(self._probe_batches)]
        split = SplitModule(self, self._values, *probe_stages(self, self.module, self._layout, starts, trials))
        if self._device.type != "meta":
            split.verify()
        return split.stages

    def estimate_activation_bytes(self, dtype: torch.dtype) -> float:
        return self._saved_elements * dtype.itemsize

    def footprints(self, dtype: torch.dtype, checkpointing: Checkpointing) -> Sequence[Footprint] | None:
        def prepare_input(x: Any) -> Any:
            return x.to("meta", dtype if x.is_floating_point() else None) if isinstance(x, Tensor) else x

        batch = self.batch(0, 1)

        def run(module: nn.Module) -> Tensor:
            def call_module(*args: Any, **kwargs: Any) -> Any:
                return self._cast_output(module(*args, **kwargs))

            with self._widen_losses():
                return self._loss_caller.loss(call_module, tree_map(prepare_input, batch))

        key = dtype, checkpointing, self.output_dtype, self.widens_loss, is_loss_fused()
        if key not in self._footprints:
            segments = self.stretches or ()
            self._footprints[key] = module_footprints(self.module, segments, batch, run, dtype, checkpointing)
        return self._footprints[key]

    @property
    def differentiate(self) -> ForwardBackwardFn:
        return self._differentiate

    def _differentiate(
        self, params: dict[str, Tensor], buffers: dict[str, Tensor], micro: MicroBatch, part: Callable[[Tensor], Tensor]
    ) -> MicroBatchResult:
        # Call backward() as a training loop does, so that hooks fire and recomputation finds the module's parameters.
        embedding = None if self._values.pager else self._embedding  # a pager takes each gradient at once
        loss = run_backward(lambda: part(skip_empty_means(partial(self.run, params, buffers, micro))), embedding)
        if not self._has_trained:
            self._has_trained = True
            self._free_initial()
        gradients = self._values.pop_gradients(params)
        return MicroBatchResult(
            loss.detach(), gradients, self.collect_buffers(params, buffers, f"in step {micro.draw.step}")
        )

    def differentiate_with_graph(self, loss: Tensor, params: dict[str, Tensor]) -> dict[str, Tensor]:
        grads = super().differentiate_with_graph(loss, dict(self._layout.module_params))
        parts = (part for name, x in grads.items() for part in self._layout.split(name, x).items())
        return {name: x.reshape(params[name].shape) for name, x in parts}

    def evaluate_batch(self, params: dict[str, Tensor], buffers: dict[str, Tensor], batch: Any) -> Tensor:
        return self.judge(params, buffers, (0, batch))

    def judge(self, params: dict[str, Tensor], buffers: dict[str, Tensor], batch: Any) -> Tensor:
        """Return the validation loss of a batch in eval mode, with the same random numbers in every evaluation."""
        return self._predict(params, buffers, batch).loss

    def score(self, params: dict[str, Tensor], buffers: dict[str, Tensor], batches: Sequence[Any]) -> Scores:
        return self._metrics.score(self._predict(params, buffers, batch) for batch in batches)

    def _predict(self, params: dict[str, Tensor], buffers: dict[str, Tensor], batch: Any) -> Prediction:
        (index, data), outputs = batch, list[Any]()

        def compute_loss() -> Tensor:
            self._values.load(params, buffers)
            return self.compute_loss(data, params, outputs)

        self._set_mode(training=False)
        with seed_global_rngs(f"validation/{index}"):
            loss = skip_empty_means(compute_loss).detach()
        self._check_constants("during validation")
        return Prediction(loss, select_logits(outputs[-1]), self._find_target(data), self._labels.count(data) or 1)

    def run(self, params: dict[str, Tensor], buffers: Mapping[str, Tensor], micro: MicroBatch) -> Tensor:
        """Load ``params`` and ``buffers`` into the module and return the training loss of the micro-batch ``micro``."""
        self.load(params, buffers)
        return self.compute_loss(micro.data, params)

    def load(self, params: dict[str, Tensor], buffers: Mapping[str, Tensor]) -> None:
        """Put the module in training mode and copy ``params`` and ``buffers`` into it."""
        self._set_mode(training=True)
        self._values.load(params, buffers)

    def compute_loss(self, data: Any, params: dict[str, Tensor], outputs: list[Any] | None = None) -> Tensor:
        """Return the loss of a batch for the module, which must hold ``params``; append its output to ``outputs``."""
        dtype = next(iter(params.values())).dtype
        is_mixed = dtype != self._dtype
        self._cast_unit_inputs(dtype if is_mixed and self.casts_unit_inputs else None)

        def call_module(*args: Any, **kwargs: Any) -> Any:
            if is_mixed:  # FSDP2 likewise casts forward inputs to the parameter dtype
                args, kwargs = _cast_floats((args, kwargs), dtype)
            output = self._cast_output(self.module(*args, **kwargs))
            if outputs is not None:
                outputs.append(output)
            return output

        with support_meta_device(self._device), self._widen_losses():
            # The module may modify its input in place or set requires_grad on it.
            data = tree_map(lambda x: x.clone() if isinstance(x, Tensor) else x, data)
            if is_mixed:  # many loss functions need the target in the dtype of the output
                data = _cast_floats(data, torch.promote_types(dtype, self.output_dtype or dtype))
            return self._loss_caller.loss(call_module, data)

    def _cast_unit_inputs(self, dtype: torch.dtype | None) -> None:
        if self._input_cast is None and dtype is not None:
            self._input_cast = InputCast()
            self._input_cast.register(self.module, list_unit_names(self.stretches or ()))
        if self._input_cast is not None:
            self._input_cast.dtype = dtype

    def _cast_output(self, output: Any) -> Any:
        if not self.widens_loss:
            return _cast_floats(output, self.output_dtype)
        # A module that returns its loss may return its logits too, of which nothing needs a copy.
        return output if self._loss_caller.function is None else widen(output)

    def collect_buffers(self, params: dict[str, Tensor], buffers: dict[str, Tensor], when: str) -> dict[str, Tensor]:
        """Return the updated buffers after a pass.

        Raises:
            RunError: If the pass changed a parameter, buffer or RNG that stayed constant in the trial passes before
                training.
        """
        for name in self._values.modified_params(params, buffers):
            raise RunError(
                f"{changed_parameter_message(name)}; the change first occurred {when}, not in the initial trial passes"
            )
        self._check_constants(when)
        for where, (generator, state) in self._generators.items():
            if generator_checksum(generator) != state:
                raise RunError(f"{user_generator_message(where)}; it was first used {when}")
        return self._values.read_buffers(params, buffers)

    def _check_constants(self, when: str) -> None:
        for name, x in self._constants.items():
            if self._values.is_buffer_modified(name, x):
                now = self.module.get_buffer(name)
                if not is_extension_of(now, x):
                    raise RunError(
                        f"the module changed its buffer {name!r} {when}, but not in the initial trial passes; "
                        f"expected workload.changing: [{name!r}], which lists the buffers that training updates only "
                        "occasionally"
                    )
                self._constants[name] = now.detach().clone()

    def _set_mode(self, *, training: bool) -> None:
        self._loan.activate()
        if training == self._training:
            return
        for layer, mode in self._modes.items():
            layer.training = training and mode
        self._training = training


def _cast_floats(tree: Any, dtype: torch.dtype | None) -> Any:
    if dtype is None:
        return tree
    return tree_map(lambda x: x.to(dtype) if isinstance(x, Tensor) and x.is_floating_point() else x, tree)
