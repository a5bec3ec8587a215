"""Loading of a launched script's saved settings, to check or repeat the launch."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from simdist._src.runs.scenario.launch_settings import LaunchSettings
from simdist._src.runs.scenario.loading import is_launch, read_data
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.validation_errors import validate_settings


def load_launch(path: str | Path, changes: Mapping[str, Any]) -> LaunchSettings | None:
    """Return the settings in a run folder or YAML file with overrides, or None unless they describe a launch.

    Raises:
        InputError: if the file or an override is invalid.
    """
    if not (Path(path).is_dir() or Path(path).suffix.lower() in (".yaml", ".yml")):
        return None
    data = read_data(str(path))
    return override(validate_settings(LaunchSettings, data, str(path)), changes) if is_launch(data) else None
