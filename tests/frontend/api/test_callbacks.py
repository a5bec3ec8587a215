"""``on_step`` can stop a run and add metric columns without affecting training."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from pandas.testing import assert_frame_equal

import simdist
from simdist._src.base.errors import InputError, RunError
from simdist._src.engines.engine import LocalEngine
from simdist._src.engines.lockstep import StepOutcome
from tests.frontend.api.small import scenario

ENGINES = ("inline", "stacked", "one that begins steps ahead")


class Ahead(LocalEngine):
    """Run every permitted step before yielding the first outcome, as Ray actors do."""

    def steps(
        self, first: int, last: int, may_begin: Callable[[int], bool] = lambda step: True
    ) -> Iterator[StepOutcome]:
        yield from list(super().steps(first, last, may_begin))


@pytest.mark.cover(2)
@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
def test_a_run_that_was_stopped_goes_on_to_the_same_bits(
    engine: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if engine not in ("inline", "stacked"):
        monkeypatch.setattr("simdist._src.runs.builders.LocalEngine", Ahead)
        engine = "inline"
    chosen = scenario(engine={"name": engine})
    whole = simdist.run(chosen, tmp_path / "whole", progress=False)
    asked = []

    def on_step(row: dict[str, Any]) -> bool:
        asked.append(row["step"])
        row.clear()  # it is the function's own
        return len(asked) == 2

    stopped = simdist.run(chosen, tmp_path / "stopped", on_step=on_step, progress=False)
    assert asked == [1, 2]
    assert stopped.summary["status"] == "stopped"
    assert list(stopped.steps["step"]) == [1, 2]
    assert stopped.parameters.keys() == whole.parameters.keys()

    resumed = simdist.resume(stopped, progress=False)
    assert resumed.summary["params_sha256"] == whole.summary["params_sha256"]
    assert resumed.summary["ledger_sha256"] == whole.summary["ledger_sha256"]
    assert resumed.summary["status"] == "done"


@pytest.mark.slow
@pytest.mark.parametrize("schedule", ["every_step", "async_server"])
def test_numbers_become_columns(schedule: str, tmp_path: Path) -> None:
    mesh = {"replicas": 3} if schedule == "async_server" else {"shards": 2}
    chosen = scenario(schedule=schedule, mesh=mesh)

    def on_step(row: dict[str, Any]) -> Any:
        numbers = {"double": 2 * row["train_loss"]} if row["step"] != 2 else {}
        return row["step"] == 4, numbers

    found = simdist.run(chosen, tmp_path / "run", on_step=on_step, progress=False)
    assert found.summary["status"] == "stopped"
    assert list(found.steps["step"]) == [1, 2, 3, 4]
    assert list(found.steps["double"].isna()) == [False, True, False, False]
    plain = simdist.run(chosen, tmp_path / "plain", progress=False)
    resumed = simdist.resume(found, progress=False)
    assert resumed.summary["params_sha256"] == plain.summary["params_sha256"]
    assert_frame_equal(
        resumed.steps[plain.steps.columns].drop(columns="wall_seconds"), plain.steps.drop(columns="wall_seconds")
    )
    assert list(resumed.steps["double"].isna()) == [False, True, False, False, True, True]


def test_columns_are_there_under_other_networks(tmp_path: Path) -> None:
    found = simdist.run(scenario(steps=2), tmp_path / "run", on_step=lambda row: {"mine": 1.0}, progress=False)
    assert list(found.retime(bandwidth="1Mbit/s").steps["mine"]) == [1.0, 1.0]


@pytest.mark.parametrize(
    ("answer", "told"),
    [
        ("stop", "on_step: got 'stop'"),
        ({"norm": "large"}, "on_step: got .*'large'"),
        ({"lr": 1.0}, "on_step: .*column 'lr'"),
    ],
)
def test_other_answers_are_refused(answer: Any, told: str, tmp_path: Path) -> None:
    with pytest.raises(RunError, match=told):
        simdist.run(scenario(), tmp_path / "run", on_step=lambda row: answer, progress=False)


@pytest.mark.slow
def test_a_function_that_fails_is_named(tmp_path: Path) -> None:
    with pytest.raises(RunError, match=r"on_step .*KeyError.*step 1: 'loss'"):
        simdist.run(scenario(), tmp_path / "run", on_step=lambda row: row["loss"], progress=False)
    with pytest.raises(InputError, match=r"on_step: got 3;.*function"):
        simdist.run(scenario(), tmp_path / "none", on_step=3, progress=False)  # type: ignore[arg-type]
    assert not (tmp_path / "none").exists()
