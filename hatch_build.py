"""Puts scenarios and pages into wheels, for ``simdist init``; a clone that is installed as it stands has them."""

from __future__ import annotations

from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class Examples(BuildHookInterface[Any]):
    """Found by hatchling, by this file's name."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Add files to a wheel; ``version`` is ``standard`` or ``editable``."""
        if version == "standard":
            build_data["force_include"]["scenarios"] = "simdist/examples"
            build_data["force_include"]["docs"] = "simdist/docs"
