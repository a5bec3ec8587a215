"""``simdist run`` on the folder of a launched script, which repeats the launch."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from simdist._src.base.machine.terminal import print_notice
from simdist._src.frontend.commands.launch_command import run_launch
from simdist._src.runs.relaunch import prepare_relaunch
from simdist._src.runs.scenario.launch_settings import LaunchSettings
from simdist._src.runs.storage.staging import open_output
from simdist._src.runs.tracking.exporter import Exporter


def repeat_launch(
    source: str,
    settings: LaunchSettings,
    out: str | None,
    ray_address: str | None,
    track: Sequence[str],
    *,
    trust: bool,
    quiet: bool,
    as_json: bool,
) -> dict[str, Any]:
    """Launch the script that ``source`` names, export the finished run to trackers, and return the ``--json`` result.

    Raises:
        InputError: if the script is not trusted or does not exist.
    """
    settings = prepare_relaunch(source, settings, trust, print_notice)
    export = Exporter(track, lambda run, warning: print_notice(warning))
    with open_output(out, "run", print_notice) as place:
        result = run_launch(settings, place.folder, ray_address, quiet=quiet, as_json=as_json, shown=place.display)
        export(place.folder or Path(result["folder"]))
    return result
