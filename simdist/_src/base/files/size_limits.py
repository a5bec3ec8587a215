"""Size limits for input files, checked before parsing so that the wrong file fails at once (docs/limits.md)."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from simdist._src.base.errors import InputError
from simdist._src.base.settings.units import format_size


class SizeLimit(NamedTuple):
    """The largest accepted file in bytes, and the advice given for a larger one."""

    max_bytes: int
    remedy: str

    def check(self, path: Path, what: str) -> None:
        """Raise InputError if a file exceeds the limit; ``what`` is the setting named in the message."""
        size = path.stat().st_size
        if size > self.max_bytes and not _is_stored_config(path):
            raise InputError(
                f"got {what} {str(path)!r} of {format_size(size)}; expected at most {format_size(self.max_bytes)}: "
                f"{self.remedy}"
            )


YAML_LIMIT = SizeLimit(8 * 10**6, "write a large scenario in Python, and a large network in JSON or GraphML")
GRAPH_LIMIT = SizeLimit(256 * 10**6, "remove unused attributes, or use a built-in topology")
TABLE_LIMIT = SizeLimit(128 * 10**6, "shorten or resample the trace")
LOSS_LIMIT = TABLE_LIMIT._replace(remedy="export fewer runs, metrics or steps")
MAX_TABLE_ROWS = 2_000_000

#: Configuration files that simdist writes, with patterns of the outputs that it writes beside them.
_OUTPUTS = {
    "scenario.yaml": ("environment.json", "plan.json"),
    "sweep.yaml": ("plan.json", "*/scenario.yaml"),
    "study.yaml": ("runs/sweep.yaml", "tuning/*/*/scenario.yaml", "rungs/*/study.yaml"),
}


def _is_stored_config(path: Path) -> bool:
    """Return whether a file is a config that simdist saved in a result folder.

    Such files are exempt from size limits, because a scenario built in Python can be any size and must load again.
    """
    return any(any(path.parent.glob(pattern)) for pattern in _OUTPUTS.get(path.name, ()))
