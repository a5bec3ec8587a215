"""A reader for the scalars in TensorBoard event files."""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path

from simdist._src.base.errors import InputError, format_install_command
from simdist._src.base.files.format_detection import SIGNATURE_BYTES
from simdist._src.base.machine.limits import check_memory
from simdist._src.base.settings.units import format_size
from simdist._src.extras.loss_logs.columns import choose_run
from simdist._src.extras.loss_logs.metric_names import infer_role, split_words
from simdist._src.extras.loss_logs.table import LossTable, format_names, tabulate_records

#: A record is its length, the length's checksum, the event and the event's checksum.
_HEADER = struct.Struct("<QI")
_FOOTER_BYTES = 4


def is_event_source(path: Path) -> bool:
    """Return whether a path is a folder or an event file, whose first record holds the format's version."""
    if not path.is_file():
        return path.is_dir()
    with path.open("rb") as file:
        head = file.read(SIGNATURE_BYTES)
    return b"\0" in head and (b"brain.Event:" in head or "tfevents" in path.name)


def find_event_files(path: Path, run: str | None) -> tuple[list[Path], str | None]:
    """Return one run's event files, oldest first, and its name if it is a subfolder of ``path``."""
    if not path.is_dir():
        return [path], None
    runs: dict[str, list[Path]] = {}
    # File names start with the time of creation.
    for file in sorted(path.rglob("*tfevents*"), key=lambda x: (list(map(int, re.findall(r"\d+", x.name))), x)):
        if file.is_file() and not file.name.startswith("."):
            folder = file.parent.parent if file.parent != path and _get_split(file) else file.parent
            runs.setdefault(folder.relative_to(path).as_posix(), []).append(file)
    if not runs:
        tables = sorted(x.name for x in path.iterdir() if x.suffix in (".csv", ".json", ".jsonl", ".log", ".parquet"))
        raise InputError(
            f"got --losses {str(path)!r}, a folder without TensorBoard event files; expected such a folder, or a file"
            + (f" such as {format_names(tables)}" if tables else "")
        )
    run = choose_run(str(path), sorted(runs), run)
    return runs[run], None if run == "." else run


def read_event_files(files: Sequence[Path], source: str) -> LossTable:
    """Return a table with a ``step`` column and one column per scalar tag."""
    size = sum(file.stat().st_size for file in files)
    check_memory(2 * size, f"--losses {source!r} of {format_size(size)}", "TensorBoard's CSV download of the loss")
    rows: list[dict[str, float]] = []
    origins, notes = [], list[str]()
    for file in files:
        row: dict[str, float] = {}
        names: dict[str, str] = {}
        split = _get_split(file)
        for step, tag, value in _read_scalars(file, notes):
            if tag not in names:
                prefixed = split and infer_role(tag) != "validation" and "train" not in split_words(tag)
                names[tag] = f"{split}/{tag}" if prefixed else "metrics/step" if tag == "step" else tag
            if row.get("step") != step or names[tag] in row:
                row = {"step": step}
                rows.append(row)
                origins.append(file)
            row[names[tag]] = value
    return replace(tabulate_records(rows, source, lambda row: str(origins[row])), notes=notes)


def _get_split(file: Path) -> str | None:
    """Return the name of a file's folder if it is a data split, such as ``validation`` or ``loss_train``."""
    words = [word for word in split_words(file.parent.name) if word != "loss"]
    return words[0] if len(words) == 1 and words[0] != "test" and infer_role(words[0]) else None


def _read_scalars(path: Path, notes: list[str]) -> Iterator[tuple[int, str, float]]:
    """Yield the step, tag and value of each scalar.

    TensorBoard's own loader is not used, because it stops silently at a damaged record, imports TensorFlow if that is
    installed, and otherwise computes a checksum of every byte in Python. Only the lengths' checksums are verified here.
    """
    try:
        from tensorboard.compat.proto.event_pb2 import Event
        from tensorboard.compat.tensorflow_stub.pywrap_tensorflow import masked_crc32c
        from tensorboard.util.tensor_util import make_ndarray
    except ImportError as error:
        raise InputError(
            f"got --losses {str(path)!r}, a TensorBoard event file; expected the tensorboard package to read it: "
            f"{format_install_command('tensorboard')}"
        ) from error
    compute_checksum = cache(masked_crc32c)
    data, offset = path.read_bytes(), 0
    while (start := offset + _HEADER.size) <= len(data):
        length, checksum = _HEADER.unpack_from(data, offset)
        if checksum != compute_checksum(data[offset : offset + 8]):
            raise _damaged_error(path, offset)
        if start + length + _FOOTER_BYTES > len(data):
            break
        try:
            event = Event.FromString(data[start : start + length])
        except Exception as error:  # The error's class belongs to protobuf, which is not a direct dependency.
            raise _damaged_error(path, offset) from error
        for value in event.summary.value:
            if value.HasField("simple_value"):
                yield event.step, value.tag, value.simple_value
            elif value.HasField("tensor") and value.metadata.plugin_data.plugin_name in ("", "scalars"):
                array = make_ndarray(value.tensor)
                if array.size == 1 and array.dtype.kind in "fiu":
                    yield event.step, value.tag, array.item()
        offset = start + length + _FOOTER_BYTES
    if offset < len(data):
        notes.append(f"ignored the last record of {path.name}, which is cut off")


def _damaged_error(path: Path, offset: int) -> InputError:
    return InputError(f"got --losses {str(path)!r}, damaged at byte {offset:,}; expected a TensorBoard event file")
