"""No comparison ranks losses across different data."""

import pytest

from simdist._src.frontend.commands.report_command import report_command
from simdist._src.reports.compare.comparison import compare
from simdist.errors import InputError


@pytest.fixture
def train(write_run):
    def write(optimizer, corpus, data, **settings):
        options = {"settings": {"workload.corpus": corpus, **settings}, "environment": {"data_sha256": data}}
        write_run(f"{optimizer}-{corpus}-{data[:2]}", optimizer=optimizer, **options)

    return write


@pytest.mark.parametrize(
    ("optimizer", "settings"), [("muon", {}), ("adamw", {"seed": 1}), ("adamw", {"optimizer.lr": 9})]
)
def test_changed_data_under_the_same_name_is_an_error(train, tmp_path, optimizer, settings):
    train("adamw", "a", "aa")
    train(optimizer, "a", "bb", **settings)
    with pytest.raises(InputError, match=r"same workload.*aa: AdamW.*; bb: "):
        compare([tmp_path])


def test_runs_on_other_datasets_have_no_winner(train, tmp_path, capsys):
    train("adamw", "a", "aa")
    train("muon", "b", "bb")
    comparison = compare([tmp_path])
    assert not comparison.target.exists
    assert comparison.data.final_loss_verdict is None
    report_command([tmp_path], None)
    printed = " ".join(capsys.readouterr().out.split())
    assert "trained on different data" in printed
    assert "Final losses are not ranked" in printed
    with pytest.raises(InputError, match=r"--target.*different data"):
        compare([tmp_path], 3.0)


def test_a_sweep_over_datasets_is_concluded_for_each(train, tmp_path):
    for optimizer in ("adamw", "muon"):
        train(optimizer, "a", "aa")
        train(optimizer, "b", "bb")
    races = compare([tmp_path]).rungs.values()
    assert [{run.environment["data_sha256"] for run in race.runs} for race in races] == [{"aa"}, {"bb"}]
    assert all(race.target.exists for race in races)
    report_command([tmp_path], None)


@pytest.mark.parametrize("unknown", ["", "none (plan)"])
def test_unknown_data_is_not_different(train, tmp_path, unknown):
    train("adamw", "a", "aa")
    train("muon", "a", unknown)
    assert compare([tmp_path]).target.exists
