"""All commands give a run the same bottleneck under the same settings."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from simdist._src.base.files.yaml_io import dump_yaml
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, StreamOp
from simdist._src.extras.launcher.driver import execution
from simdist._src.extras.launcher.protocol import Outcome, StepRecord
from simdist._src.extras.studies.comparison import build_comparison
from simdist._src.reports.page.html_report import build_report_data
from simdist._src.reports.simulation.required_bandwidth import tabulate_utilization
from simdist._src.reports.summary_tables.bottlenecks import describe_bottlenecks
from simdist._src.runs.replay import bottleneck_search
from simdist._src.runs.retime.inputs import read_timing_config
from simdist._src.runs.retime.run_bottleneck import find_run_bottleneck
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.run_reader import find_runs
from tests.runs.resumed_runs import call

__all__ = ["call"]

SCENARIO = {
    "steps": 4,
    "workload": {"name": "teacher", "rows": 16, "columns": 8, "matrices": 3},
    "mesh": {"replicas": 4},
    "optimizer": {"name": "sgd", "lr": 0.02},
    "network": {"topology": "sites", "site_size": 1, "bandwidth": "5Mbit/s", "latency": "5ms"},
    "compute": {"device": "custom", "peak_flops": 1e8},
}


@pytest.fixture
def ask(call):
    def ask(command, *arguments):
        status, out, errors = call(command, "--json", *arguments)
        assert status == 0, errors
        return json.loads(out)

    return ask


def find_stored(folder, changes=None):
    return find_run_bottleneck(Path(folder), override(read_timing_config(Path(folder)), changes or {}))


def retime(ask, folder, *arguments):
    [run] = ask("retime", folder, *arguments)["runs"]
    return [network["bottleneck"] for network in run["networks"]]


def drop_traffic(bottleneck):
    """Only a plan knows the parameters in each FSDP unit, by which it names the tensors."""
    return {key: value for key, value in bottleneck.items() if key != "traffic"}


@pytest.mark.slow
@pytest.mark.cover(1, ids=["diloco", "gossip"])
@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"schedule": {"name": "diloco", "every": 2}},
        {"schedule": {"name": "gossip"}},
        {"mesh": {"replicas": 2, "shards": 2}, "overlap": {"policy": "fsdp"}},
    ],
    ids=str,
)
def test_plans_and_trained_runs_agree_with_retiming(changes, ask, call):
    Path("scenario.yaml").write_text(dump_yaml(SCENARIO | changes))
    [planned] = ask("plan", "scenario.yaml", "--out=plan")["plans"].values()
    expected = drop_traffic(planned["bottleneck"])
    assert expected["latency"]["transfers_per_step"] > 0
    assert expected["text"] in call("plan", "scenario.yaml")[1]
    trained = ask("run", "scenario.yaml", "--out=run", "--retime=network.bandwidth=5Mbit/s")
    assert drop_traffic(trained["retimed"][0]["bottleneck"]) == expected
    for folder in ("plan", "run"):
        slow, own = retime(ask, folder, "network.bandwidth=10kbit/s,5Mbit/s")
        assert drop_traffic(own) == expected
        assert own == find_stored(folder).to_dict()
        assert slow == find_stored(folder, {"network.bandwidth": 1e4}).to_dict()
        assert slow["limit"] == "bandwidth"
        assert expected["text"] in call("retime", folder, "network.bandwidth=5Mbit/s")[1]
    [row] = tabulate_utilization(find_runs([Path("run")])).rows
    assert row.limiting_settings == find_stored("run", {"network.bandwidth": 1e15}).cause


@pytest.mark.slow
def test_contention_on_faster_links_is_not_counted_as_latency(ask):
    # Moving the bytes takes 2% of the step from the GPU on any network, which is no limit's share.
    settings = ["--set=workload.batch=32", "--set=overlap.policy=dataflow", "--set=overlap.buckets=8"]
    plans = ask("plan", "gpt2-124m", "--sites=2", "--link=100Gbit/s,1ms", *settings)["plans"]
    [bottleneck] = (plan["bottleneck"] for plan in plans.values())
    shares = bottleneck["shares"]
    assert bottleneck["limit"] == "bandwidth"
    assert shares["compute"] + shares["bandwidth"] + shares["latency"] == pytest.approx(0.98, abs=0.01)


@pytest.mark.slow
def test_imported_losses_agree_with_retiming(ask):
    Path("scenario.yaml").write_text(dump_yaml(SCENARIO | {"schedule": {"name": "diloco", "every": 5}}))
    Path("losses.csv").write_text("step,train_loss\n1,3.0\n500,2.0\n1000,1.0\n")
    [planned] = ask("plan", "scenario.yaml", "--losses=losses.csv", "--out=run")["plans"].values()
    [retimed] = retime(ask, "run", "network.bandwidth=5Mbit/s")
    assert drop_traffic(retimed) == drop_traffic(planned["bottleneck"])
    assert retimed["bytes_per_step"] == pytest.approx(planned["bottleneck_bytes_per_step"])
    assert find_run_bottleneck(Path("run"), read_timing_config(Path("run"))).to_dict() == retimed


def start_ranks(spec, stdout=None):
    """Stand in for two ranks that average 20 tensors in every other step, after a large broadcast in the first."""

    def record(op, size):
        return (CollectiveOp(op, "workers", "script", "w", "fp32", size), StreamOp(after=(1,)))

    for step in range(1, 9):
        ops = [(ComputeOp(1e9, purpose="forward"), StreamOp())] + [record("broadcast", 10**9)] * (step == 1)
        ops += [record("all_reduce", 10**6)] * (0 if step % 2 else 20)
        for rank in range(2):
            yield StepRecord(rank, step, tuple(ops), {})
    yield Outcome(None)


@pytest.fixture
def launch_options(call, monkeypatch):
    monkeypatch.setattr(execution, "run_on_local_host", start_ranks)
    Path("train.py").touch()
    return "--sites=2", "--gpus-per-site=1", "--link=10Gbit/s,0.4ms", "--set=network.collectives=ring"


@pytest.mark.slow
def test_a_launch_agrees_with_retiming(ask, call, launch_options):
    launched = ask("launch", *launch_options, "--out=run", "train.py")["bottleneck"]
    # Each all-reduce sends 8 Mbit in 0.8 ms, and waits for two hops of 0.4 ms. The NICs have 400 Gbit/s.
    assert launched["shares"]["bandwidth"] == pytest.approx(0.5 * (1 - 10 / 400), abs=0.002)
    assert launched["shares"]["latency"] == pytest.approx(0.5, abs=0.01)
    assert launched["latency"] == {
        "setting": "network.latency",
        "transfers_per_step": 10,
        "max_transfers_per_step": 20,
        "latencies_per_step": 20,
    }
    assert launched == retime(ask, "run", "network.bandwidth=10Gbit/s")[0] == find_stored("run").to_dict()
    assert launched["text"] in call("launch", *launch_options, "train.py")[1]
    both = ask("launch", *launch_options, "--retime=network.speed=1,0.01", "train.py")
    assert both["bottleneck"] == launched
    assert [row["bottleneck"] for row in both["retimed"]] == retime(ask, "run", "network.speed=1,0.01")


@pytest.mark.slow
def test_retime_prints_one_line_for_each_distinct_bottleneck(ask, call, launch_options):
    ask("launch", *launch_options, "--out=run", "train.py")
    out = call("retime", "run", "network.bandwidth=10Mbit/s,100Mbit/s,9Gbit/s,400Gbit/s,1Tbit/s")[1]
    slow, close, fast = (line for line in out.splitlines() if line.startswith("Bottleneck"))
    assert all(words in slow for words in ("network.bandwidth=10Mbit/s", "100Mbit/s"))
    assert all(words in close for words in ("network.bandwidth=9Gbit/s", "Latency", "10 collectives"))
    assert all(words in fast for words in ("at 400Gbit/s: latency", "1Tbit/s"))
    assert "server_bandwidth" not in out


@pytest.mark.slow
def test_each_run_of_a_sweep_has_its_bottleneck(ask, call):
    Path("scenario.yaml").write_text(dump_yaml(SCENARIO))
    ask("sweep", "scenario.yaml", "--over=network.latency=1us,1s", "--out=sweep")
    runs = ask("retime", "sweep", "network.bandwidth=1Mbit/s")["runs"]
    limits = {Path(run["run"]).name: run["networks"][0]["bottleneck"]["limit"] for run in runs}
    assert limits == {"latency=1us": "bandwidth", "latency=1s": "latency"}
    rows = [line.split() for line in call("retime", "sweep", "network.bandwidth=1Mbit/s")[1].splitlines()]
    assert all(list(row) in rows for row in limits.items())


@pytest.mark.slow
def test_a_stored_run_needs_no_torch(ask, launch_options):
    ask("launch", *launch_options, "--out=run", "train.py")
    code = (
        "import sys; from pathlib import Path; from simdist._src.runs.retime.inputs import read_timing_config; "
        "from simdist._src.runs.retime.run_bottleneck import find_run_bottleneck; "
        "find_run_bottleneck(Path('run'), read_timing_config(Path('run'))); "
        "heavy = ('torch', 'simdist._src.extras.planner', 'simdist._src.extras.launcher.driver'); "
        "print([name for name in sys.modules if name.startswith(heavy)])"
    )
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "[]\n"


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize(("latency", "limits"), [("0s", ["bandwidth", "compute"]), ("1s", ["latency", "latency"])])
def test_a_report_states_the_bottleneck_at_both_ends(ask, latency, limits):
    Path("scenario.yaml").write_text(dump_yaml(SCENARIO))
    network = [f"--set=network.{one}" for one in (f"latency={latency}", "site_latency=0s", "window=1TB")]
    ask("run", "scenario.yaml", "--out=run", "--set=compute.peak_flops=1e7", *network)
    retimed = retime(ask, "run", "network.bandwidth=1Mbit/s,1Tbit/s")
    comparison = build_comparison([Path("run")], explained=True)
    data = build_report_data(comparison)
    [by_network] = data["bottleneck"].values()
    assert [by_network["1 Mbit/s"], by_network["1 Tbit/s"]] == retimed
    assert [data["bottlenecks"][0][name].split()[0] for name in ("1 Mbit/s", "1 Tbit/s")] == limits
    stated = [sentence.partition(": ")[2] for sentence in describe_bottlenecks(comparison)]
    assert stated == [one["text"].partition(": ")[2] for one in retimed]


@pytest.mark.slow
def test_retime_prints_its_table_before_it_searches_each_network(ask, call, monkeypatch):
    Path("job.yaml").write_text(dump_yaml(SCENARIO))
    ask("run", "job.yaml", "--out=run")
    rates = ["10kbit/s", "10Gbit/s", "20Gbit/s"]
    over = f"network.bandwidth={','.join(rates)}"
    assert retime(ask, "run", over) == [find_stored("run", {"network.bandwidth": rate}).to_dict() for rate in rates]
    search = bottleneck_search._Search.run
    monkeypatch.setattr(bottleneck_search._Search, "run", lambda self: print("SEARCH") or search(self))
    table, *later = call("retime", "run", over)[1].split("SEARCH")
    assert all(rate in table for rate in rates)
    assert len(later) == len(rates)
