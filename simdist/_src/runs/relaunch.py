"""``simdist run`` on the folder of a launched script: the checks before the launch is repeated."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from pathlib import Path

from simdist._src.base.errors import InputError
from simdist._src.base.files.import_trust import check_script_allowed
from simdist._src.runs.scenario.launch_loading import load_launch
from simdist._src.runs.scenario.launch_settings import LaunchSettings, ScriptSettings
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.arguments.masking import mask_arguments
from simdist._src.runs.storage.arguments.repetition import restore_arguments
from simdist._src.runs.storage.launched_scripts import format_words
from simdist._src.runs.storage.migration.steps import find_recording_gaps
from simdist._src.runs.storage.schemas import Environment, read_json


def describe_command(script: ScriptSettings) -> str:
    """Return the command that each rank runs, with its working directory."""
    masked, _ = mask_arguments(script.args, script.directory)
    words = ["python", *(["-m"] if script.module else []), script.script, *masked]
    # A mask must not hide from a reviewer that there is more to read.
    unmasked = "" if masked == [*script.args] else "; the file or --set has the masked values in full"
    return f"{format_words(words)} (in {format_words([script.directory])}{unmasked})"


def prepare_relaunch(
    source: str | Path, settings: LaunchSettings, is_trusted: bool, log: Callable[[str], None]
) -> LaunchSettings:
    """Check that the script named by a run folder or YAML file may run here, and restore its masked arguments.

    Args:
        settings: those of ``source``, with the user's overrides.
        log: called with a remark if the script, or the work that a launch times, has changed since the saved run.

    Raises:
        InputError: if the active import policy blocks the script, its directory does not exist, or the value of a
            masked argument is not available.
    """
    script = settings.launch
    file = None if script.module else Path(script.directory, script.script)
    check_script_allowed(file, Path(script.directory), script.args, describe_command(script))
    if not Path(script.directory).is_dir():
        raise InputError(
            f"launch.directory: got {script.directory!r}, which does not exist; expected the script's working "
            "directory: --set launch.directory=DIR"
        )
    args = restore_arguments(script.args, (load_launch(source, {}) or settings).launch, is_trusted)
    # A restored value may be a path into the folder too.
    check_script_allowed(file, Path(script.directory), args, describe_command(script))
    _report_changes(source, script, file, log)
    return override(settings, {"launch.args": args})


def _report_changes(source: str | Path, script: ScriptSettings, file: Path | None, log: Callable[[str], None]) -> None:
    saved = (Path(source) if Path(source).is_dir() else Path(source).parent) / "environment.json"
    if not saved.is_file():
        return
    environment = read_json(saved, Environment)
    if gap := find_recording_gaps(environment).get("traffic"):
        log(gap)
    recorded = environment.get("script_sha256")
    if recorded and file and file.is_file() and hashlib.sha256(file.read_bytes()).hexdigest() != recorded:
        log(f"{format_words([script.script])} differs from the script of the saved run, so results can differ")
