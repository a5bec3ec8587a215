"""Runs are grouped into methods across seeds; each method is represented by its best hyperparameters."""

from __future__ import annotations

import math
import statistics
from pathlib import Path

import numpy as np
import pytest

from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.loss_metrics import Target
from simdist._src.reports.compare.methods import group_methods
from simdist._src.reports.compare.warnings import list_caveats
from simdist._src.reports.page.headline import build_headline_table
from simdist._src.reports.summary_tables.comparison import method_table, setting_table, winners_table
from simdist._src.runs.storage.run_reader import find_runs
from simdist.errors import InputError

NO_TARGET = Target(math.nan, "validation", "")


def final(rate: float) -> float:
    return 1 + 4 * math.exp(-200 * rate)


def test_a_method_averages_its_seeds(write_run, tmp_path: Path) -> None:
    rates = (0.01, 0.011, 0.013)
    for seed, rate in enumerate(rates):
        write_run(f"{seed}", rate=rate, settings={"seed": seed})
    [method] = group_methods(find_runs([tmp_path]))
    losses = [final(rate) for rate in rates]
    found = method.mean("final_val_loss")
    assert (found.mean, found.count) == (pytest.approx(statistics.fmean(losses)), 3)
    assert found.half_width == pytest.approx(4.302653 * statistics.stdev(losses) / math.sqrt(3))
    curve = method.mean("val_loss")
    assert curve.mean[-1] == pytest.approx(found.mean)
    assert np.isnan(curve.mean[0])  # not measured there
    with pytest.raises(InputError, match=r"got 'loss'.*summary\.json"):
        method.mean("loss")


def test_the_setting_with_the_least_mean_loss_stands_for_its_method(write_run, tmp_path: Path) -> None:
    """Not the one with the best seed, nor one with fewer seeds."""
    for lr, rates in {0.1: (0.010, 0.012), 0.2: (0.011, 0.013), 0.4: (0.004, 0.02), 0.8: (0.03,)}.items():
        for seed, rate in enumerate(rates):
            write_run(f"{lr}-{seed}", rate=rate, settings={"seed": seed, "optimizer.lr": lr})
    write_run("other", optimizer="muon")
    adamw, muon = group_methods(find_runs([tmp_path]))
    assert (adamw.label, muon.label) == ("AdamW", "Muon")
    assert [one.label for one in adamw.settings] == ["lr 0.2", "lr 0.1", "lr 0.4", "lr 0.8"]
    assert [run.seed for run in adamw.runs] == [0, 1]
    table = setting_table(compare([tmp_path]))
    assert [row[1] for row in table.texts] == ["lr 0.2", "lr 0.1", "lr 0.4", "lr 0.8"]


@pytest.mark.parametrize(
    ("best", "told"), [(0.1, "lr 0.1 is the lowest tried"), (0.2, ""), (0.4, "lr 0.4 is the highest tried")]
)
def test_a_best_value_at_the_edge_is_told(write_run, tmp_path: Path, best: float, told: str) -> None:
    for lr in (0.1, 0.2, 0.4):
        write_run(f"{lr}", rate=0.02 if lr == best else 0.01, settings={"optimizer.lr": lr})
    found = group_methods(find_runs([tmp_path]))
    assert found[0].grid_edges == ([told] if told else [])
    notices = " ".join(list_caveats(found, found, NO_TARGET))
    assert ("Tuned to the edge" in notices) == bool(told)
    assert told in notices


def test_zero_is_no_open_end_and_other_keys_stay_as_they_are_best(write_run, tmp_path: Path) -> None:
    """Decay 0.1 was tried above 0, and lr 0.2 above 0.1 only with another decay."""
    for at, (lr, decay, rate) in enumerate([(0.1, 0.0, 0.02), (0.05, 0.0, 0.01), (0.1, 0.1, 0.01), (0.2, 0.1, 0.01)]):
        write_run(f"{at}", rate=rate, settings={"optimizer.lr": lr, "optimizer.weight_decay": decay})
    [method] = group_methods(find_runs([tmp_path]))
    assert method.grid_edges == ["lr 0.1 is the highest tried"]


def test_a_diverged_seed_is_a_result_and_an_interrupted_one_is_not(write_run, tmp_path: Path) -> None:
    for lr in (0.1, 0.2):
        for seed in range(3):
            write_run(f"{lr}-{seed}", settings={"optimizer.lr": lr, "seed": seed}, rate=0.01 + lr / 100)
    write_run("cut", cut=50, status="interrupted", settings={"optimizer.lr": 0.4, "seed": 0})
    diverge(write_run("diverged", cut=50, status="failed", settings={"optimizer.lr": 0.8, "seed": 0}))
    [method] = group_methods(find_runs([tmp_path]))
    losses = {one.label: list(one.losses.values()) for one in method.settings}
    assert len(losses["lr 0.1"]) == 3
    assert losses["lr 0.4"] == []
    assert losses["lr 0.8"] == [math.inf]
    assert method.settings[0].label == "lr 0.2"
    assert method.grid_edges == []  # higher ones diverge


def diverge(folder: Path) -> None:
    import pyarrow
    import pyarrow.parquet

    table = pyarrow.parquet.read_table(folder / "steps.parquet")
    losses = [*table["train_loss"].to_pylist()[:-1], math.nan]
    place = table.column_names.index("train_loss")
    table = table.set_column(place, "train_loss", pyarrow.array(losses, pyarrow.float64()))
    pyarrow.parquet.write_table(table, folder / "steps.parquet")


def test_a_seed_counts_once(write_run, tmp_path: Path) -> None:
    for engine in ("inline", "ray"):
        write_run(engine, settings={"engine.name": engine})
    [method] = group_methods(find_runs([tmp_path]))
    assert len(method.runs) == len(method.settings[0].repeats) == 1


def test_where_only_tuned_numbers_differ_they_are_compared(write_run, tmp_path: Path) -> None:
    for lr in (0.4, 0.1, 0.2):
        write_run(f"{lr}", settings={"optimizer.lr": lr})
    assert [method.label for method in compare([tmp_path]).methods] == ["lr 0.1", "lr 0.2", "lr 0.4"]
    write_run("other", optimizer="muon")
    assert [method.label for method in compare([tmp_path]).methods] == ["AdamW", "Muon"]
    by_rate = compare([tmp_path], by=["optimizer.lr"]).methods
    assert sorted(method.label for method in by_rate) == ["lr 0.01", "lr 0.1", "lr 0.2", "lr 0.4"]


def test_seeds_that_never_get_there_are_counted(write_run, tmp_path: Path) -> None:
    for seed, rate in enumerate((0.002, 0.02, 0.02)):
        write_run(f"a{seed}", rate=rate, settings={"seed": seed})
        write_run(f"b{seed}", rate=0.02, optimizer="muon", settings={"seed": seed})
    table = method_table(compare([tmp_path], target=1.5))
    adamw, muon = (dict(zip(table.header, row, strict=True)) for row in table.texts)
    assert adamw["time to 1.5, 100 Mbit/s"] == adamw["sent per worker to 1.5"] == "2 of 3 seeds reach it"
    assert muon["time to 1.5, 100 Mbit/s"].endswith(" s")


def test_a_target_on_the_training_curve_is_found_in_the_table(write_run, tmp_path: Path) -> None:
    """A script that validates once has no curve: the target is a smoothed training loss, which stands beside it."""
    for name, rate in (("adamw", 0.02), ("muon", 0.03)):
        write_run(name, optimizer=name, rate=rate, val_every=200, settings={"launch.script": f"{name}.py"})
    comparison = compare([tmp_path])
    assert (comparison.final_kind, comparison.target.kind) == ("validation", "training")
    table = method_table(comparison)
    rows = [dict(zip(table.header, row, strict=True)) for row in table.texts]
    assert comparison.target.text in {row["final training loss (mean of 10 steps)"] for row in rows}
    assert rows[0]["final validation loss"] == f"{final(0.02):.4g}"


@pytest.mark.parametrize(
    ("schedule", "is_mid_schedule"),
    [
        ({"shape": "cosine"}, True),
        ({"shape": "linear", "decay_fraction": 0.2}, True),
        ({"shape": "cosine", "final": 1}, False),
        ({"shape": "constant"}, False),
    ],
)
def test_a_reading_before_the_end_of_a_decay_is_uncertain(write_run, tmp_path, schedule, is_mid_schedule):
    for name, rate in (("adamw", 0.02), ("muon", 0.025)):
        write_run(name, optimizer=name, rate=rate, settings={"lr_schedule": schedule})
    comparison = compare([tmp_path], 2.0)
    assert any("mid-schedule" in one for one in comparison.cautions) == is_mid_schedule
    assert comparison.decide_on("100 Mbit/s").is_tie == is_mid_schedule


@pytest.mark.slow
def test_a_training_that_was_repeated_at_other_bandwidths_is_one(write_run, tmp_path: Path) -> None:
    for name in ("adamw", "muon"):
        for rate in (1e7, 1e8, 1e9):
            write_run(f"{name}-{rate:g}", optimizer=name, bandwidth=rate)
    comparison = compare([tmp_path])
    assert [method.label for method in comparison.methods] == ["AdamW", "Muon"]
    assert comparison.timings.common == (1e7, 1e8, 1e9)
    assert len(comparison.runs) == 6
    # another end is another training, as where workers do not wait for each other
    summary = tmp_path / "adamw-1e+09" / "summary.json"
    summary.write_text(summary.read_text().replace('"params_sha256": "00"', '"params_sha256": "01"'))
    assert len(compare([tmp_path]).methods) == 3


def test_a_run_may_be_labelled_afterwards(write_run, tmp_path: Path) -> None:
    from simdist._src.runs.storage.schemas import hash_scenario, read_yaml

    run = write_run("run")
    noted = hash_scenario(read_yaml(run / "scenario.yaml"))
    (run / "environment.json").write_text(f'{{"scenario_sha256": "{noted}"}}')
    with (run / "scenario.yaml").open("a") as file:
        file.write("label: ours\n")
    [found] = find_runs([run])
    assert (found.label, found.scenario_edited) == ("ours", False)


def test_a_target_that_tells_nothing_is_refused_or_told(write_run, tmp_path: Path) -> None:
    write_run("run")
    with pytest.raises(InputError, match="--target: got nan"):
        compare([tmp_path], target=math.nan)
    assert not [line for line in compare([tmp_path], target=1.5).cautions if "first evaluation" in line]
    [told] = [line for line in compare([tmp_path], target=99).cautions if "first evaluation" in line]
    assert "target 99" in told
    assert "AdamW" in told
    with pytest.raises(InputError, match="--group-by: got ''"):
        compare([tmp_path], by=[])


def test_a_sweep_s_methods_come_in_the_order_of_its_file(write_run, tmp_path: Path) -> None:
    for label, optimizer in (("a", "adamw"), ("b", "muon"), ("c", "dion")):
        write_run(f"x/{label}", optimizer=optimizer, settings={"label": label})
    assert [method.label for method in group_methods(find_runs([tmp_path]))] == ["a", "b", "c"]
    (tmp_path / "x" / "sweep.yaml").write_text("methods: {b: {}, c: {}, a: {}}")
    assert [method.label for method in group_methods(find_runs([tmp_path]))] == ["b", "c", "a"]
    (tmp_path / "x" / "sweep.yaml").write_text("over: {optimizer: [{name: dion}, muon, adamw]}")
    assert [method.label for method in group_methods(find_runs([tmp_path]))] == ["c", "b", "a"]
    given = [tmp_path / "x" / name for name in "abc"]
    assert [run.path for run in find_runs(given)] == given


def test_a_weak_baseline_gets_a_second_target(write_run, tmp_path: Path) -> None:
    for name, optimizer, rate in (("a", "adamw", 0.002), ("b", "muon", 0.019), ("c", "dion", 0.02)):
        write_run(name, optimizer=optimizer, rate=rate)
    found = compare([tmp_path])
    low = found.low_target
    assert low is not None
    assert (found.target.loss, low.loss) == (pytest.approx(final(0.002)), pytest.approx(final(0.019)))
    asked = [str(row[0]) for row in winners_table(found).rows]
    assert [one for one in asked if one.startswith(f"first to loss {low.text}")]
    for told in (f"loss {found.target.text}, the baseline", f"{low.text}, the lowest"):
        assert told in found.target_description
    assert compare([tmp_path], target=2.0).low_target is None
    assert compare([tmp_path / "a", tmp_path / "c"]).low_target is None, "it is the target"


def test_the_default_target_is_the_baselines_loss_which_others_may_miss(write_run, tmp_path: Path) -> None:
    for name, optimizer, rate in (("a", "adamw", 0.019), ("b", "muon", 0.02), ("c", "dion", 0.002)):
        write_run(name, optimizer=optimizer, rate=rate)
    found = compare([tmp_path])
    assert found.target.loss == pytest.approx(final(0.019))
    table = build_headline_table(found)
    assert [row[-1] == "never" for row in table.texts] == [False, False, True]
    assert table.title.count("validation loss") == 2
