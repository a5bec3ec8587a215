"""Sites and retiming are spelled alike, and mean the same, in every command and in Python."""

from __future__ import annotations

import json
from pathlib import Path

import networkx as nx
import pandas as pd
import pytest

import simdist
from simdist._src.extras.studies.settings import StudySettings
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.site_options import SiteOptions
from simdist.errors import InputError
from tests.runs.resumed_runs import call  # noqa: F401

BASE = simdist.Scenario.from_dict(
    {
        "steps": 3,
        "workload": {"name": "teacher"},
        "optimizer": {"name": "sgd", "lr": 0.01},
        "mesh": {"replicas": 4},
        "evaluation": {"every": 1},
    }
)
METHODS = {"fast": {"optimizer.lr": 0.01}, "slow": {"optimizer": {"name": "adamw", "lr": 1e-9}}}
STUDY = StudySettings(base=BASE, methods=METHODS, seeds=(0,))
RATES = {"network.bandwidth": [1e5, 1e7]}
RETIME = "network.bandwidth=100kbit/s,10Mbit/s"
EQUAL = {"sites": 2, "link": "1Mbit/s,30ms"}
MIXED = {"cluster": ["3xh100,2Mbit/s", "1xa100"], "link": "1Mbit/s,30ms"}
OPTIONS = [
    ("--sites 2 --link 1Mbit/s,30ms", EQUAL),
    ("--link 1Mbit/s,30ms", EQUAL),
    ("--site 3xh100,2Mbit/s --site 1xa100 --link 1Mbit/s,30ms", MIXED),
    ("--cluster sites.yaml --link 1Mbit/s,30ms", MIXED),
]


@pytest.fixture
def command(call):  # noqa: F811
    Path("scenario.yaml").write_text(BASE.to_yaml())
    Path("study.yaml").write_text(STUDY.to_yaml())
    Path("sites.yaml").write_text("sites: [{gpus: 3xh100, download: 2Mbit/s}, {gpus: 1xa100}]")

    def command(text):
        status, out, err = call(*text.split(), "--json")
        assert status == 0, err
        return json.loads(out)

    return command


def list_times(folder):
    loaded = simdist.load(folder)
    run = loaded if isinstance(loaded, simdist.Run) else loaded[0]
    files = [run.folder / "steps.parquet", *run.folder.glob("retimed/*/steps.parquet")]
    own, *retimed = (pd.read_parquet(file).simulated_seconds.tolist() for file in files)
    return [own, *sorted(retimed, reverse=True)]


@pytest.mark.slow
@pytest.mark.cover(2, ids=["^--site", "^--cluster"])
@pytest.mark.parametrize(("options", "keywords"), OPTIONS)
def test_every_command_gives_the_same_times(command, options, keywords):
    expected = simdist.run(BASE, "expected", **keywords, retime=RATES, progress=False)
    assert (
        expected.scenario.network
        == simdist.plan(BASE, gpus_per_site=keywords.get("sites"), **keywords).scenario.network
    )
    times = list_times("expected")
    assert times[1][-1] > times[0][-1] > times[2][-1]
    for source in ("run scenario.yaml", "sweep scenario.yaml --over seed=0,1", "study study.yaml"):
        out = source.split()[0]
        command(f"{source} {options} --retime {RETIME} --out {out}")
        assert list_times(out) == times
    assert command("run scenario.yaml --out plain")["params_sha256"] == expected.summary["params_sha256"]
    before = list_times("plain")
    command(f"report plain {options} --retime {RETIME}")
    assert list_times("plain/.retimed-runs") == times
    assert list_times("plain") == before
    command(f"retime plain {RETIME} {options}")
    assert list_times("plain")[1:] == times[1:]


@pytest.mark.slow
def test_every_function_gives_the_same_times(command):
    times = list_times(simdist.run(BASE, **EQUAL, retime=RATES).folder)
    simdist.sweep(BASE, out="sweep", methods=METHODS, **EQUAL, retime=RATES)
    simdist.study(STUDY, "study", **EQUAL, retime=RATES)
    plain = simdist.run(BASE, "plain", **MIXED)
    cluster = {"cluster": ["2xh100"], **EQUAL}
    assert plain.retime(**cluster)[0].steps.simulated_seconds.equals(
        simdist.run(BASE, **cluster).steps.simulated_seconds
    )
    simdist.report(simdist.run(BASE), "report", **EQUAL, retime=RATES)
    assert list_times("sweep") == list_times("study") == list_times("report/.retimed-runs") == times


@pytest.mark.slow
@pytest.mark.cover(0)
def test_report_on_other_sites_equals_that_of_a_study_on_them(command):
    study = "study study.yaml --set tuning.over.accumulate=[1,2] --set tuning.trials=2 --set tuning.seeds=[9]"
    options = f"{OPTIONS[0][0]} --retime {RETIME}"
    command(f"{study} {options} --out trained")
    command(f"{study} --out plain")
    assert command(f"report plain {options} --out page") == command("report trained --out page")


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes", [{"schedule.name": "gossip"}, {"engine.name": "stacked"}, {"mesh.replicas": 2, "mesh.shards": 2}]
)
def test_run_on_mixed_gpus_equals_its_retiming(tmp_path, changes):
    trained = simdist.run(BASE, tmp_path / "mixed", settings=changes, **MIXED)
    plain = simdist.run(BASE, tmp_path / "plain", settings=changes)
    assert plain.retime(**MIXED)[0].steps.simulated_seconds.equals(trained.steps.simulated_seconds)
    [faster] = plain.retime(cluster=["3xh100,2Mbit/s", "1xh100"], link=MIXED["link"])
    assert faster.steps.compute_seconds.sum() < trained.steps.compute_seconds.sum()


@pytest.mark.slow
def test_released_spelling_of_retiming_gives_the_same_result(command):
    command("run scenario.yaml --out run")
    assert command(f"retime run --over {RETIME}") == command(f"retime run {RETIME}")


@pytest.mark.parametrize(
    "network",
    [
        {"topology": "two-level", "island_size": 1, "upload": 1e3},
        {"topology": "sites", "site_sizes": [1, 3], "bandwidths": [1e3, 1e4], "latencies": [1, 2]},
        {"topology": "wan", "regions": {"a": 1, "b": 3}, "bandwidths": [[None, 1e3], [1e3, None]]},
    ],
)
def test_link_alone_keeps_the_sites_and_replaces_their_links(network):
    base = override(BASE, {"network": network})
    placed = SiteOptions(link="1Mbit/s,30ms").place(base, {}).network
    graph = placed.graph(4)
    assert placed.clusters(4) == base.network.clusters(4)
    assert min(rate for *_, rate in graph.edges(data="bandwidth")) == 1e6
    assert nx.shortest_path_length(graph, *placed.hosts(4)[:2], "latency") == pytest.approx(0.03, rel=0.01)
    assert SiteOptions(**EQUAL).place(base, {}) == SiteOptions(**EQUAL).place(BASE, {})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keywords", "sizes"),
    [
        ({"methods": {"a": {}, "b": {"mesh.replicas": 2}}, **EQUAL}, [2, 1]),
        ({"over": {"mesh.replicas": [4, 6]}, "gpus_per_site": 2, "link": "1Mbit/s"}, [2, 2]),
        ({"over": RATES, "sites": 4, "settings": {"network.site_latency": "1ms"}}, [1, 1]),
    ],
)
def test_each_run_of_a_sweep_fills_the_sites(tmp_path, keywords, sizes):
    assert [run.scenario.network.site_size for run in simdist.sweep(BASE, out=tmp_path, **keywords)] == sizes


@pytest.mark.parametrize(
    ("keywords", "words"),
    [
        ({**EQUAL, "sites": 3}, "--sites: got 3.*4 workers"),
        ({**EQUAL, "sites": 0}, "--sites: got 0"),
        ({"sites": 2}, "--link: got None"),
        ({**EQUAL, "cluster": ["8xh100"]}, "--site: got 16 GPUs"),
        ({**EQUAL, "settings": {"network.bandwidth": 1e9}}, "network.bandwidth: got 1000000000"),
        ({**EQUAL, "settings": {"network.topology": "ring"}}, "network.topology"),
        ({**EQUAL, "over": {"mesh.replicas": [2, 4]}}, r"\[2, 4\] workers.*--gpus-per-site"),
        ({"retime": {"steps": [1]}}, "--retime: steps"),
    ],
)
def test_invalid_options_are_rejected_before_training(tmp_path, keywords, words):
    with pytest.raises(InputError, match=words):
        simdist.sweep(BASE, out=tmp_path / "out", **{"over": {"seed": [0]}, **keywords})
    assert not (tmp_path / "out").exists()


@pytest.mark.slow
def test_results_give_numeric_times_and_runs_by_method(tmp_path):
    results = simdist.sweep(BASE, {"seed": [0, 1]}, tmp_path, methods=METHODS)
    retimed = results.retime(RATES)
    assert "slow" in results
    assert [(run.scenario.label, run.scenario.seed) for run in results["slow"]] == [("slow", 0), ("slow", 1)]
    with pytest.raises(KeyError, match=r"'Slow'.*'slow'"):
        results["Slow"]
    target = results[0].summary["final_val_loss"]
    frame = results.time_to_target([target, 1e-9])
    assert list(frame.select_dtypes("number")) == ["seed", "bandwidth", "target", "seconds", "at_least", "at_most"]
    assert len(frame) == 2 * 2 * 3 * 2
    assert frame[frame.target == 1e-9].seconds.isna().all()
    seconds = frame.set_index(["method", "seed", "bandwidth", "target"]).seconds
    assert seconds["fast", 0, 1e5, target] == pytest.approx(retimed[0].summary["simulated_seconds"])
    chosen = frame[(frame.target == target) & (frame.bandwidth < 1e9)].reset_index(drop=True)
    assert retimed.time_to_target(target).equals(chosen)
