"""The environment of a process that ``ray job submit`` has started."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

#: The folder in which Ray unpacks the working directories of jobs.
_WORKING_DIRS = "working_dir_files"


def read_job_environment() -> dict[str, Any]:
    """Return the ``runtime_env`` of the submitted job whose driver this process is, or an empty dict."""
    return json.loads(os.environ.get("RAY_JOB_CONFIG_JSON_ENV_VAR") or "{}").get("runtime_env") or {}


def is_in_job_copy(folder: Path) -> bool:
    """Return whether a folder is in this job's copy of its working directory, which Ray may delete after the job."""
    return "working_dir" in read_job_environment() and _WORKING_DIRS in folder.resolve().parent.parent.parts
