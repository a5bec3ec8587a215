"""Compute profiles for launched scripts, whose passes have no units and are cut wherever the script communicates."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from simdist._src.clock.communication.descriptors import ComputeOp, StepOps, StreamOp
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.extras.launcher.driver.record import LaunchRecord
from simdist._src.extras.launcher.protocol import StepRecord
from simdist._src.runs.scenario.launch_settings import LaunchSettings, configure_launch
from simdist.errors import InputError

MODEL = ComputeModel(1e9, (1.0,), profile={("forward", None): 1.0, ("backward", None): 4.0}, source="times.yaml")


def build_step(forward: list[float], backward: list[float]) -> StepOps:
    passes = [("forward", forward), ("backward", backward)]
    return tuple((ComputeOp(flops, purpose=purpose), StreamOp()) for purpose, parts in passes for flops in parts)


def test_steps_may_cut_their_passes_differently() -> None:
    first, later = build_step([100], [200]), build_step([100], [50, 150])
    assert MODEL.check_same_passes(later, MODEL.check_same_passes(first, ()))
    assert list(MODEL.step_seconds(later).values()) == pytest.approx([1.0, 1.0, 3.0])


@pytest.mark.parametrize(("forward", "backward"), [([100, 100], [200]), ([200], [100]), ([100], [])])
def test_steps_with_other_totals_are_rejected(forward: list[float], backward: list[float]) -> None:
    known = MODEL.check_same_passes(build_step([100], [200]), ())
    with pytest.raises(InputError, match=rf"times.yaml.*100 forward.*{sum(forward)} forward.*compute.profile"):
        MODEL.check_same_passes(build_step(forward, backward), known)


def configure(folder: Path, profile: str) -> LaunchSettings:
    (folder / "times.yaml").write_text(profile)
    return configure_launch({"script": "train.py"}, 2, {"compute.profile": str(folder / "times.yaml")})


def test_the_steps_before_an_evaluation_are_kept(tmp_path: Path) -> None:
    rows: list[dict[str, Any]] = []
    record = LaunchRecord(configure(tmp_path, "forward: 1\nbackward: 4\n"), rows.append)
    steps = build_step([100], [200]), build_step([100, 100], [200])
    for structure in (0, 0, 1):
        for rank in range(2):
            record.add(StepRecord(rank, structure, steps[structure], {}))
    with pytest.raises(InputError, match=r"compute\.profile"):
        record.add(StepRecord(1, 0, None, {}))
    record.finish(complete=False)
    assert [row["simulated_seconds"] for row in rows] == [5.0, 10.0]


def test_times_per_unit_are_rejected_before_the_launch(tmp_path: Path) -> None:
    with pytest.raises(InputError, match=r"forward\.blocks\.0.*total"):
        LaunchRecord(configure(tmp_path, "forward: {blocks.0: 1}"), print)
