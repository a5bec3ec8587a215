"""Custom trackers for ``--track tests.runs.tracking.custom_trackers:NAME``: one records calls, and some fail."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from threading import Event
from typing import Any, ClassVar

from simdist._src.runs.tracking.tracker import RunMetadata
from simdist.tracking import Tracker


class Remembers(Tracker):
    """Record the metadata, steps and summary of each run."""

    runs: ClassVar[list[Remembers]] = []

    def begin(self, run: RunMetadata) -> None:
        self.run, self.steps, self.summary = run, list[int](), dict[str, Any]()
        self.runs.append(self)

    def log(self, step: int, seconds: float, numbers: Mapping[str, float]) -> None:
        self.steps.append(step)

    def end(self, summary: Mapping[str, Any]) -> None:
        self.summary = dict(summary)


class NoLogin(Remembers):
    def begin(self, run: RunMetadata) -> None:
        raise PermissionError("wrong key\nand much more")


class Leaves(Remembers):
    def end(self, summary: Mapping[str, Any]) -> None:
        sys.exit("no account")


class FullDisk(Remembers):
    def log(self, step: int, seconds: float, numbers: Mapping[str, float]) -> None:
        raise OSError("no space")


class ServerGone(Remembers):
    def end(self, summary: Mapping[str, Any]) -> None:
        raise ConnectionError


class Hangs(Remembers):
    def log(self, step: int, seconds: float, numbers: Mapping[str, float]) -> None:
        Event().wait()


class NotInstalled(Remembers):
    package: ClassVar[str] = "folder_without_code"
