"""Reader for images in MNIST's IDX format, as provided by torchvision and Debian's ``dataset-fashion-mnist``."""

from __future__ import annotations

import gzip
import math
import zlib
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from simdist.errors import InputError

#: Image width and height in pixels.
IMAGE_SIZE = 28


def read_images(folder: Path) -> tuple[Tensor, Tensor]:
    """Return a folder's training images, float32 [count, 784] in 0..1, and their labels, int64 [count].

    Raises:
        InputError: If the files are missing or corrupt, or do not hold 28 x 28 images in ten classes.
    """
    images, labels = _read(folder / "train-images-idx3-ubyte", 3), _read(folder / "train-labels-idx1-ubyte", 1)
    if images.shape != (len(labels), IMAGE_SIZE, IMAGE_SIZE) or (labels > 9).any():
        raise InputError(
            f"got images of shape {tuple(images.shape)} and {len(labels)} labels in {folder}; expected {IMAGE_SIZE} x "
            f"{IMAGE_SIZE} pixels and a label from 0 to 9 for each image (use workload.name: module for other data)"
        )
    return images.flatten(1) / 255, labels.long()


def _read(file: Path, dimensions: int) -> Tensor:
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
