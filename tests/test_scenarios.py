"""Every file in ``scenarios/`` validates, runs at a small size on each supported engine, and is reproducible.

New files are picked up automatically. Add an entry to :data:`SMALLER` if one is slow at two steps.
"""

from __future__ import annotations

import ast
import json
import runpy
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from scenarios import scaling
from simdist import run as run_scenario
from simdist._src.base.files.yaml_io import parse_yaml
from simdist._src.extras.planner.published_losses import PUBLISHED_LOSSES
from simdist._src.extras.studies.loading import load_study
from simdist._src.extras.studies.overrides import override_study
from simdist._src.extras.studies.validation import check_study
from simdist._src.frontend.commands.cli import app
from simdist._src.runs.scenario import Scenario, Sweep
from simdist._src.runs.scenario.loading import load, load_scenario, parse_set
from simdist._src.runs.storage.migration.steps import upgrade_settings
from simdist._src.runs.sweep.runner import expand_sweep

HERE = Path(__file__).resolve().parent.parent / "scenarios"
#: The one script that plans instead of defining a scenario.
PUBLISHED = HERE / "published_at_scale.py"
FILES = sorted({*HERE.glob("*.py")} - {PUBLISHED, HERE / "one_file.py"})  # which tests/test_one_file.py runs
CUSTOM = [file for file in FILES if file.stem.startswith("custom_")]

SMALL_GPT = ["workload.width=16", "workload.depth=1", "workload.heads=2", "workload.context=16", "workload.batch=1"]
#: ``--set`` texts that make a scenario small, besides two steps
SMALLER: dict[str, list[str]] = {
    "async_straggler": SMALL_GPT,
    "bandwidth_vs_convergence": SMALL_GPT,
    "codecs_study": SMALL_GPT,
    "encoded_optimizers": SMALL_GPT,
    "compression_at_scale": [
        *("workload.width=16", "workload.depth=1", "workload.heads=2", "workload.kv_heads=1", "workload.hidden=16"),
        *("workload.vocabulary=256", "workload.context=16", "mesh.replicas=2", "mesh.shards=2"),
    ],
    "custom_codec": SMALL_GPT,
    "custom_model": ["workload.batch=4"],
    "custom_optimizer": SMALL_GPT,
    "custom_orth_dion": [*SMALL_GPT, "optimizer.rank=4"],
    "custom_schedule": SMALL_GPT,
    "custom_shrinking_rank": [*SMALL_GPT, "optimizer.rank=6"],
    "custom_topology": SMALL_GPT,
    "local_steps": [*SMALL_GPT, "schedule.every=2"],
    "low_communication": SMALL_GPT,
    "low_communication_study": SMALL_GPT,
    "federated_uplink": ["schedule.every=2"],
    "fine_tuning": ["workload.context=16", "workload.batch=1"],
    "four_shards": [*SMALL_GPT, "optimizer.rank=4"],
    "fsdp_optimizers": [*SMALL_GPT, "workload.validation_batches=2"],
    "optimizers_study": [*SMALL_GPT, "workload.validation_batches=2"],
    "orth_dion_paper": [
        *(*SMALL_GPT, "workload.kv_heads=2", "workload.hidden=16", "workload.vocabulary=256", "workload.corpus=stdlib"),
        *("workload.validation_batches=2", "optimizer.rank=4", "engine.device=cpu", "dtype=float32"),
    ],
    "orth_dion_ranks": [*SMALL_GPT, "workload.tokenizer=null"],
    # one worker alone would send nothing
    "orth_dion_verdict": [*SMALL_GPT, "mesh.shards=2"],
    "pipeline_over_wan": [*SMALL_GPT, "workload.depth=4"],
    "quickstart": [*SMALL_GPT, "optimizer.rank=4"],
    "scaling": ["workload.depth=1", "workload.validation_batches=2"],
    "slow_worker": SMALL_GPT,
    "token_budget_study": [*SMALL_GPT, "workload.validation_batches=2"],
    "topology_matters": [*SMALL_GPT, "optimizer.rank=4"],
    "two_ranks": SMALL_GPT,
    "wan_regions": SMALL_GPT,
}

#: their libraries take seconds to load
SLOW = ("fine_tuning",)

each = pytest.mark.parametrize(
    "file",
    [pytest.param(file, marks=[pytest.mark.slow] if file.stem in SLOW else [], id=file.stem) for file in FILES],
)
each_custom = pytest.mark.parametrize("file", CUSTOM, ids=lambda file: file.stem)


def small(file: Path, engine: str = "inline") -> list[str]:
    return ["steps=2", f"engine.name={engine}", "engine.threads=1", *SMALLER.get(file.stem, [])]


def simdist(*arguments: Any) -> None:
    with pytest.raises(SystemExit) as ended:
        app([str(argument) for argument in arguments], prog_name="simdist")
    assert ended.value.code == 0


def run(path: Path, out: Path, changes: list[str]) -> dict[str, Any]:
    simdist("run", path, "--quiet", "--out", out, *[f"--set={change}" for change in changes])
    summary: dict[str, Any] = json.loads((out / "summary.json").read_text())
    assert summary["status"] == "done"
    return summary


def test_readme_scenarios_exist() -> None:
    names = {"quickstart", "bandwidth_vs_convergence", "custom_optimizer", "custom_model", "slow_worker"}
    assert names <= {file.stem for file in FILES}
    assert SMALLER.keys() <= {file.stem for file in FILES}


@pytest.mark.slow
@each
def test_scenario_has_a_usage_docstring_and_is_short(file: Path) -> None:
    text = file.read_text()
    head = ast.get_docstring(ast.parse(text))
    assert head is not None
    assert f" scenarios/{file.name}" in head
    assert len(text.splitlines()) <= 110


@pytest.mark.slow(quick=2)
@pytest.mark.cover(6)
@each
def test_scenario_passes_check_and_round_trips_through_yaml(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    found = load_scenario(str(file))
    assert Scenario.from_dict(parse_yaml(found.to_yaml(), "a test")) == found
    simdist("check", file, *[f"--set={change}" for change in small(file)])
    assert Scenario.from_dict(parse_yaml(capsys.readouterr().out, "a test")) == load_scenario(str(file), small(file))
    both = load(str(file), prefer="sweep")
    if isinstance(both, Sweep):
        again = Sweep.model_validate(upgrade_settings(parse_yaml(both.to_yaml(), "a test")))
        assert [point.scenario for point in expand_sweep(again)] == [point.scenario for point in expand_sweep(both)]


@pytest.mark.cover(1)
@pytest.mark.slow
@each
def test_scenario_runs_on_each_local_engine(file: Path, tmp_path: Path) -> None:
    inline = run(file, tmp_path / "inline", small(file))
    assert inline["steps"] == 2
    assert inline["final_val_loss"] is not None
    assert inline["sent_bytes_total"] > 0
    assert inline["simulated_seconds"] > 0
    if load_scenario(str(file)).schedule.uniform:
        stacked = run(file, tmp_path / "stacked", small(file, "stacked"))
        assert stacked["ledger_sha256"] == inline["ledger_sha256"]
        assert stacked["simulated_seconds"] == inline["simulated_seconds"]
        assert stacked["final_val_loss"] == pytest.approx(inline["final_val_loss"], rel=1e-4)


@pytest.mark.slow
@each
def test_scenario_is_runnable_as_a_script(file: Path) -> None:
    last = ast.unparse(ast.parse(file.read_text()).body[-1])
    assert last.startswith("if __name__ == '__main__':\n    simdist.main(")


@pytest.mark.cover(0)  # the test of `simdist demo` runs the same sweep
@pytest.mark.slow
def test_bandwidth_vs_convergence_sweeps_over_its_optimizers(tmp_path: Path) -> None:
    file = HERE / "bandwidth_vs_convergence.py"
    # its matrices keep their width, which the optimizers' ranks belong to
    changes = [*small(file), "workload.width=96", "workload.heads=4"]
    simdist(
        "sweep",
        file,
        "--over=seed=0",
        "--quiet",
        "--out",
        tmp_path / "sweep",
        *[f"--set={change}" for change in changes],
    )
    folders = [folder for folder in (tmp_path / "sweep").iterdir() if folder.is_dir()]
    summaries = [json.loads((folder / "summary.json").read_text()) for folder in folders]
    assert len({summary["ledger_sha256"] for summary in summaries}) == len(folders) == 6
    assert {summary["status"] for summary in summaries} == {"done"}
    names = {load_scenario(str(folder)).optimizer.name for folder in folders}
    assert names == {"grouped_adamw", "muon", "dion", "orth_dion"}


@pytest.mark.cover(2)
@pytest.mark.slow
@pytest.mark.parametrize("file", [file for file in FILES if "def study()" in file.read_text()], ids=lambda f: f.stem)
def test_full_and_quick_studies_build_their_candidates(file: Path) -> None:
    for quick in (False, True):
        study = load_study(str(file), quick=quick)
        assert len(check_study(study)) == len(study.methods)


def test_one_option_extends_scaling_to_1024_workers_at_the_same_global_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["scaling.py", "--max-workers", "1024", "--quiet"])
    kept, option = scaling.parse_options()
    study = override_study(scaling.study(), parse_set([option.removeprefix("--set=")]))
    assert (kept, study.rungs[:-1]) == ("--quiet", scaling.study().rungs)
    assert study.rungs[-1] == {"mesh.replicas": 32, "mesh.shards": 32, "network.site_size": 32}
    assert study.base.workers * study.base.workload.batch == 1024


@pytest.mark.slow
@pytest.mark.cover(0)
def test_saved_scenario_reproduces_the_run_in_another_process(tmp_path: Path) -> None:
    """In another process and another folder: the file is found by the path that was saved."""
    file = HERE / "custom_optimizer.py"
    first = run(file, tmp_path / "first", small(file))
    again = [
        sys.executable,
        "-W",
        "error",
        "-m",
        "simdist._src.frontend.commands.cli",
        "run",
        str(tmp_path / "first"),
        "--quiet",
    ]
    subprocess.run([*again, "--out", "again"], cwd=tmp_path, check=True, capture_output=True)
    second = json.loads((tmp_path / "again" / "summary.json").read_text())
    for key in ("params_sha256", "ledger_sha256", "simulated_seconds", "final_val_loss"):
        assert first[key] == second[key], key
    saved = [(tmp_path / name / "scenario.yaml").read_text() for name in ("first", "again")]
    assert saved[0] == saved[1]
    assert str(file) in saved[0]


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.usefixtures("warm_actors")
@each_custom
def test_ray_equals_inline(file: Path, tmp_path: Path) -> None:
    inline = run(file, tmp_path / "inline", small(file))
    there = run(file, tmp_path / "ray", [*small(file, "ray"), "engine.actors=2"])
    for key in ("params_sha256", "ledger_sha256", "simulated_seconds", "final_val_loss"):
        assert inline[key] == there[key], key


@pytest.mark.slow
def test_custom_optimizer_norm_is_recorded_in_the_ledger(tmp_path: Path) -> None:
    """Four bytes per matrix, as the file says."""
    import pyarrow.parquet as pq

    file = HERE / "custom_optimizer.py"
    run(file, tmp_path / "run", small(file))
    rows = pq.read_table(tmp_path / "run" / "ledger.parquet").to_pylist()
    norms = [row for row in rows if row["purpose"] == "optimizer"]
    assert norms
    for row in norms:
        assert (row["op"], row["axis"], row["codec"]) == ("all_reduce", "shards", "fp32")
        names, _, part = row["tensor"].partition(":")
        assert part == "norm"
        assert row["payload_bytes"] == 4 * len(names.split("+"))


@pytest.mark.slow
@pytest.mark.parametrize(("rank", "matrices"), [(2, 4), (6, 3)], ids=["factors", "gradients"])
def test_custom_orth_dion_equals_the_built_in_one(tmp_path: Path, rank: int, matrices: int) -> None:
    """The last shard has a padding row. At rank 6, the factors are larger than the gradient."""
    settings = {
        "steps": 3,
        "dtype": "float64",
        "workload": {"name": "teacher", "rows": 13, "columns": 8, "matrices": matrices, "heterogeneity": 0.5},
        "mesh": {"replicas": 2, "shards": 2},
        "engine": {"name": "inline"},
    }
    runs = []
    for name in (f"{HERE / 'custom_orth_dion.py'}:SimpleOrthDion", "orth_dion"):
        optimizer = {"name": name, "lr": 0.05, "weight_decay": 0.1, "rank": rank, "beta": 0.9}
        scenario = Scenario.from_dict(settings | {"optimizer": optimizer})
        runs.append(run_scenario(scenario, tmp_path / str(len(runs)), progress=False))
    custom, built_in = runs
    torch.testing.assert_close(custom.parameters, built_in.parameters, rtol=0, atol=1e-12)
    assert custom.summary["sent_bytes_total"] == built_in.summary["sent_bytes_total"]
    assert custom.ledger.tensor.str.endswith(":W").any() == (rank == 2)


@pytest.mark.slow
def test_published_comparisons_quote_their_sources_and_plan_all_tokens(tmp_path: Path) -> None:
    script = runpy.run_path(str(PUBLISHED))
    *quoted, _ = script["COMPARISONS"].items()
    for title, (_, methods) in quoted:
        (_, tokens, baseline), (_, _, loss) = methods.values()
        entries = [one for one in PUBLISHED_LOSSES if title.splitlines()[-1] in one.source and one.replicas == 2]
        assert (tokens, baseline, loss) in [(one.tokens, one.baseline_loss, one.loss) for one in entries]
    title, (settings, _) = quoted[0]
    settings["workload.depth"] = 1
    hours = script["plan_hours"](title, tmp_path)
    synchronous, local, alone = hours.values()
    parameters = json.loads((tmp_path / next(iter(hours)) / "plan.json").read_text())["parameters"]
    assert synchronous[0] == pytest.approx(26e9 / 2**20 * 16 * parameters / 1e8 / 3600, rel=0.01)
    assert local[0] == pytest.approx(synchronous[0] / 30, rel=0.1)
    assert alone[0] == alone[-1] > local[-1]
    assert len(script["draw"]({title: hours}).axes[0].lines) == 3
