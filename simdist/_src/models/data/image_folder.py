"""Images in a folder with one subfolder per class."""

from __future__ import annotations

import unicodedata
from collections.abc import Collection
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.models.data.file_lists import list_files
from simdist._src.models.data.split_detection import split_of

_SUFFIXES = frozenset({".bmp", ".gif", ".jpeg", ".jpg", ".pgm", ".png", ".ppm", ".tif", ".tiff", ".webp"})


def _list_subfolders(folder: Path) -> list[Path]:
    return sorted(path for path in folder.glob("*") if path.is_dir() and not path.name.startswith((".", "__MACOSX")))


def find_image_splits(folder: Path) -> tuple[Path, Path | None]:
    """Return the folders of training and validation classes, such as ``train`` and ``val``, or (``folder``, None)."""
    # A class may be called "train" too, but then it has no classes inside.
    splits = {split_of(path.name): path for path in _list_subfolders(folder) if _list_subfolders(path)}
    return (splits["training"], splits.get("validation")) if "training" in splits else (folder, None)


def review_unused(folder: Path, used: Collection[Path]) -> tuple[str, ...]:
    """Return notes on the subfolders and images of ``folder`` that are in no class of the ``used`` folders."""
    notes = []
    for path in () if folder in used else _list_subfolders(folder):
        if path not in used:
            reason = (
                "the module workload takes it as workload.validation"
                if _list_subfolders(path)
                else "it has no subfolder per class"
            )
            notes.append(f"{str(path)!r} is used for neither training nor validation: {reason}")
    for path in used:
        if count := sum(file.suffix.lower() in _SUFFIXES for file in path.glob("[!.]*")):
            notes.append(f"{count} images directly in {str(path)!r} are left out, because they have no class folder")
        named = (x for x in _list_subfolders(path) if x.name.lower() in ("val", "valid", "validation", "test"))
        notes += [f"{str(x)!r} is read as a class, not as a split" for x in named]
    return tuple(notes)


def list_classes(folder: Path) -> dict[str, list[Path]]:
    """Return the image files by class, with both in sorted order. Unicode forms of a name are one class."""
    classes: dict[str, list[Path]] = {}
    for subfolder in _list_subfolders(folder):
        listing = list_files(subfolder)
        if files := [x.path for x in (listing.members if listing else ()) if x.path.suffix.lower() in _SUFFIXES]:
            classes.setdefault(unicodedata.normalize("NFC", subfolder.name), []).extend(files)
    return dict(sorted(classes.items()))


class ImageFolder:
    """A dataset of (float32 image [channels, height, width] in 0..1, class index), decoded on demand.

    Args:
        size: The side of the square to which images are scaled and cropped, or None if they all have one size.
        classes: The training set's classes, if this is a validation set.
        mode: Pillow's ``RGB``, or ``L`` for grayscale.

    Raises:
        InputError: If the folder has fewer than two classes, or one that ``classes`` lacks.
    """

    def __init__(self, folder: Path, size: int | None, classes: list[str] | None = None, mode: str = "RGB") -> None:
        found = list_classes(folder)
        self.classes, self._size, self._mode = classes or list(found), size, mode
        if not found or len(self.classes) < 2:
            raise InputError(
                f"got {str(folder)!r} with {len(found)} subfolders of images; expected a folder with one for each of "
                "two or more classes, as in cat/1.jpg and dog/1.jpg"
            )
        if unknown := found.keys() - set(self.classes):
            raise InputError(f"got the class {min(unknown)!r} in {str(folder)!r}; expected a class of the training set")
        self.files = [str(file) for files in found.values() for file in files]
        self.targets = [index for index, name in enumerate(self.classes) for _ in found.get(name, ())]
        self._shape = self._decode(self.files[0]).shape

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        image = self._decode(self.files[index])
        if image.shape != self._shape:
            raise InputError(
                f"got {self.files[index]!r} of shape {tuple(image.shape)} and {self.files[0]!r} of shape "
                f"{tuple(self._shape)}; expected workload.image_size: the side length to scale all images to"
            )
        return image, self.targets[index]

    def _decode(self, file: str) -> Tensor:
        from PIL import Image, ImageOps

        try:
            with Image.open(file) as stored:
                image = ImageOps.exif_transpose(stored)
                if image.mode.startswith("I"):  # converting 16-bit grayscale would clip it
                    image = Image.fromarray((np.asarray(image) >> 8).astype(np.uint8))
                image = (image.convert("RGBA") if image.mode == "P" else image).convert(self._mode)
        except (OSError, ValueError, Image.DecompressionBombError) as error:
            raise InputError(f"got {file!r}, which cannot be decoded ({error}); expected an intact image") from error
        if self._size is not None:
            image = ImageOps.fit(image, (self._size, self._size), Image.Resampling.BILINEAR)
        return torch.from_numpy(np.atleast_3d(np.array(image))).permute(2, 0, 1).contiguous() / 255
