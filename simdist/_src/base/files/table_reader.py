"""Whole rows of Parquet, Arrow, CSV and TSV files, read by Hugging Face ``datasets``."""

from __future__ import annotations

import csv
import glob
import tempfile
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError, format_install_command
from simdist._src.base.files.record_readers import read_arrow_file

#: The delimiter for each file extension.
DELIMITERS = {".csv": ",", ".tsv": "\t"}


def iter_table_rows(path: Path) -> Iterator[tuple[str, Any]]:
    """Yield the location of each row, and the row as a dict.

    Raises:
        InputError: if ``datasets`` is not installed or cannot read the file.
    """
    try:
        import datasets
    except ImportError as error:
        raise InputError(
            f"got the table {str(path)!r}, but the package {error.name or 'datasets'} is not installed; expected JSON "
            f"Lines, or the extra 'datasets': {format_install_command('datasets')}"
        ) from error
    datasets.disable_progress_bars()
    try:
        with tempfile.TemporaryDirectory() as cache:
            for number, row in enumerate(_open_table(datasets, path, cache), start=1):
                yield f"{path}, row {number}", row
    except Exception as error:  # the builders wrap the errors of several libraries
        reason = str(error.__cause__ or error).partition("\n")[0][:200]
        raise InputError(f"got {str(path)!r}, which cannot be read ({reason}); expected a complete table") from error


def _open_table(datasets: Any, path: Path, cache: str) -> Any:
    suffix, pattern = path.suffix.lower(), glob.escape(str(path))
    if (table := read_arrow_file(path)) is not None:  # datasets opens only Arrow's stream format
        return datasets.Dataset(table)
    if suffix == ".arrow":
        return datasets.Dataset.from_file(str(path))
    if suffix not in DELIMITERS:
        return datasets.Dataset.from_parquet(pattern, cache_dir=cache)
    # Keep cells such as 007 and NA as text.
    with path.open(encoding="utf-8-sig", newline="") as file:
        names = next(csv.reader(file, delimiter=DELIMITERS[suffix]))
    features = datasets.Features({name: datasets.Value("string") for name in names if name})
    options = {"sep": DELIMITERS[suffix], "na_filter": False, "usecols": list(features)}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)  # the builder leaves closing the file to the collector
        return datasets.Dataset.from_csv(pattern, features=features, cache_dir=cache, **options)
