"""The interval study's arms synchronize as their labels say, and its tables follow from losses and step times."""

import pandas as pd
import pytest

import simdist
from analysis.findings.intervals import design, outcomes
from analysis.findings.intervals.__main__ import HERE
from analysis.findings.step_times import add_times, list_rates, measure_methods
from simdist._src.runs.scenario.overrides import override
from tests.runs.test_wire_schedule import make_scenario


@pytest.mark.slow
def test_every_arm_has_the_same_tokens_and_synchronizes_at_its_interval():
    for arm in design.build_arms().values():
        scenario = override(design.build_base(arm), arm.settings)
        assert scenario.steps * scenario.accumulate == 1440
        assert scenario.schedule.cycle * scenario.accumulate == arm.interval


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("changes", [{"accumulate": 12}, {"schedule": {"name": "diloco", "every": 12}}], ids=str)
def test_a_short_run_gives_the_time_and_bytes_of_a_long_one(tmp_path, changes):
    scenario = make_scenario(**changes, **{"overlap.policy": "dataflow", "workload.depth": 1})
    times = measure_methods({"A": scenario}, [1e6], ["5ms"])
    (row,) = add_times(pd.DataFrame({"method": ["A"], "steps": [48]}), times).itertuples()
    longer = {"steps": 48 // scenario.accumulate, "network.bandwidth": 1e6, "network.latency": "5ms"}
    summary = simdist.run(override(scenario, longer), tmp_path, progress=False).summary
    assert row.seconds == pytest.approx(summary["simulated_seconds"])
    assert row.slow_link_bytes == pytest.approx(summary["bottleneck_bytes_per_step"] * summary["steps"])


def test_the_front_names_the_fastest_arm_at_each_bandwidth():
    rates = pd.Series(list_rates(1e6, 1e7), list_rates(1e6, 1e7))
    times = pd.DataFrame({"alone": 5.5, "rare": 2 + 5e6 / rates, "frequent": 1 + 13e6 / rates})
    assert outcomes.describe_front(times).splitlines() == [
        "- 1 Mbit/s: alone",
        "- 1.5 Mbit/s to 7 Mbit/s: rare",
        "- 10 Mbit/s: frequent",
    ]


@pytest.mark.slow
def test_finished_arms_are_bracketed_and_tabulated_with_the_reused_ones():
    results = outcomes.read_results(HERE)
    assert results.tuning[results.tuning.chosen].not_bracketed.isna().all()
    assert set(results.runs.method) == {*results.tuning.method, "AdamW, every 1", "Muon, every 1"}
    assert results.runs.groupby("method").size().nunique() == 1


@pytest.mark.slow
def test_tables_are_built_from_the_csv_files() -> None:
    assert outcomes.format_tables(outcomes.read_results(HERE)) == (HERE / "tables.md").read_text(encoding="utf-8")
