"""The result of a calibration, and its YAML file."""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Literal

from simdist._src.base.errors import InputError
from simdist._src.base.files.yaml_io import dump_yaml
from simdist._src.clock.network.topology import Topology
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.timing_config import Conditions
from simdist._src.runs.storage.atomic import write_text_atomically

#: The first line of a written file. Only files that start with it are replaced.
MARKER = "# Written by simdist calibrate, which may overwrite this file unless you remove this line."


@dataclass(frozen=True)
class Comparison:
    """A measurement beside the simulator's prediction with the fitted settings.

    Attributes:
        name: what was measured, such as ``all_reduce on 2 x 8 GPUs``.
        unit: the unit of ``measured`` and ``predicted``.
        size_bytes: the payload of a collective; None for iperf3 and ping.
    """

    name: str
    unit: Literal["s", "bit/s"]
    measured: float
    predicted: float
    size_bytes: int | None = None

    @property
    def error(self) -> float:
        """The signed relative error of the prediction."""
        return self.predicted / self.measured - 1


@dataclass(frozen=True)
class Calibration:
    """Network settings fitted to measurements.

    Attributes:
        settings: dotted keys and their values, for the ``settings`` of ``run``, ``sweep``, ``plan`` and ``retime``.
        comparisons: each measurement with its prediction.
        notes: assumptions, and measurements that were not used.
    """

    settings: dict[str, Any]
    comparisons: tuple[Comparison, ...]
    notes: tuple[str, ...] = ()

    @property
    def median_error(self) -> float:
        """The median absolute relative error on the measurements, which were also used for the fit."""
        return statistics.median(abs(comparison.error) for comparison in self.comparisons)

    def to_dict(self) -> dict[str, Any]:
        """Return the result as plain data."""
        return {
            "settings": dict(self.settings),
            "median_error": self.median_error,
            "comparisons": [{**asdict(comparison), "error": comparison.error} for comparison in self.comparisons],
            "notes": list(self.notes),
        }

    def to_yaml(self) -> str:
        """Return the text of a file for ``--network``, with the notes as comments."""
        section = {key.removeprefix("network."): value for key, value in self.settings.items()}
        comments = [f"# {''.join(char if char.isprintable() else ' ' for char in note)}" for note in self.notes]
        return "\n".join([MARKER, *comments, dump_yaml({"network": section})])

    def write(self, path: Path) -> None:
        """Write :meth:`to_yaml` to a file.

        Raises:
            InputError: if the path is unwritable, or holds something other than an earlier calibration.
        """
        check_replaceable(path)
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            write_text_atomically(path.resolve(), self.to_yaml())
        except OSError as error:
            raise InputError(f"--out: cannot write {str(path)!r} ({error.strerror}); expected another path") from error


def check_replaceable(path: Path) -> None:
    """Raise InputError unless a path is free or holds a file that :meth:`Calibration.write` wrote."""
    try:
        if not path.exists():
            return
        if path.is_file():
            with path.open("rb") as file:
                if MARKER.encode() in file.readline(200):
                    return
    except OSError as error:
        raise InputError(f"--out: cannot read {str(path)!r} ({error.strerror}); expected another path") from error
    raise InputError(f"--out: got {str(path)!r}, which exists and was not written by calibrate; expected a new file")


def build_topology(settings: Mapping[str, Any]) -> Topology:
    """Apply dotted keys to the default network, as ``--network`` does."""
    return override(Conditions(), settings).network


def round_significant(value: float) -> float:
    """Round to the four significant digits that a calibration reports."""
    return float(f"{value:.4g}")
