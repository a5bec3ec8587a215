"""An MLP classifier for scikit-learn's 1,797 handwritten digits (8 x 8 pixels) or for MNIST-format images."""

from __future__ import annotations

import gzip
import math
import zlib
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from simdist._src.base.errors import InputError, format_install_command
from simdist._src.base.settings import AbsolutePath, NonNegativeInt, PositiveInt
from simdist._src.models.data.image_folder import ImageFolder, find_image_splits, list_classes, review_unused
from simdist._src.models.data.index_sampler import Sampling
from simdist._src.models.data.shards import DataShards
from simdist._src.models.data.split import TensorBatches
from simdist._src.models.flops import count_flops
from simdist._src.models.partition import Partition, PartitionSetting
from simdist._src.models.stages import Layer, run_layers
from simdist._src.models.workload import ParamSpec, Scores, Size, Task, Unit, Workload, workloads
from simdist._src.worker.program.forward_segment import ForwardSegment
from simdist._src.worker.program.random import normal

PIXELS, CLASSES = 64, 10
#: Fraction of the images held out for validation. The split is the same for every seed.
VALIDATION_FRACTION = 0.2
#: Width and height of MNIST-format images in pixels.
IMAGE_SIZE = 28


@workloads.register("digits")
class Digits(Workload):
    """ReLU MLP on scikit-learn's handwritten digits (extra `digits`), MNIST or Fashion-MNIST.

    Optimizers treat the input layer as an ``embedding`` and the output layer as the ``head``. Each of the ``depth``
    square layers between them is a hidden ``matrix`` and forms its own FSDP unit.

    Attributes:
        images: Folder with MNIST-format files, such as ``/usr/share/datasets/fashion-mnist``, or with one subfolder of
            images per class, which become 28 x 28 gray pixels. If null, scikit-learn's digits are used.
        hidden: Width of the hidden layers.
        depth: Number of square layers between the input and output layers.
        batch: Number of images per worker and step.
        validation_batches: Number of fixed validation batches of 8 images, limited by the size of the held-out 20% (44
            batches for the digits).
        sampling: ``shuffled`` reads all the examples once before it repeats any. ``replacement`` draws each one
            independently.
        partition: How replicas divide the training data: ``iid``, ``label`` or ``dirichlet``
            (docs/data.md). If null, all sample from all of it.
        repeat: Whether to suppress the warning shown when one step samples more examples than the training set
            contains.
    """

    loss_unit: ClassVar[str] = "nats per image"

    name: str = "digits"
    images: AbsolutePath | None = None
    hidden: PositiveInt = 64
    depth: NonNegativeInt = 2
    batch: PositiveInt = 32
    validation_batches: PositiveInt = 44
    sampling: Sampling = "shuffled"
    repeat: bool = False
    partition: PartitionSetting = None

    @property
    def pixels(self) -> int:
        """Number of pixels per image."""
        return PIXELS if self.images is None else IMAGE_SIZE**2

    def size(self) -> Size:
        h, depth = self.hidden, self.depth
        parameters = h * (self.pixels + 1) + depth * h * (h + 1) + CLASSES * (h + 1)
        return Size(2 * depth + 4, parameters, self.batch * ((depth + 1) * h + self.pixels))

    def build(self, seed: int, dtype: torch.dtype, device: torch.device) -> DigitsTask:
        images, labels, classes = (*_load(), CLASSES) if self.images is None else _read_folder(Path(self.images))
        examples = TensorBatches(
            (images, labels), VALIDATION_FRACTION, self.validation_batches, self.batch, seed, dtype, device
        )
        task = DigitsTask(self, examples, seed, dtype, device, classes)
        if self.images is not None:
            folder = Path(self.images)
            task.notes = review_unused(folder, find_image_splits(folder)[:1])
        return task


class DigitsTask(Task):
    """The ``digits`` model with its data loaded. A batch is ``(images [batch, pixels] in 0..1, labels [batch])``."""

    joins = vectorises = True  # the loss is a mean over images
    metrics = ("loss", "accuracy")

    def __init__(
        self,
        settings: Digits,
        examples: TensorBatches,
        seed: int,
        dtype: torch.dtype,
        device: torch.device,
        classes: int = CLASSES,
    ) -> None:
        self.settings = settings
        self.units, self.stretches = _units(settings, classes)
        self.data_hash = examples.sha256
        self.unit = "images"
        self.samples_per_step = settings.batch
        self.validation: Sequence[tuple[Tensor, ...]] = examples.validation
        self.examples = None if settings.repeat else examples.examples
        self.sampler = examples.sampler
        self._examples = examples
        self._seed, self._dtype, self._device = seed, dtype, device

    def initial(self) -> dict[str, Tensor]:
        """Return normal weights with std sqrt(2 / fan_in), scaled by 0.1 in the head, and zero biases."""
        params = {}
        for spec in (spec for unit in self.units for spec in unit.params):
            if spec.role == "vector":
                values = torch.zeros(spec.shape, dtype=torch.float64)
            else:
                std = math.sqrt(2 / spec.shape[1]) * (0.1 if spec.role == "head" else 1.0)
                values = std * normal(spec.shape, self._seed, f"initial/{spec.name}")
            params[spec.name] = values.to(torch.float32).to(device=self._device, dtype=self._dtype)
        return params

    def batch(self, slot: int, step: int) -> tuple[Tensor, ...]:
        return self._examples.batch(slot, step)

    def split_data(self, partition: Partition, count: int) -> DataShards:
        return self._examples.split_data(partition, count)

    def loss(self, params: dict[str, Tensor], batch: tuple[Tensor, ...]) -> Tensor:
        """Return the mean cross entropy, in nats."""
        return run_layers(self.list_layers(), params, batch)

    def score(self, params: dict[str, Tensor], buffers: dict[str, Tensor], batches: Sequence[Any]) -> Scores:
        correct, layers = 0, self.list_layers()[:-1]
        for batch in batches:
            logits = F.linear(run_layers(layers, params, batch), params["head.weight"], params["head.bias"])
            correct += int((logits.argmax(1) == batch[1]).sum())
        return super().score(params, buffers, batches) | {"accuracy": (correct, sum(len(y) for _, y in batches))}

    def list_layers(self) -> list[Layer]:
        def hidden(name: str, params: dict[str, Tensor], x: Tensor | None, batch: tuple[Tensor, ...]) -> Tensor:
            weight = params[f"{name}.weight"]
            return F.relu(F.linear(batch[0].to(weight.dtype) if x is None else x, weight, params[f"{name}.bias"]))

        def head(params: dict[str, Tensor], x: Tensor, batch: tuple[Tensor, ...]) -> Tensor:
            logits = F.linear(x, params["head.weight"], params["head.bias"])
            return F.cross_entropy(logits.to(self.output_dtype or x.dtype), batch[1])

        names = "input", *(f"blocks.{i}" for i in range(self.settings.depth))
        shape = self.settings.batch, self.settings.hidden
        layers = [Layer((f"{name}.weight", f"{name}.bias"), partial(hidden, name), shape) for name in names]
        return [*layers, Layer(("head.weight", "head.bias"), head)]


def _load() -> tuple[Tensor, Tensor]:
    try:
        from sklearn.datasets import load_digits
    except ModuleNotFoundError as error:
        raise InputError(
            "got workload 'digits', but scikit-learn is not installed; "
            f"expected the extra 'digits': {format_install_command('digits')}"
        ) from error
    data = load_digits()
    return torch.from_numpy(data.data / 16.0), torch.from_numpy(data.target).long()


def read_images(folder: Path) -> tuple[Tensor, Tensor]:
    """Return a folder's training images, float32 [count, 784] in 0..1, and their labels, int64 [count].

    Raises:
        InputError: If the files are missing or corrupt, or do not hold 28 x 28 images in ten classes.
    """
    images = _read_idx(folder / "train-images-idx3-ubyte", 3)
    labels = _read_idx(folder / "train-labels-idx1-ubyte", 1)
    if images.shape != (len(labels), IMAGE_SIZE, IMAGE_SIZE) or (labels > 9).any():
        raise InputError(
            f"got images of shape {tuple(images.shape)} and {len(labels)} labels in {folder}; expected {IMAGE_SIZE} x "
            f"{IMAGE_SIZE} pixels and a label from 0 to 9 for each image (use workload.name: module for other data)"
        )
    return images.flatten(1) / 255, labels.long()


def _read_idx(file: Path, dimensions: int) -> Tensor:
    """Read a file in MNIST's IDX format, as provided by torchvision and Debian's ``dataset-fashion-mnist``."""
    try:
        data = file.read_bytes() if file.exists() else gzip.decompress(file.with_suffix(".gz").read_bytes())
    except (OSError, EOFError, zlib.error) as error:
        raise InputError(
            f"got {str(file)!r}, which cannot be read with or without .gz ({error}); expected a folder in MNIST's "
            "layout, such as /usr/share/datasets/fashion-mnist after `apt-get install dataset-fashion-mnist`"
        ) from error
    head = 4 + 4 * dimensions
    shape = [int.from_bytes(data[at : at + 4], "big") for at in range(4, head, 4)]
    if data[:4] != bytes([0, 0, 8, dimensions]) or len(data) != head + math.prod(shape):
        raise InputError(f"got {str(file)!r}, which is truncated or in another format; expected an IDX file of bytes")
    return torch.from_numpy(np.frombuffer(data, np.uint8, offset=head).reshape(shape).copy())


def _read_folder(folder: Path) -> tuple[Tensor, Tensor, int]:
    """Return the images [count, pixels], their labels and the number of classes."""
    training, _ = find_image_splits(folder)
    if any(folder.glob("*-ubyte*")) or not list_classes(training):
        return *read_images(folder), CLASSES
    data = ImageFolder(training, IMAGE_SIZE, mode="L")
    return torch.stack([data[i][0].flatten() for i in range(len(data))]), torch.tensor(data.targets), len(data.classes)


def _units(settings: Digits, classes: int) -> tuple[tuple[Unit, ...], tuple[ForwardSegment, ...]]:
    h, b = settings.hidden, settings.batch

    def flops(rows: int, columns: int, *, to_input: bool) -> tuple[float, float]:
        x = torch.zeros(b, columns, requires_grad=to_input)
        return count_flops(lambda params, x: F.linear(x, params["weight"]), {"weight": (rows, columns)}, x)

    first, last = flops(h, settings.pixels, to_input=False), flops(classes, h, to_input=True)
    root = Unit(
        "root",
        (
            ParamSpec("input.weight", (h, settings.pixels), "embedding"),
            ParamSpec("input.bias", (h,), "vector"),
            ParamSpec("head.weight", (classes, h), "head"),
            ParamSpec("head.bias", (classes,), "vector"),
        ),
        first[0] + last[0],
        first[1] + last[1],
        root=True,
    )
    block = flops(h, h, to_input=True)
    names = [f"blocks.{i}" for i in range(settings.depth)]
    blocks = (
        Unit(name, (ParamSpec(f"{name}.weight", (h, h), "matrix"), ParamSpec(f"{name}.bias", (h,), "vector")), *block)
        for name in names
    )
    between = [ForwardSegment(name, *block) for name in names]
    around = ForwardSegment("root", *first, ends=False), ForwardSegment("root", *last, begins=False)
    return (root, *blocks), (around[0], *between, around[1])
