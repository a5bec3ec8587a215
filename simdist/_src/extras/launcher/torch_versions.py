"""The versions of torch whose private parts the launcher can replace. This module does not import PyTorch."""

from __future__ import annotations

import os
from importlib import metadata

from simdist._src.base.errors import InputError

#: The consecutive minor versions with which ``tests/extras/launcher/test_against_gloo.py`` has passed.
SUPPORTED_TORCH = ("2.11", "2.12", "2.13", "2.14", "2.15", "2.16")
_RANGE = f"{SUPPORTED_TORCH[0]} to {SUPPORTED_TORCH[-1]}"
_OPT_IN = "SIMDIST_ALLOW_UNTESTED_TORCH"


def check_torch_version() -> None:
    """Raise an InputError if the installed torch is not supported, unless the user has asked to try it."""
    try:
        version = metadata.version("torch")
    except metadata.PackageNotFoundError:  # a source tree on the path; the ranks note an untested version
        return
    if list_version_notes(version) and os.environ.get(_OPT_IN) != "1":
        raise InputError(
            f"got torch {version}; expected {_RANGE}, because simdist launch replaces private parts of torch. "
            f"Run pip install 'torch=={SUPPORTED_TORCH[-1]}.*', or set {_OPT_IN}=1 to try this version"
        )


def list_version_notes(version: str) -> list[str]:
    """Return a warning if torch ``version`` is not supported."""
    if ".".join(version.split(".")[:2]) in SUPPORTED_TORCH:
        return []
    return [f"simdist launch replaces private parts of torch, and is tested with {_RANGE}, not {version}"]
