"""Masking of the script arguments that earlier releases stored in full."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from simdist._src.runs.storage.arguments.masking import mask_settings
from simdist._src.runs.storage.migration.settings import infer_settings_format

#: The first format that stores only plain values.
_MASKED_SINCE = 9


def mask_former_arguments(stored: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return stored settings as reports and trackers may show them.

    This is not one of ``STEPS``, because repeating the launch needs the values that the folder has.
    """
    return mask_settings(stored) if "launch" in stored and infer_settings_format(stored) < _MASKED_SINCE else stored
