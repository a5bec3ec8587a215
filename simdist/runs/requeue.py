"""``simdist run --resume``: one command that a scheduler can repeat until the run is finished."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from simdist.files.folder_format import check_folder
from simdist.results.io.output_folder import is_vacant, lock_folder
from simdist.runs import runner
from simdist.runs.resume import resume_locked
from simdist.runs.sweep.runner import is_point_finished

if TYPE_CHECKING:
    from simdist.scenario import Scenario


def start_or_resume(scenario: Scenario, folder: Path, **options: Any) -> bool:
    """Start the run of ``scenario`` in ``folder``, or resume it there. Return False if it had already finished.

    Args:
        options: see :func:`simdist.runs.runner.run`.

    Raises:
        InputError: if the folder holds anything else. Only settings of the execution, such as ``engine``, may differ.
    """
    if not folder.is_dir() or is_vacant(folder):
        runner.run(scenario, folder, **options)
        return True
    check_folder(folder)
    with lock_folder(folder):
        return not is_point_finished(folder.resolve(), scenario.to_dict()) and resume_locked(
            folder, scenario, **options
        )
