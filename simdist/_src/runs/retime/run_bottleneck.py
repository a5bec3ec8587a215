"""The bottleneck of a stored run."""

from __future__ import annotations

from pathlib import Path

from simdist._src.runs.replay.bottleneck import Bottleneck
from simdist._src.runs.replay.bottleneck_search import BottleneckFinder
from simdist._src.runs.replay.core import open_recording
from simdist._src.runs.retime.inputs import read_recording, reject_time_overflow
from simdist._src.runs.scenario.timing_config import HasTimingConfig
from simdist._src.runs.storage.schemas import Summary, read_json


def find_run_bottleneck(run: Path, settings: HasTimingConfig) -> Bottleneck:
    """Return what limits the step time of a run folder, on its last mesh, under the given timing settings.

    Raises:
        InputError: if the folder is damaged, or the settings do not suit its recording.
    """
    with reject_time_overflow(run):
        recording = open_recording(read_recording(run, settings))
        return BottleneckFinder(recording, read_json(run / "summary.json", Summary)).find(settings)
