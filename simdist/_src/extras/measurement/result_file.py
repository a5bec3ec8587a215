"""The file of ``simdist measure``, which holds both its results and the settings for ``--network``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import chain, count
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.files.yaml_io import dump_yaml, parse_yaml
from simdist._src.base.url_redaction import redact_data
from simdist._src.runs.storage.atomic import write_text_atomically


def choose_result_path(out: Path | None) -> Path:
    """Return ``out``, or else a free name. No result is ever replaced, because retimed runs refer to it."""
    if out is None:
        names = chain(["measured.yaml"], (f"measured-{number}.yaml" for number in count(2)))
        return next(path for path in map(Path, names) if not path.exists())
    if out.exists():
        raise InputError(f"--out: got {str(out)!r}, which exists; expected a new file")
    return out


def write_result(path: Path, result: Mapping[str, Any]) -> None:
    """Write the file, without the credentials of any URL."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_text_atomically(path, dump_yaml(redact_data(result)))
    except OSError as error:
        raise InputError(f"--out: cannot write {str(path)!r} ({error.strerror}); expected another path") from error


@contextmanager
def edit_result(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the file's contents, and write them back."""
    result = parse_yaml(path.read_text("utf-8"), str(path))
    yield result
    write_result(path, result)
