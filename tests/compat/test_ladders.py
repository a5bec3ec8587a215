"""A study with rungs from each release since 0.6.0 loads, extends and gives that release's token multipliers.

``test_folders.py`` also retimes its runs and writes its report.
"""

import json
from collections import Counter
from pathlib import Path

import pytest

import simdist
from tests.compat import test_folders
from tests.compat.make_folders import COMMANDS, LADDER, SMALL_MODEL
from tests.compat.test_folders import since_seventh_release, snapshot

call = test_folders.call
cli = test_folders.cli
pytestmark = since_seventh_release


def read_ranking(folder):
    return json.loads(Path(folder, "plan.json").read_text())


def assert_released_multipliers(comparison):
    """Compare with the multipliers that the release read from the ladder for its ranking."""
    released = read_ranking("multipliers")["real_size"]["multipliers"]
    assert comparison["multipliers"].keys() == released.keys() == LADDER["methods"].keys()
    # Since 0.10.0, Muon is past the target at its smaller budget, so that budget bounds the multiplier.
    assert 0.25 < released["Muon"]["value"] < 1 or released["Muon"]["bound"] == "upper"
    for method, fields in released.items():
        del fields["band"]  # it was not measured, and the changelog has its upgrade step
        # A bound has only its limit.
        for key, value in (fields | {"value": None} if fields["bound"] else fields).items():
            assert comparison["multipliers"][method][key] == pytest.approx(value), (method, key)


@pytest.mark.slow
@pytest.mark.usefixtures("cli")
def test_ladder_loads_with_the_runs_of_every_rung():
    ladder = simdist.load("ladder")
    found = sorted((run.scenario.workload.rows, run.summary["steps"], run.settings["label"]) for run in ladder)
    lengths = [(6, 2), (6, 8), (12, 4), (12, 16)]
    assert found == [(rows, steps, method) for rows, steps in lengths for method in LADDER["methods"]]
    assert ladder.time_to_target()["rung"].nunique() == 2


@pytest.mark.slow
@pytest.mark.cover(2)
@pytest.mark.filterwarnings("ignore::simdist._src.runs.storage.numerics.NumericsWarning")
def test_repeat_and_extend_ladder(cli):
    before = snapshot("ladder", "summary.json")
    cli(COMMANDS["ladder"])
    # Where Muon is past the target at its smallest budget, it gets a shorter one.
    after = snapshot("ladder", "summary.json")
    assert before.items() <= after.items()
    assert all(path.parent.name.startswith("Muon,seed=0,") for path in after.keys() - before.keys())
    larger = LADDER | {"rungs": [{"workload.rows": 3}, *LADDER["rungs"]], "budgets": [0.25, 0.5, 1]}
    Path("tiny_ladder.yaml").write_text(json.dumps(larger))
    cli(COMMANDS["ladder"])
    assert before.items() < snapshot("ladder", "summary.json").items()
    runs = Counter((run.scenario.workload.rows, run.settings["label"]) for run in simdist.load("ladder"))
    assert (len(runs), min(runs.values())) == (3 * len(LADDER["methods"]), 3)


@pytest.mark.slow
def test_report_at_real_size_has_the_released_multipliers(cli):
    result = cli(f"report ladder --model=gpt2-124m --sites=2 --gpus-per-site=1 {SMALL_MODEL}")
    assert Path(result["report"]).is_file()
    assert_released_multipliers(result)


@pytest.mark.slow
@pytest.mark.cover(0)
def test_new_ranking_takes_the_released_multipliers_from_the_ladder(cli):
    cli(COMMANDS["multipliers"].replace("--out=", "--out=new_"))
    assert_released_multipliers(read_ranking("new_multipliers")["real_size"])


@pytest.mark.slow
@pytest.mark.cover(0)
def test_ranking_with_multipliers_is_planned_again(cli):
    plans = cli("plan multipliers")["plans"]
    rows = read_ranking("multipliers")["methods"]
    assert [plan["global_batch"] for plan in plans.values()] == [row["global_batch"] for row in rows]
