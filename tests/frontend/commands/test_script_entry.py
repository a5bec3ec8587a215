"""Scenario files run as scripts through ``simdist.main``, and ``simdist demo`` prints a short answer."""

import json
import os
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

from simdist._src.base.settings.units import parse_size
from simdist._src.extras.studies.loading import load_study
from simdist._src.extras.studies.overrides import override_study
from simdist._src.frontend.commands import script_entry
from simdist._src.runs.scenario.loading import override
from simdist._src.runs.storage.run_reader import read_run
from simdist.errors import InputError
from tests.reports.page.repeated_reports import share_one_site_plans
from tests.runs.resumed_runs import call, keep_figures, report_quickly

__all__ = ["call"]  # a fixture

ROOT = Path(__file__).parents[3]
SCENARIO = """
import simdist

def scenario():
    return simdist.Scenario(
        name="tiny", steps=2, workload="teacher", optimizer={"name": "sgd", "lr": 0.01}, mesh={"replicas": 2}
    )
"""
SWEEP = "def sweep():\n    return simdist.Sweep(name='tiny', base=scenario(), methods=%r)\n"
METHODS = {"fp32": {}, "half": {"wire.grads": "bf16"}}
MAIN = "if __name__ == '__main__':\n    simdist.main(%s)\n"


def read_summary(folder):
    return json.loads(Path(folder, "summary.json").read_text())


def list_folders(folder):
    return sorted(path.name for path in Path(folder).iterdir() if path.is_dir())


@pytest.fixture
def python(tmp_path, monkeypatch):
    """Run source code as a script in this process and return its exit status."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(script_entry, "run_and_exit", lambda command: command())

    def run(source, *args):
        file = tmp_path / f"script{len([*tmp_path.glob('*.py')])}.py"
        file.write_text(source)
        monkeypatch.setattr(sys, "argv", [str(file), *args])
        with pytest.raises(SystemExit) as ended:
            runpy.run_path(str(file), run_name="__main__")
        return ended.value.code

    return run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("extra", "defaults", "args", "run"),
    [
        ("", "", [], "runs/tiny"),
        ("", "out='a'", [], "a"),
        ("", "out='a'", ["--out", "b", "--debug"], "b"),
        ("", "", ["--over", "seed=4,5"], "runs/tiny-sweep/seed=5"),
        ("", "over={'optimizer.lr': [1e-5], 'steps': [8, 9]}", [], "runs/tiny-sweep/lr=1e-05"),
        ("", "over={'seed': [1]}", ["--over=seed=2"], "runs/tiny-sweep/seed=2"),
        (SWEEP % METHODS, "", [], "runs/tiny/half"),
        (SWEEP % METHODS, "'run'", [], "runs/tiny"),
        (SWEEP % METHODS, "out='a', report=True", ["run"], "runs/tiny"),
    ],
)
def test_options_override_script_defaults(python, extra, defaults, args, run):
    assert python(SCENARIO + extra + MAIN % defaults, *args, "--set", "steps=3", "--engine", "stacked") == 0
    assert (read_summary(run)["steps"], read_summary(run)["engine"]) == (3, "stacked")


@pytest.mark.parametrize(
    ("source", "args", "named"),
    [
        (SCENARIO + MAIN % "", ["swep"], "swep"),
        (SCENARIO + MAIN % "report=True", [], "report"),
        ("import simdist\n" + MAIN % "", [], "scenario"),
    ],
)
def test_bad_invocation_is_rejected(python, source, args, named):
    with pytest.raises(InputError, match=named):
        python(source, *args)


def test_retime_is_validated_before_training(python):
    source = SCENARIO + SWEEP % METHODS + MAIN % "retime={'network.bandwidth': ['1Mbit/s', '2Mbit/s']}"
    for bad in ("seed=1", "network.bandwidth=fast"):
        assert python(source, "--retime", bad) == 2
        assert not Path("runs").exists()
    assert python(source) == 0
    assert list_folders("runs/tiny/half/retimed") == ["bandwidth=1Mbit-s", "bandwidth=2Mbit-s"]


@pytest.mark.slow
def test_sweep_table_leads_with_slow_link_bytes(python, capsys):
    network = "network={topology: two-level, island_size: 2, bandwidth: 1Mbit/s, island_bandwidth: 1Gbit/s}"
    assert python(SCENARIO + SWEEP % METHODS + MAIN % "", "--set", network, "--set", "mesh.shards=2") == 0
    run = read_run(Path("runs/tiny/half"))
    assert 0 < run.bottleneck_bytes_per_step < run.total_bytes_per_step
    row = next(line.split() for line in capsys.readouterr().out.splitlines() if line.startswith("half"))
    expected = [run.bottleneck_bytes_per_step, run.total_bytes_per_step]
    assert [*map(parse_size, row[1:3])] == pytest.approx(expected, rel=1e-3)


@pytest.mark.slow
def test_renamed_method_reuses_its_run(python):
    assert python(SCENARIO + SWEEP % METHODS + MAIN % "") == 0
    before = read_summary("runs/tiny/half")
    methods = {"median": {"compression.replicas": "median"}, "bf16": METHODS["half"]}
    for _ in range(2):
        assert python(SCENARIO + SWEEP % methods + MAIN % "", "--retime", "network.bandwidth=1Mbit/s") == 0
        labels = {name: read_run(Path("runs/tiny", name)).scenario["label"] for name in list_folders("runs/tiny")}
        assert labels == {"fp32": "fp32", "half": "bf16", "median": "median"}
        assert read_summary("runs/tiny/half") == before


@pytest.mark.slow
@pytest.mark.parametrize(("key", "value"), [("compression.replicas", "median"), ("compute.speeds", "{1: 0.5}")])
def test_enabling_an_unset_section_does_not_reuse_runs(python, capsys, key, value):
    source = SCENARIO + SWEEP % {"fp32": {}} + MAIN % ""
    assert python(source) == 0
    assert python(source, "--set", f"{key}={value}") == 2
    assert key in capsys.readouterr().err


def test_study_overrides_reach_every_method():
    study = load_study(str(ROOT / "scenarios/optimizers_study.py"), quick=True)
    changes = {"steps": 7, "optimizer.auxiliary.eps": 1e-5, "seeds": [5], "tuning.trials": 11}
    changed = override_study(study, {**changes, "networks.network.bandwidth": ["1Mbit/s"]})
    assert (changed.seeds, changed.tuning.trials, changed.networks) == ((5,), 11, {"network.bandwidth": ["1Mbit/s"]})
    scenarios = [override(changed.base, keys) for keys in changed.methods.values()]
    assert {(one.steps, one.optimizer.auxiliary.eps) for one in scenarios} == {(7, 1e-5)}
    assert override_study(study, {"optimizer.lr": 1, "tuning": None}).tuning is None
    for key in ("seed", "optimizer.lr", "stepz", "tuning.trialz"):
        with pytest.raises(InputError, match=key):
            override_study(study, {key: 1})


@pytest.mark.slow
def test_demo_prints_a_short_answer_and_shares_its_folder_with_the_script(python, monkeypatch, capsys):
    monkeypatch.delenv("COLUMNS", raising=False)
    report_quickly(monkeypatch)
    share_one_site_plans(monkeypatch)
    keep_figures(monkeypatch, "time_vs_bandwidth")
    small = [
        "steps=5",  # a round of MuLoCo
        "evaluation.every=1",
        "lr_schedule.warmup=0",
        "budgets=[]",
        "workload.width=16",
        "workload.depth=1",
        "workload.validation_batches=1",
    ]
    options = ["--engine=stacked", "--over=seed=0,1", *(f"--set={one}" for one in small)]
    status = python("from simdist._src.frontend.commands.cli import app\napp()", "demo", *options)
    out, err = capsys.readouterr()
    lines = [line for line in (out + err).splitlines() if line]
    assert status == 0
    assert len(set(lines)) == len(lines)
    answer = next(at for at, line in enumerate(lines) if line.startswith("Fastest"))
    assert answer == 6 * 2 + 2  # a line of progress for each run, and one before and after them
    assert len(lines) - answer <= 30
    assert [line for line in lines if len(line) > 100] == []
    page = Path(out.splitlines()[-1].removeprefix("Report: "))
    assert (page.parent / "figures/time_vs_bandwidth.png").is_file()
    assert len(list_folders(page.parent / "Orth-Dion-d-8,seed=1/retimed")) == 10
    assert not [*page.parent.glob("**/trace.json")]
    report_quickly(monkeypatch)
    assert python((ROOT / "scenarios/bandwidth_vs_convergence.py").read_text(), *options, "--json") == 0
    result = json.loads(capsys.readouterr().out)
    assert [point["status"] for point in result["points"]] == ["skipped"] * 12
    assert result["report"] == str(page)


@pytest.mark.slow
@pytest.mark.cover(0)
def test_script_and_sibling_classes_run_on_ray_and_resume(call, tmp_path):
    folder = tmp_path / "project"
    folder.mkdir()
    (folder / "my_codec.py").write_text((ROOT / "scenarios/custom_codec.py").read_text())
    source = (ROOT / "scenarios/custom_optimizer.py").read_text()
    source = source.replace("import simdist\n", "import simdist\nfrom my_codec import Ternary\n")
    file = folder / "train.py"
    file.write_text(source.replace("steps=60,", "steps=4, wire=simdist.WireSettings(grads=Ternary()),"))
    options = ["--set=workload.width=16", "--set=workload.depth=1", "--set=checkpoint.every=2"]
    command = [sys.executable, file, *options, "--set=steps=2", "--engine=ray", "--out", tmp_path / "script"]
    subprocess.run(command, check=True, env={**os.environ, "PYTHONPATH": str(ROOT)}, timeout=300)
    assert call("resume", tmp_path / "script", "--set=steps=4", "--engine=inline")[0] == 0
    assert call("run", file, *options, "--out", tmp_path / "cli")[0] == 0
    for key in ("params_sha256", "ledger_sha256"):
        assert read_summary(tmp_path / "script")[key] == read_summary(tmp_path / "cli")[key]
    assert not read_run(tmp_path / "script").environment.get("code_changes")


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        ([], []),
        (["--over=seed=1,2"], ["--parallel=3"]),
        (["study", "--parallel=1"], ["--parallel=3", "--parallel=1"]),
        (["study", "--ray-address", "auto"], []),
    ],
)
def test_parallel_is_a_default_for_several_runs_on_this_machine(python, monkeypatch, args, expected):
    monkeypatch.setattr(script_entry, "count_cores", lambda: 3)
    monkeypatch.setattr(script_entry, "app", lambda words, prog_name: sys.exit(words))
    words = python(SCENARIO + MAIN % "parallel=4", *args)
    assert [word for word in words if word.startswith("--parallel")] == expected
