"""The files of ``simdist measure`` from each release since 0.8.0 give the times that they gave there."""

import json
import shutil
from pathlib import Path

import pandas
import pytest

from simdist._src.base.files.yaml_io import parse_yaml
from tests.compat import test_folders
from tests.compat.archives import locate_fixtures
from tests.compat.make_folders import COMMANDS, JOBS, ON_CPU
from tests.compat.test_folders import since_ninth_release

call = test_folders.call
cli = test_folders.cli
pytestmark = since_ninth_release


def test_retiming_with_the_file_repeats_the_stored_times(cli, release):
    retimings = list(Path("jobs").glob("*/retimed/*"))
    assert len(retimings) == len(JOBS["methods"])
    for folder in retimings:
        shutil.rmtree(folder)
    cli(COMMANDS["jobs_retiming"])
    for folder in retimings:
        [new] = folder.parent.iterdir()
        stored = locate_fixtures(release) / "folders" / folder
        columns = ["simulated_seconds", "compute_seconds", "sent_bytes_total"]
        steps = [pandas.read_parquet(one / "steps.parquet")[columns] for one in (new, stored)]
        pandas.testing.assert_frame_equal(*steps, rtol=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("method", JOBS["methods"])
@pytest.mark.filterwarnings("ignore::simdist._src.runs.storage.numerics.NumericsWarning")
@pytest.mark.usefixtures("released_cpu_core")
def test_retiming_gives_the_step_that_the_file_predicts(cli, method):
    entry = parse_yaml(Path("measured.yaml").read_text(), "measured.yaml")["methods"][method]
    overrides = " ".join(f"--set={key}={value}" for key, value in entry["overrides"].items())
    cli(f"run jobs/{method} --quiet {overrides} {ON_CPU} --out=new")
    cli(f"retime new --network=measured.yaml {ON_CPU}")
    [file] = Path("new/retimed").glob("*/summary.json")
    summary = json.loads(file.read_text())
    # A new run divides the measured update among counted operators, so other parts of it overlap with the factors.
    tolerance = 1e-2 if method == "Orth-Dion" else 1e-9
    step_seconds = summary["simulated_seconds"] / summary["steps"]
    assert step_seconds == pytest.approx(entry["predicted"]["step_seconds"], rel=tolerance)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["measured_plan", "profile_plan"])
def test_new_and_saved_plans_with_the_file_have_the_released_times(cli, kind):
    stored = json.loads(Path(kind, "plan.json").read_text())
    for command in (COMMANDS[kind].replace("--out=", "--out=new_"), f"plan {kind}"):
        [plan] = cli(command)["plans"].values()
        for key in ("step_seconds", "compute_seconds", "exposed_comm_seconds", "busy_seconds"):
            assert plan[key] == pytest.approx(stored[key], rel=1e-9), key


def test_gpus_get_the_measured_links_and_keep_their_compute_times(cli):
    [alone] = cli("plan jobs/AdamW")["plans"].values()
    cli("plan jobs/AdamW --network=measured.yaml --out=linked")
    saved = parse_yaml(Path("linked/scenario.yaml").read_text(), "a test")
    assert (saved["compute"]["profile"], saved["network"]["collectives"]) == (None, "nccl")
    linked = json.loads(Path("linked/plan.json").read_text())
    assert linked["compute_seconds"] == pytest.approx(alone["compute_seconds"], rel=0.05)


@pytest.mark.slow
def test_report_takes_the_file(cli):
    assert Path(cli("report jobs --network=measured.yaml")["report"]).is_file()
