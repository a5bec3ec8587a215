"""The command that resumes a run, for every message that offers one."""

from __future__ import annotations

import json
import warnings
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError, format_command
from simdist._src.base.files.import_trust import UntrustedCodeError, block_bundled_imports
from simdist._src.base.settings.named_config import to_plain_data
from simdist._src.base.settings.registry import collect_notebook_definitions
from simdist._src.base.url_redaction import redact_data
from simdist._src.runs.scenario import KINDS, Scenario


def format_resume_command(
    folder: Path,
    scenario: Scenario,
    shown: Callable[[Path], str],
    ray_address: str | None,
    track: str | Sequence[str],
    changes: Mapping[str, Any],
) -> str:
    """Return the command that continues a run as it was started, with every option that its folder does not store.

    For a run that uses code defined in a notebook, which no other process has, the result is a Python call.

    Args:
        shown: returns the name to print for the run folder.
        ray_address: see :func:`simdist._src.runs.runner.run`.
        track: the names of the run's experiment trackers.
        changes: the overrides of the current resume. The folder stores them only once the workers have started.
    """
    name = shown(folder)
    settings = to_plain_data(changes, KINDS)
    trackers = [track] if isinstance(track, str) else list(track)
    trust = _needs_trust(folder, scenario)
    if collect_notebook_definitions(scenario.to_dict()):
        options = {"settings": settings, "ray_address": ray_address, "track": trackers, "trust": trust}
        arguments = [f"{key}={value!r}" for key, value in redact_data(options).items() if value]
        return f"simdist.resume({', '.join([repr(name), *arguments])})"
    words: list[str | Path] = [folder if name == str(folder) else name]
    for key, value in settings.items():
        words += ["--set", f"{key}={json.dumps(value, ensure_ascii=False)}"]
    if ray_address is not None:
        words += ["--ray-address", ray_address]
    for tracker in trackers:
        words += ["--track", tracker]
    return format_command("resume", *words, *(["--trust"] if trust else []))


def _needs_trust(folder: Path, scenario: Scenario) -> bool:
    """Return whether loading ``scenario`` from ``folder`` needs ``--trust``. This process has accepted its code."""
    try:
        with block_bundled_imports(folder), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # the first validation issued them
            Scenario.from_dict(scenario.to_dict())
    except InputError as error:
        return isinstance(error, UntrustedCodeError)
    return False
