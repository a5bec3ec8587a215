"""The progress bar and the summary printed at the end of a run."""

from __future__ import annotations

import pytest

from simdist.runs.progress import Progress, _split


@pytest.mark.parametrize(
    ("hidden", "said"),
    [
        (None, "compute 8us, exposed communication 1ms"),
        (0.0, "compute 8us, exposed communication 1ms"),
        (5e-10, "compute 8us, exposed communication 1ms"),
        (4e-6, "compute 8us (4us overlapped with communication), exposed communication 1ms"),
    ],
)
def test_hidden_traffic_is_told_where_there_is_some(hidden: float | None, said: str) -> None:
    kinds = {"compute": 8e-6, "exposed_comm": 1e-3, "hidden_comm": hidden}
    assert _split({f"{kind}_seconds_per_step": value for kind, value in kinds.items()}) == said


def test_a_long_name_leaves_room_for_what_is_waited_for(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    with Progress("long" * 40, 60, True, "starting Ray"):
        pass
    (line,) = capsys.readouterr().err.splitlines()
    assert "0/60 starting Ray" in line


def test_the_idle_time_of_a_pipeline_is_not_all_called_communication() -> None:
    kinds = {"compute": 3e-3, "exposed_comm": 1e-3, "hidden_comm": 0.0}
    assert "idle 1ms (25.0%: bubbles" in _split({f"{kind}_seconds_per_step": x for kind, x in kinds.items()}, stages=2)
