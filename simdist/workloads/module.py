"""A user's own ``nn.Module``, loss and dataset as a workload."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property, partial
from typing import Annotated, Any

import torch
from pydantic import Field, model_validator
from torch import Tensor, nn
from torch.utils._pytree import tree_map
from torch.utils.data import default_collate

from simdist.compute_types import Checkpointing
from simdist.errors import RunError
from simdist.program.objective import Differentiate, Draw, MicroBatch, Passed
from simdist.settings import PositiveFloat, PositiveInt
from simdist.workloads.callables import Reference, call, resolve
from simdist.workloads.data.dataset_items import beginning
from simdist.workloads.data.datasets import Data
from simdist.workloads.data.windows import VALIDATION_BATCH
from simdist.workloads.module_adapter.activation_memory import module_footprints
from simdist.workloads.module_adapter.checks import brought, check_built
from simdist.workloads.module_adapter.forward_call import Calling
from simdist.workloads.module_adapter.fsdp_units import measured_units
from simdist.workloads.module_adapter.grouped_mm import grouped_mm_in_any_dtype
from simdist.workloads.module_adapter.hidden_state import State
from simdist.workloads.module_adapter.layout import Held, RoleSetting, param_specs, unit_names
from simdist.workloads.module_adapter.param_roles import all_differentiated, used_as
from simdist.workloads.module_adapter.param_swap import ModuleValues, extends
from simdist.workloads.module_adapter.probe import PROBES, changed_parameter, own_generator, trained_in, tried
from simdist.workloads.module_adapter.settings import Batches, ModuleSettings
from simdist.workloads.module_adapter.throughput_unit import counted
from simdist.workloads.rng import Drawing, generator_state, keyed
from simdist.workloads.workload import Footprint, Task, Workload, workloads

#: part of a dataset that is held out where nothing is said
FRACTION = 0.1


@workloads.register("module")
class ModuleWorkload(Workload):
    """Your own nn.Module, loss and dataset, given as functions in a scenario file.

    The functions are stored as import paths (``/path/file.py:make_model``), so that a saved scenario repeats the run;
    such paths can be written too. They must be defined at the top level of a file. docs/models.md says what is
    supported, how, and what is refused.

    Attributes:
        model: returns the module, in the modes (``train()``, ``eval()``) that its layers shall train in. It is called
            with the global random generators set from the run's seed. A float32 module is brought to the run's dtype.
        loss: takes (output, target), returns the loss of the batch; null: the module is called with the whole batch and
            returns its loss: a scalar, the only scalar of a tuple, or ``.loss``.
        dataset: returns a dataset of (input, ..., target) tuples or of dicts, by items or iterable.
        batch: examples per worker and step.
        collate: from a list of examples to a batch; null: ``torch.utils.data.default_collate``.
        target: key of the target in dict batches; the others are the module's keyword arguments. Null: the one of
            labels, label, targets, target, y that is there.
        examples: how many examples of an iterable dataset are taken; null: all.
        units: submodules that are FSDP units of their own (``encoder.*``); null: the elements of every ModuleList
            and Sequential at the outermost level that has one.
        roles: parameter name pattern to role, where the default is not what you want (``simdist check`` shows it):
            weights of matrix products and convolutions are ``matrix``, but ``head`` where no other one follows and
            ``embedding`` where they are looked up or are a convolution that reads the data; all else is ``vector``.
            ``stacked`` is a parameter of more than two dimensions that holds matrices (experts); kernels are flattened.
        split: parameter name pattern to the number of matrices that are joined in it along dimension 0, which become
            parameters of their own (3 for the q, k, v of ``in_proj_weight``).
        unreached: patterns of the parameters that no loss ever reaches, which keep their values; null: found by a
            trial.
        changing: patterns of buffers that training changes now and then, besides those that a trial finds.
        joins: your word that the loss is a mean over the examples of a batch, each with the same weight and by itself,
            so that an engine may join workers' batches in one pass. Saves time on ``stacked``. It is held against
            separate losses in steps 1, 2, 4, 8, ...
        validation: returns a dataset to judge on, by the same rules as ``dataset``, all of which is then trained on;
            null: part of ``dataset`` is held out, and its examples are made as those in training are (augmented).
        validation_fraction: part of the dataset that is held out, the same for every seed.
        validation_batches: fixed batches of 8 examples, at most as many as there are to judge on.
        repeat: hides the note that a step draws more examples than the training data has.
    """

    name: str = "module"
    model: Reference
    loss: Reference | None
    dataset: Reference
    batch: PositiveInt = 32
    collate: Reference | None = None
    target: str | None = None
    examples: PositiveInt | None = None
    units: tuple[str, ...] | None = None
    roles: dict[str, RoleSetting] = Field(default_factory=dict)
    split: dict[str, PositiveInt] = Field(default_factory=dict)
    unreached: tuple[str, ...] | None = None
    changing: tuple[str, ...] = ()
    joins: bool = False
    validation_fraction: Annotated[PositiveFloat, Field(lt=1)] = FRACTION
    validation_batches: PositiveInt = 16
    repeat: bool = False
    validation: Reference | None = None

    @model_validator(mode="after")
    def _one_way_to_validate(self) -> ModuleWorkload:
        if self.validation is not None and self.validation_fraction != FRACTION:
            raise ValueError(
                f"got validation {self.validation!r} and validation_fraction {self.validation_fraction:g}, which holds "
                "out part of the dataset where there is no other to judge on; expected one of them"
            )
        return self

    def build(self, seed: int, dtype: torch.dtype, device: torch.device) -> ModuleTask:
        with keyed(f"{seed}/model"):
            module = call(self.model, "model")
        check_built(module, self.model, dtype)
        data = partial(
            Data,
            seed=seed,
            batch=self.batch,
            collate=default_collate if self.collate is None else resolve(self.collate, "collate"),
            dtype=dtype,
            device=device,
            validation_batches=self.validation_batches,
        )
        # the data must not depend on the run's seed, or validation losses would not compare
        with keyed("dataset"):
            dataset = call(self.dataset, "dataset")
        fraction = self.validation_fraction if self.validation is None else 0.0
        training = data(dataset, self.dataset, take=self.examples, validation_fraction=fraction)
        judged = None
        if self.validation is not None:
            with keyed("dataset"):
                dataset = beginning(call(self.validation, "validation"), self.validation_batches * VALIDATION_BATCH)
            judged = data(dataset, self.validation, take=None, validation_fraction=1.0)
        return ModuleTask(self, brought(module, dtype, device), training, judged, seed)


class ModuleTask(Task):
    """The module with its data; a batch is what the dataset's collation makes.

    Passes run the module itself, with a worker's values in its own parameters and buffers (:class:`ModuleValues`).

    Args:
        judged: a dataset for validation only; None: part of ``data`` is held out.
    """

    skips = True

    def __init__(
        self, settings: ModuleSettings, module: nn.Module, data: Batches, judged: Batches | None, seed: int
    ) -> None:
        self._dtype = next(module.parameters()).dtype
        self.samples_per_step = settings.batch
        self.examples = None if settings.repeat else data.examples
        self.validation: Sequence[Any] = list(enumerate((judged or data).validation))
        self.audited = settings.joins
        self.joins = settings.joins
        self._data, self._judged, self._module, self._seed = data, judged, module, seed
        self._held = Held(module, settings.split)
        self._calling = Calling(module, settings.model, settings.loss, settings.target)
        self._device = next(module.parameters()).device
        if self._device.type != "meta":  # where the user's own objects would lose their numbers
            State(*self.remembering).bring_others(module, self._dtype, self._device)
        self._modes = trained_in(module)
        self._training = True
        self._values = ModuleValues(module, self._held)

        start = {name: x.clone() for name, x in self._held.values().items()}
        #: buffers that training changes, as it starts with them, and the others
        self._changing: dict[str, Tensor] = {}
        self._constants: dict[str, Tensor] = {}
        self._generators: dict[str, tuple[Any, int]] = {}
        trial = tried(self, self._values, start, settings)
        self._constants = {name: x for name, x in trial.buffers.items() if name not in trial.changing}
        self._generators = trial.generators

        def loss(slot: int) -> Tensor:
            draw = Draw(slot, 1)
            with self.around(draw):
                return self.run(start, trial.buffers, MicroBatch(self.batch(slot, 1), draw))

        with all_differentiated(module):
            uses = used_as(loss(0), self._held.own, module)
        specs = param_specs(self._held, uses, settings.roles, trial.unreached, trial.sometimes)
        self._initial = {spec.name: start[spec.name].reshape(spec.shape) for spec in specs}
        begun = {**trial.buffers, **self._initial}
        self._changing = {name: begun[name] for name in trial.changing}
        losses = [partial(loss, slot) for slot in range(PROBES)]
        # what the backward pass draws by itself
        with keyed(f"{seed}/units"), grouped_mm_in_any_dtype(self._device):
            measured = measured_units(module, losses, self._held.own, specs, unit_names(module, settings.units))
        self.units, self.stretches = measured.units, measured.stretches
        self.notes = (*data.notes, *(judged.notes if judged else ()), *measured.notes)
        self._values.put(start, trial.buffers)

    @cached_property
    def data_hash(self) -> str:  # type: ignore[override]  # read only here, and found when it is asked for
        """The hash of all data; it takes a look at every example, which workers in other processes never need."""
        if self._judged is None:
            return self._data.sha256()
        return hashlib.sha256(f"{self._data.sha256()} {self._judged.sha256()}".encode()).hexdigest()

    @property
    def counted(self) -> tuple[int, str]:
        return counted(self.batch(0, 1))

    @property
    def module(self) -> nn.Module:
        """The module itself. Its parameters are those of the start, until a pass puts others into it."""
        return self._module

    @property
    def remembering(self) -> tuple[object, ...]:
        """What may hold state besides parameters and buffers."""
        return self._module, self._calling.function

    def initial(self) -> dict[str, Tensor]:
        return {name: value.clone() for name, value in self._initial.items()}

    def buffers(self) -> dict[str, Tensor]:
        return {name: x.clone() for name, x in self._changing.items()}

    def constants(self) -> dict[str, Tensor]:
        # DDP cannot send sparse ones: whoever has them tells it to leave them alone
        return {name: x for name, x in self._constants.items() if x.layout == torch.strided}

    def batch(self, slot: int, step: int) -> Any:
        return self._data.batch(slot, step)

    @contextmanager
    def around(self, draw: Draw, *, watched: bool = False) -> Iterator[Drawing]:
        key = f"{self._seed}/module/{draw.step}/{draw.slot}"
        with keyed(key, watched=watched) as drawing, grouped_mm_in_any_dtype(self._device):
            yield drawing

    def loss(self, params: dict[str, Tensor], batch: Any) -> Tensor:
        """Return the training loss of a batch; random numbers are drawn as the caller has keyed them."""
        return self.run(params, self._changing, MicroBatch(batch, Draw(0, 0))).detach()

    def forward(
        self, params: dict[str, Tensor], buffers: dict[str, Tensor], micro: MicroBatch
    ) -> tuple[Tensor, dict[str, Tensor]]:
        """Return the loss, by whose graph the module's own parameters are differentiated, and the buffers after it."""
        loss = self.run(params, buffers, micro)
        return loss, self._left(params, buffers, f"in step {micro.draw.step}")

    def footprints(self, dtype: torch.dtype, checkpointing: Checkpointing) -> Sequence[Footprint] | None:
        def given(x: Any) -> Any:
            return x.to("meta", dtype if x.is_floating_point() else None) if isinstance(x, Tensor) else x

        batch = self.batch(0, 1)

        def run(module: nn.Module) -> Tensor:
            def called(*args: Any, **kwargs: Any) -> Any:
                return self._output(module(*args, **kwargs))

            return self._calling.loss(called, tree_map(given, batch))

        return module_footprints(self._module, self.stretches or (), batch, run, dtype, checkpointing)

    @property
    def differentiate(self) -> Differentiate:
        return self._differentiate

    def _differentiate(
        self, params: dict[str, Tensor], buffers: dict[str, Tensor], micro: MicroBatch, part: Callable[[Tensor], Tensor]
    ) -> Passed:
        loss = part(self.run(params, buffers, micro))
        # as users do it: hooks see it, and what runs again in the backward pass finds its parameters
        loss.backward()
        gradients = self._values.gradients(params)
        return Passed(loss.detach(), gradients, self._left(params, buffers, f"in step {micro.draw.step}"))

    def judge(self, params: dict[str, Tensor], buffers: dict[str, Tensor], batch: Any) -> Tensor:
        """Return the validation loss of a batch in eval mode; what it draws is the same in every validation."""
        number, data = batch
        self._mode(training=False)
        self._values.put(params, buffers)
        with keyed(f"validation/{number}"):
            loss = self._run(data, params).detach()
        self._check_constants("in a validation")
        return loss

    def run(self, params: dict[str, Tensor], buffers: Mapping[str, Tensor], micro: MicroBatch) -> Tensor:
        """Return the training loss; the module holds afterwards what the pass has made of its values."""
        self._mode(training=True)
        self._values.put(params, buffers)
        return self._run(micro.data, params)

    def _run(self, data: Any, params: dict[str, Tensor]) -> Tensor:
        dtype = next(iter(params.values())).dtype

        def given(x: Any) -> Any:
            if not isinstance(x, Tensor):
                return x
            # as FSDP2 casts forward inputs to what the parameters are cast to
            cast = dtype != self._dtype and x.is_floating_point()
            # the module may change it in place, or ask for its gradient
            return x.to(dtype) if cast else x.clone()

        with grouped_mm_in_any_dtype(self._device):
            return self._calling.loss(self._called, tree_map(given, data))

    def _called(self, *args: Any, **kwargs: Any) -> Any:
        return self._output(self._module(*args, **kwargs))

    def _output(self, output: Any) -> Any:
        wanted = self.output_dtype
        if wanted is None:
            return output
        return tree_map(lambda x: x.to(wanted) if isinstance(x, Tensor) and x.is_floating_point() else x, output)

    def _left(self, params: dict[str, Tensor], buffers: dict[str, Tensor], when: str) -> dict[str, Tensor]:
        """Return the buffers after a pass.

        Raises:
            RunError: when it has changed what a trial at the start found to stay.
        """
        for name in self._values.changed(params, buffers):
            raise RunError(f"{changed_parameter(name)}; it did so {when}, not yet in a trial at the start")
        self._check_constants(when)
        for where, (generator, state) in self._generators.items():
            if generator_state(generator) != state:
                raise RunError(f"{own_generator(where)}; it was first drawn from {when}")
        return self._values.after(params, buffers)

    def _check_constants(self, when: str) -> None:
        for name, x in self._constants.items():
            if self._values.rewritten(name, x):
                now = self._module.get_buffer(name)
                if not extends(now, x):
                    raise RunError(
                        f"the module changed its buffer {name!r} {when}, which it had not done in a trial at the "
                        f"start; expected workload.changing: [{name!r}], the patterns of buffers that training changes "
                        "now and then"
                    )
                self._constants[name] = now.detach().clone()

    def _mode(self, *, training: bool) -> None:
        if training == self._training:
            return
        for layer, mode in self._modes.items():
            layer.training = training and mode
        self._training = training
