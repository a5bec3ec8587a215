"""Workload for a user-defined ``nn.Module``, loss and dataset."""

from __future__ import annotations

from functools import partial
from typing import Annotated, ClassVar

import torch
from pydantic import Field, model_validator
from torch.utils.data import default_collate

from simdist.settings import PositiveFloat, PositiveInt
from simdist.workloads.callables import CallablePath, call_user_function, import_and_seed, resolve_callable
from simdist.workloads.data.dataset_batching import DatasetBatches
from simdist.workloads.data.dataset_items import limit_iterable
from simdist.workloads.data.padding import TokenCollator
from simdist.workloads.data.windows import VALIDATION_BATCH
from simdist.workloads.lora import LoRASetting
from simdist.workloads.module_adapter.checks import check_module, move_and_cast
from simdist.workloads.module_adapter.forward_call import drop_metadata
from simdist.workloads.module_adapter.fused_weights import SplitSetting
from simdist.workloads.module_adapter.layout import RoleSetting
from simdist.workloads.module_adapter.module_task import ModuleTask as ModuleTask
from simdist.workloads.partition import PartitionSetting
from simdist.workloads.workload import Workload, workloads

#: Default fraction of the dataset that is held out for validation.
DEFAULT_VALIDATION_FRACTION = 0.1


@workloads.register("module")
class ModuleWorkload(Workload):
    """Your own nn.Module, loss and dataset, given as functions in a scenario file.

    The functions must be defined at the top level of a file. They are stored as import paths
    (``/path/file.py:make_model``) so that a saved scenario can reproduce the run, and you can also pass such paths
    directly. See docs/models.md for the supported module features.

    Attributes:
        model: Function that returns the module, with each layer in the mode (``train()`` or ``eval()``) to use for
            training. It is called with the global RNGs seeded from the run's seed. A float32 module is cast to the
            run's dtype.
        loss: Function of (output, target) that returns the batch loss. If null, the module receives the whole batch and
            must return the loss: as a scalar, as the only scalar in a tuple, or as ``.loss``.
        dataset: Function that returns a map-style or iterable dataset of (input, ..., target) tuples or dicts.
        batch: Number of examples per worker and step.
        collate: Function that turns a list of examples into a batch. If null, ``torch.utils.data.default_collate``,
            after padding examples that have ``input_ids``. Batches may differ in shape.
        target: Key of the target in dict batches; the other entries are passed to the module as keyword arguments. If
            null, whichever of labels, label, targets, target and y is present.
        examples: Number of examples to read from an iterable dataset. If null, all of them.
        units: Patterns of the submodules that become FSDP units (``encoder.*``). If null, the children of the outermost
            ModuleList and Sequential containers.
        roles: Mapping from parameter name patterns to roles, which select each parameter's optimizer, overriding the
            inferred ones (``simdist check`` shows them). Matmul and convolution weights default to ``matrix``, the last
            such weight to ``head``, lookup tables and input convolutions to ``embedding``, and everything else to
            ``vector``. Use ``stacked`` for a stack of matrices (experts); other parameters with more than two
            dimensions are flattened.
        split: Mapping from parameter name patterns to the matrices that a weight fuses, which become separate
            parameters: their number (3 for q, k and v), a list of their sizes, or ``{sizes, dim, interleaved}``.
        unreached: Patterns of parameters that never receive a gradient and so keep their values. If null, they are
            detected in a few trial passes.
        changing: Patterns of buffers that training updates only occasionally, so that the trial passes before the run
            may not see them change.
        joins: Whether several emulated workers' batches may be concatenated into one pass, which speeds up the
            ``stacked`` engine. Requires a loss that is an equally weighted mean of independent per-example losses.
            Checked against separate losses in steps 1, 2, 4, 8, ...
        validation: Function that returns a validation dataset of the same form as ``dataset``. If null, part of
            ``dataset`` is held out, with the same augmentation as in training.
        validation_fraction: Fraction of the dataset held out for validation. The split is the same for every seed.
        validation_batches: Number of fixed validation batches of 8 examples, limited by the available data.
        partition: How replicas divide the training data: ``iid``, ``file``, ``document``, ``source`` or ``dirichlet``
            (docs/data.md). If null, all sample from all of it.
        repeat: Whether to suppress the warning shown when one step samples more examples than the training set
            contains.
        lora: Low-rank adapters to train in place of the weights: a rank, or ``{rank, alpha, target_modules, ...}``.
        metrics: Function of (outputs, targets) of all validation examples that returns a number or a dict of numbers,
            recorded as ``val_NAME``. A classifier records ``val_accuracy`` without it.
    """

    saves_model: ClassVar[bool] = True

    name: str = "module"
    model: CallablePath
    loss: CallablePath | None
    dataset: CallablePath
    batch: PositiveInt = 32
    collate: CallablePath | None = None
    target: str | None = None
    examples: PositiveInt | None = None
    units: tuple[str, ...] | None = None
    roles: dict[str, RoleSetting] = Field(default_factory=dict)
    split: dict[str, SplitSetting] = Field(default_factory=dict)
    unreached: tuple[str, ...] | None = None
    changing: tuple[str, ...] = ()
    joins: bool = False
    validation_fraction: Annotated[PositiveFloat, Field(lt=1)] = DEFAULT_VALIDATION_FRACTION
    validation_batches: PositiveInt = 16
    repeat: bool = False
    validation: CallablePath | None = None
    partition: PartitionSetting = None
    lora: LoRASetting = None
    metrics: CallablePath | None = None

    @model_validator(mode="after")
    def _one_way_to_validate(self) -> ModuleWorkload:
        if self.validation is not None and self.validation_fraction != DEFAULT_VALIDATION_FRACTION:
            raise ValueError(
                f"got both validation {self.validation!r} and validation_fraction {self.validation_fraction:g}; "
                "expected only one of them, because validation_fraction applies only without a validation dataset"
            )
        return self

    def build(self, seed: int, dtype: torch.dtype, device: torch.device) -> ModuleTask:
        with import_and_seed(self.model, "model", f"{seed}/model"):
            module = call_user_function(self.model, "model")
        check_module(module, self.model, dtype)
        data = partial(
            DatasetBatches,
            seed=seed,
            batch=self.batch,
            collate=default_collate if self.collate is None else resolve_callable(self.collate, "collate"),
            dtype=dtype,
            device=device,
            validation_batches=self.validation_batches,
            token_collate=TokenCollator(module),
        )
        # The data must not depend on the run's seed, or validation losses would not be comparable across seeds.
        with import_and_seed(self.dataset, "dataset", "dataset"):
            dataset = call_user_function(self.dataset, "dataset")
        fraction = self.validation_fraction if self.validation is None else 0.0
        training = data(dataset, self.dataset, take=self.examples, validation_fraction=fraction)
        validation_data = None
        if self.validation is not None:
            with import_and_seed(self.validation, "validation", "dataset"):
                dataset = limit_iterable(
                    call_user_function(self.validation, "validation"), self.validation_batches * VALIDATION_BATCH
                )
            validation_data = data(dataset, self.validation, take=None, validation_fraction=1.0)
        select = drop_metadata(module, self.partition, self.target)
        module = move_and_cast(module if self.lora is None else self.lora.wrap(module, seed), dtype, device)
        return ModuleTask(self, module, training, validation_data, seed, to_arguments=select)
