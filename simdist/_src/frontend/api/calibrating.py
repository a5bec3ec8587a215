"""Python API for fitting network settings to measurements."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from simdist._src.extras.calibration.calibrate import calibrate_files
from simdist._src.extras.calibration.result import Calibration


def calibrate(
    files: str | os.PathLike[str] | Sequence[str | os.PathLike[str]],
    settings: Mapping[str, Any] | None = None,
    *,
    out: str | os.PathLike[str] | None = None,
    operation: str | None = None,
) -> Calibration:
    """Fit network settings to the output of iperf3, iperf 2, ping and nccl-tests.

    ``simdist.plan("llama3-8b", simdist.calibrate("all_reduce.log").settings)``

    Args:
        files: one or more files with the output of these tools.
        settings: ``network.*`` keys that are already known. They are kept, and the others are fitted.
        out: a YAML file to write for ``--network``. Only the result of an earlier calibration is overwritten.
        operation: the collective of nccl-tests tables that do not identify theirs, such as ``all_gather``.

    Returns:
        The fitted ``settings``, the ``comparisons`` of measured and predicted values, and ``notes``.

    Raises:
        InputError: if a file is unknown, cut off or from a failed test, a setting is invalid, or ``out`` is taken.
    """
    paths = [Path(files)] if isinstance(files, str | os.PathLike) else [Path(file) for file in files]
    return calibrate_files(paths, settings or {}, operation, None if out is None else Path(out))
