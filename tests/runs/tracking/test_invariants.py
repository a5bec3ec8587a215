"""Invariants of all trackers: the data logged to a tool matches the run folder."""

from __future__ import annotations

import importlib.util
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import simdist
from simdist._src.base.errors import format_install_command
from simdist._src.runs.storage.recorder import STEPS_SCHEMA
from simdist._src.runs.tracking import trackers
from simdist._src.runs.tracking.tracker import CHART_NAMES, extract_metrics
from tests.frontend.api.small import scenario
from tests.runs.tracking.readers import READERS


@pytest.fixture(scope="module", autouse=True)
def _local_stores(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keep what tools have out of the user's folders; Trackio looks for its own when it is imported."""
    with pytest.MonkeyPatch.context() as patch:
        for name in list(os.environ):
            if name.startswith(("WANDB_", "MLFLOW_", "TRACKIO_")):
                patch.delenv(name)
        patch.chdir(tmp_path_factory.mktemp("tools"))
        patch.setenv("TRACKIO_DIR", "trackio")
        patch.setenv("WANDB_ERROR_REPORTING", "false")
        yield


def test_every_tracker_is_read_back_here() -> None:
    assert set(READERS) == set(trackers.names())


def test_every_column_has_a_usual_name() -> None:
    assert {*CHART_NAMES, "step"} == set(STEPS_SCHEMA.names)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["as it goes", "afterwards"])
@pytest.mark.parametrize(
    "name",
    [name if name == "tensorboard" else pytest.param(name, marks=pytest.mark.slow) for name in READERS],
)
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # MLflow's, of what it uses itself
def test_a_tool_has_what_the_run_folder_has(name: str, way: str, tmp_path: Path) -> None:
    if importlib.util.find_spec(name) is None:
        pytest.skip(f"needs {name}: {format_install_command(name)}")

    def on_step(row: dict[str, Any]) -> dict[str, float]:
        return {"double": 2 * row["train_loss"]} if row["step"] != 2 else {}

    track = [name] if way == "as it goes" else []
    run = simdist.run(scenario(), tmp_path / "first", on_step=on_step, track=track, progress=False)
    if not track:
        simdist.export(run, to=name)
    seen = READERS[name](run.folder)
    rows = run.steps.astype(object).where(run.steps.notna(), None).to_dict("records")
    assert seen.steps.keys() == {row["step"] for row in rows}
    for row in rows:
        got = dict(seen.steps[row["step"]])
        # TensorBoard has numbers of 32 bits, MLflow milliseconds
        assert got.pop("relative", row["simulated_seconds"]) == pytest.approx(row["simulated_seconds"], abs=1e-3)
        assert got == pytest.approx(extract_metrics(row), rel=1e-6)
    assert (seen.name, seen.lr, seen.sha256) == ("first", 0.01, run.summary["params_sha256"])


@pytest.mark.slow
def test_wandb_records_no_credentials_from_the_command_line(tmp_path, monkeypatch):
    pytest.importorskip("wandb")
    monkeypatch.setattr("sys.argv", ["simdist", "run", "--out", "login://me:hunter2@host/run"])
    simdist.run(scenario(), tmp_path / "run", track=["wandb"], progress=False)
    recorded = b"".join(file.read_bytes() for file in Path("wandb").rglob("*") if file.is_file())
    assert b"login://***@host/run" in recorded
    assert b"hunter2" not in recorded
