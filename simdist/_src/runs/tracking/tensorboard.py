"""TensorBoard integration."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

from simdist._src.base.files.formats.markdown import format_markdown_table
from simdist._src.runs.tracking.tracker import RunMetadata, Tracker, trackers


@trackers.register("tensorboard")
class TensorBoard(Tracker):
    """TensorBoard: writes an event file to the run folder; relative time is simulated time."""

    package: ClassVar[str] = "tensorboard"

    def begin(self, run: RunMetadata) -> None:
        from tensorboard.plugins.hparams.summary_v2 import hparams_pb
        from tensorboard.summary.writer.event_file_writer import EventFileWriter

        for earlier in run.folder.glob("events.out.tfevents.*"):  # Left from before a resume, or by an earlier export.
            earlier.unlink()
        self._file = EventFileWriter(str(run.folder), flush_secs=2)
        self._last = (0, 0.0)
        self._add(hparams_pb(run.settings, trial_id=run.name))

    def log(self, step: int, seconds: float, numbers: Mapping[str, float]) -> None:
        from tensorboard.compat.proto.summary_pb2 import Summary

        self._last = (step, seconds)
        self._add(Summary(value=[Summary.Value(tag=name, simple_value=value) for name, value in numbers.items()]))

    def end(self, summary: Mapping[str, Any]) -> None:
        from tensorboard.plugins.text.summary_v2 import text_pb

        self._add(text_pb("summary", format_markdown_table(["", ""], summary.items(), align="ll")))
        self._file.close()

    def _add(self, content: Any) -> None:
        from tensorboard.compat.proto.event_pb2 import Event

        step, seconds = self._last
        self._file.add_event(Event(step=step, wall_time=seconds, summary=content))
