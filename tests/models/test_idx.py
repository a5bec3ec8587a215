"""IDX image files (MNIST's format) are read back exactly, and malformed files are rejected."""

from __future__ import annotations

import gzip
import struct
from pathlib import Path

import pytest
import torch

from simdist._src.models.digits import read_images
from simdist.errors import InputError
from simdist.workloads import Digits

IMAGES = struct.pack(">4I", 0x803, 50, 28, 28) + b"".join(bytes([5 * n]) * 784 for n in range(50))
LABELS = struct.pack(">2I", 0x801, 50) + bytes(n % 10 for n in range(50))


def write(folder: Path, images: bytes = IMAGES, labels: bytes = LABELS) -> Path:
    (folder / "train-images-idx3-ubyte.gz").write_bytes(gzip.compress(images))
    (folder / "train-labels-idx1-ubyte").write_bytes(labels)
    return folder


def test_images_keep_their_labels_and_are_trained_on(tmp_path: Path) -> None:
    task = Digits(images=str(write(tmp_path)), batch=8).build(0, torch.float32, torch.device("cpu"))
    images, labels = batch = task.batch(0, 1)
    assert ((51 * images[:, -1]).round() % 10).tolist() == labels.tolist()
    assert task.loss(task.initial(), batch) == pytest.approx(2.3, abs=0.3)


@pytest.mark.parametrize(
    ("images", "labels"),
    [(IMAGES[:-1], LABELS), (LABELS, IMAGES), (b"", LABELS), (IMAGES, LABELS[:-1] + bytes([10]))],
    ids=["cut off", "swapped", "empty", "eleven classes"],
)
def test_other_files_are_refused(tmp_path: Path, images: bytes, labels: bytes) -> None:
    with pytest.raises(InputError, match="apt-get install"):
        read_images(tmp_path)
    with pytest.raises(InputError, match=r"idx.*IDX file|labels.*0 to 9"):
        read_images(write(tmp_path, images, labels))
