"""Workload for a user-defined ``nn.Module``, loss and dataset."""

from __future__ import annotations

import os
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Annotated, Any, ClassVar

import torch
from pydantic import BeforeValidator, Field, model_validator
from torch.utils.data import default_collate

from simdist._src.base.settings import Coerced, PositiveFloat, PositiveInt, resolve_absolute_path
from simdist._src.models.callables import CallablePath, import_and_seed, import_path_of, resolve_callable
from simdist._src.models.data.dataset_batching import DatasetBatches
from simdist._src.models.data.dataset_items import limit_iterable
from simdist._src.models.data.image_folder import ImageFolder, find_image_splits, review_unused
from simdist._src.models.data.index_sampler import Sampling
from simdist._src.models.data.padding import TokenCollator
from simdist._src.models.data.windows import VALIDATION_BATCH
from simdist._src.models.lora import LoRASetting
from simdist._src.models.module_adapter.checks import check_module
from simdist._src.models.module_adapter.forward_call import drop_metadata
from simdist._src.models.module_adapter.fused_weights import SplitSetting
from simdist._src.models.module_adapter.module_task import ModuleTask as ModuleTask
from simdist._src.models.module_adapter.offloading import prepare_module
from simdist._src.models.partition import PartitionSetting
from simdist._src.models.user_objects.module_isolation import Loan, open_loan
from simdist._src.models.user_objects.repeated_calls import warn_if_draws_changed
from simdist._src.models.workload import Workload, workloads
from simdist._src.worker.program.weight_layout import RoleSetting

#: Default fraction of the dataset that is held out for validation.
DEFAULT_VALIDATION_FRACTION = 0.1
_FOLDER_PREFIX = "file:"


def _is_folder(source: str | None) -> bool:
    return source is not None and source.startswith(_FOLDER_PREFIX)


def _normalize_source(value: Any) -> str:
    """Return an image folder as ``file:`` with its absolute path, and a function as its import path."""
    if isinstance(value, Path) or (isinstance(value, str) and (_is_folder(value) or ":" not in value)):
        path = resolve_absolute_path(str(value).removeprefix(_FOLDER_PREFIX))
        if _is_folder(str(value)) or (value and os.path.isdir(path)):
            return f"{_FOLDER_PREFIX}{path}"
    return import_path_of(value)


DatasetSource = Annotated[Coerced[str], BeforeValidator(_normalize_source)]


@workloads.register("module")
class ModuleWorkload(Workload):
    """Your own nn.Module, loss and dataset, given as functions in a scenario file.

    The functions must be defined at the top level of a file. They are stored as import paths
    (``/path/file.py:make_model``) so that a saved scenario can reproduce the run, and you can also pass such paths
    directly. See docs/models.md for the supported module features.

    Attributes:
        model: Function that returns the module, with each layer in the mode (``train()`` or ``eval()``) to use for
            training. It is called with the global RNGs seeded from the run's seed. A float32 module is cast to the
            run's dtype. The function may return a module that was built once, which runs leave unchanged.
        loss: Function of (output, target) that returns the batch loss. If null, the module receives the whole batch and
            must return the loss: as a scalar, as the only scalar in a tuple, or as ``.loss``.
        dataset: Function that returns a map-style or iterable dataset of (input, ..., target) tuples or dicts, or
            ``file:FOLDER`` with one subfolder of images per class.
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
            dimensions are flattened. ``transposed`` and ``stacked_transposed`` are inputs x outputs, for weights whose
            layout the forward pass does not show.
        split: Mapping from parameter name patterns to the matrices that a weight fuses, which become separate
            parameters: their number (3 for q, k and v), a list of their sizes, or ``{sizes, dim, interleaved}``.
        trace_layouts: Whether a forward pass shows each weight's inputs, outputs and fused parts. If false, every
            matrix counts as outputs x inputs, which is wrong for GPT-2.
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
        sampling: ``shuffled`` reads all the examples once before it repeats any. ``replacement`` draws each one
            independently.
        partition: How replicas divide the training data: ``iid``, ``file``, ``document``, ``source`` or ``dirichlet``
            (docs/data.md). If null, all sample from all of it.
        repeat: Whether to suppress the warning shown when one step samples more examples than the training set
            contains.
        image_size: Side in pixels to which the images of a folder are scaled and cropped. If null, their own size.
        lora: Low-rank adapters to train in place of the weights: a rank, or ``{rank, alpha, target_modules, ...}``.
        metrics: Function of (outputs, targets) of all validation examples that returns a number or a dict of numbers,
            recorded as ``val_NAME``. A classifier records ``val_accuracy`` without it.
    """

    saves_model: ClassVar[bool] = True

    name: str = "module"
    model: CallablePath
    loss: CallablePath | None
    dataset: DatasetSource
    batch: PositiveInt = 32
    collate: CallablePath | None = None
    target: str | None = None
    examples: PositiveInt | None = None
    units: tuple[str, ...] | None = None
    roles: dict[str, RoleSetting] = Field(default_factory=dict)
    split: dict[str, SplitSetting] = Field(default_factory=dict)
    trace_layouts: bool = True
    unreached: tuple[str, ...] | None = None
    changing: tuple[str, ...] = ()
    joins: bool = False
    validation_fraction: Annotated[PositiveFloat, Field(lt=1)] = DEFAULT_VALIDATION_FRACTION
    validation_batches: PositiveInt = 128
    sampling: Sampling = "shuffled"
    repeat: bool = False
    validation: DatasetSource | None = None
    partition: PartitionSetting = None
    image_size: PositiveInt | None = None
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

    @model_validator(mode="after")
    def _check_image_size(self) -> ModuleWorkload:
        if self.image_size is not None and not (_is_folder(self.dataset) or _is_folder(self.validation)):
            raise ValueError(f"got image_size {self.image_size}; expected null, or dataset: file:FOLDER")
        return self

    def _locate_splits(self) -> tuple[str, str | None]:
        """Return the sources of the training and validation data, which may be subfolders of an image folder."""
        if not _is_folder(self.dataset):
            return self.dataset, self.validation
        training, held_out = find_image_splits(Path(self.dataset.removeprefix(_FOLDER_PREFIX)))
        if self.validation is None and held_out is not None and self.validation_fraction == DEFAULT_VALIDATION_FRACTION:
            return f"{_FOLDER_PREFIX}{training}", f"{_FOLDER_PREFIX}{held_out}"
        return f"{_FOLDER_PREFIX}{training}", self.validation

    def _load_dataset(self, loan: Loan, source: str, key: str, classes: list[str] | None = None) -> Any:
        if _is_folder(source):
            return ImageFolder(Path(source.removeprefix(_FOLDER_PREFIX)), self.image_size, classes)
        # The data must not depend on the run's seed, or validation losses would not be comparable across seeds.
        with import_and_seed(source, key, "dataset"):
            dataset = loan.call(source, key)
            return dataset if key == "dataset" else limit_iterable(dataset, self.validation_batches * VALIDATION_BATCH)

    def build(self, seed: int, dtype: torch.dtype, device: torch.device) -> ModuleTask:
        with open_loan() as loan:
            return self._build_task(loan, seed, dtype, device)

    def list_user_functions(self) -> dict[str, str]:
        return {"model": self.model} if self.loss is None else {"model": self.model, "loss": self.loss}

    def hash_inputs(self, seed: int, dtype: torch.dtype) -> dict[str, str]:
        with open_loan() as loan:
            # Only batches depend on the model's padding.
            parts = self._load_data(loan, seed, dtype, torch.device("cpu"), TokenCollator(torch.nn.Identity()))
            return {"data": " ".join(part.sha256() for part in parts if part is not None)}

    def _build_task(self, loan: Loan, seed: int, dtype: torch.dtype, device: torch.device) -> ModuleTask:
        with import_and_seed(self.model, "model", f"{seed}/model"):
            module = loan.build_module(self.model)
            check_module(module, self.model, dtype)
            warn_if_draws_changed(self.model, module)
        training, validation_data = self._load_data(loan, seed, dtype, device, TokenCollator(module))
        called = {"loss": self.loss, "metrics": self.metrics}
        loan.borrow(module, *(resolve_callable(path, what) for what, path in called.items() if path is not None))
        select = drop_metadata(module, self.partition, self.target)
        module, offloaded = prepare_module(module if self.lora is None else self.lora.wrap(module, seed), dtype, device)
        return ModuleTask(
            self, module, training, validation_data, seed, to_arguments=select, loan=loan, offloaded=offloaded
        )

    def _load_data(
        self, loan: Loan, seed: int, dtype: torch.dtype, device: torch.device, token_collate: TokenCollator
    ) -> tuple[DatasetBatches, DatasetBatches | None]:
        """Return the training data, and the validation data if that is separate."""
        data = partial(
            DatasetBatches,
            seed=seed,
            batch=self.batch,
            collate=default_collate if self.collate is None else resolve_callable(self.collate, "collate"),
            dtype=dtype,
            device=device,
            validation_batches=self.validation_batches,
            token_collate=token_collate,
        )
        source, held_out = self._locate_splits()
        dataset = self._load_dataset(loan, source, "dataset")
        fraction = self.validation_fraction if held_out is None else 0.0
        training = data(dataset, source, take=self.examples, validation_fraction=fraction)
        if _is_folder(self.dataset):
            folders = [
                Path(x.removeprefix(_FOLDER_PREFIX)) for x in (self.dataset, source, held_out) if x and _is_folder(x)
            ]
            training.notes += review_unused(folders[0], folders[1:])
        validation_data = None
        if held_out is not None:
            dataset = self._load_dataset(loan, held_out, "validation", getattr(dataset, "classes", None))
            validation_data = data(dataset, held_out, take=None, validation_fraction=1.0)
            # Reading on to see whether more follow could fail, or advance a source that the training data shares.
            if isinstance(dataset, islice) and validation_data.examples == self.validation_batches * VALIDATION_BATCH:
                note = f"validation stops after the first {validation_data.examples} examples"
                validation_data.notes += (f"{note}; if the iterable has more, raise workload.validation_batches",)
        return training, validation_data
