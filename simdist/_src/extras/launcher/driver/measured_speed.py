"""The calibration of a launch by a step of the same script that was timed on a fast cluster."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.settings.units import format_rate
from simdist._src.extras.launcher.driver.folder import LaunchFolder
from simdist._src.extras.launcher.driver.record import LaunchRecord
from simdist._src.extras.launcher.protocol import StepRecord
from simdist._src.runs.measured_step import Calibration, MeasuredStep, calibrate, check_scalable
from simdist._src.runs.retime.launch_headline import summarize_steps
from simdist._src.runs.scenario.launch_settings import LaunchSettings
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.timing_config import FAST_CLUSTER

#: The key of ``--measured-on`` that gives the global batch, which a script does not declare.
TOKENS_KEY = "launch.tokens_per_step"
_TIMING_SECTIONS = ("network", "compute", "overlap")


class MeasuredLaunch:
    """Keeps a launch's steps, and times them again at the measured speed, if a measurement was given.

    Raises:
        InputError: if the measurement cannot be compared with this launch.
    """

    def __init__(self, settings: LaunchSettings, measured: MeasuredStep | None) -> None:
        if measured is not None:
            _build_measured_setup(settings, measured)
        self._measured = measured
        self._steps: list[StepRecord] = []
        self.notes: list[str] = []
        #: Why no scale fits the measurement. The launch raises this once it has saved its steps.
        self.error: InputError | None = None

    def add(self, step: StepRecord) -> None:
        """Record one rank's step."""
        if self._measured is not None:
            self._steps.append(step)

    def rescale(self, results: LaunchFolder) -> LaunchFolder:
        """Return the results of a finished launch with the scaled times, or as they are if no scale fits."""
        if self._measured is None:
            return results
        try:
            calibration = _calibrate_steps(results.settings, self._measured, self._steps)
        except InputError as error:
            self.error = error
            return results
        self.notes.append(calibration.describe())
        settings = override(results.settings, {"compute.scale": calibration.scale})
        recorder = results.recorder
        wall_seconds = [row["wall_seconds"] for row in recorder.steps]
        recorder.replace_rows([], [])
        recorder.write_scenario(settings.to_yaml())
        scaled = LaunchFolder(recorder, LaunchRecord(settings, recorder.step, results.record.started), settings)
        for step in self._steps:
            scaled.add(step)
        scaled.record.finish(complete=True)
        for row, seconds in zip(recorder.steps, wall_seconds, strict=True):
            row["wall_seconds"] = seconds
        return scaled


def _build_measured_setup(settings: LaunchSettings, measured: MeasuredStep) -> LaunchSettings:
    """Return the settings under which the script was timed: by default, servers with a fast link per GPU.

    Raises:
        InputError: if the measurement cannot be compared with this launch.
    """
    check_scalable(settings.compute)
    if settings.launch.compute == "measured":
        raise InputError("--measured: got it with launch.compute=measured; expected only one of them")
    if measured.seconds is None and not _find_tokens(settings, measured):
        raise InputError(
            f"--measured: got a throughput, but not the script's global batch; expected --measured-on {TOKENS_KEY}=N, "
            "or the seconds per step"
        )
    changes = {key: value for key, value in measured.settings.items() if key != TOKENS_KEY}
    if others := [key for key in changes if key.partition(".")[0] not in _TIMING_SECTIONS]:
        raise InputError(
            f"--measured-on: got {others[0]}; expected network, compute or overlap settings. For other ranks or "
            "arguments, launch those with --measured first, and pass the printed compute.scale to this launch"
        )
    return override(override(settings, {"network": FAST_CLUSTER}), changes)


def _calibrate_steps(settings: LaunchSettings, measured: MeasuredStep, steps: Sequence[StepRecord]) -> Calibration:
    """Return the scale of the passes at which the recorded ``steps`` take the measured time."""
    setup = _build_measured_setup(settings, measured)

    def simulate(scale: float) -> float:
        rows: list[dict[str, Any]] = []
        record = LaunchRecord(override(setup, {"compute.scale": scale}), rows.append)
        for step in steps:
            record.add(step)
        record.finish(complete=True)
        seconds: float = summarize_steps(rows, record.ledger)["step_seconds"]
        return seconds

    network = f"{setup.network.topology}, {format_rate(setup.network.bandwidth)}"
    seconds = measured.to_seconds(_find_tokens(settings, measured), setup.workers)
    return calibrate(simulate, seconds, f"{setup.workers}x{setup.compute.device} ({network})")


def _find_tokens(settings: LaunchSettings, measured: MeasuredStep) -> float:
    tokens = measured.settings.get(TOKENS_KEY, settings.launch.tokens_per_step or 0)
    if type(tokens) not in (int, float) or tokens < 0:
        raise InputError(f"{TOKENS_KEY}: got {tokens!r}; expected a positive number")
    return float(tokens)
