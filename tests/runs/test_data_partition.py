"""Runs with ``workload.partition``: who trains on what, engines, resuming, drift and the report."""

import json
import shutil

import numpy as np
import pyarrow.parquet as pq
import pytest
import torch
from torch import nn

from simdist import Scenario
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.page.html_report import write_report
from simdist._src.runs.builders import build_job, build_task
from simdist._src.runs.resume import resume
from simdist._src.runs.runner import run
from simdist._src.runs.scenario.overrides import override
from simdist.errors import InputError

SITES = ["<b>north</b>", "$south$", "_east", "west"]
DIGITS = {"name": "digits", "hidden": 16, "depth": 1, "batch": 8, "validation_batches": 1}
TEXT = {"name": "byte_gpt", "width": 8, "depth": 1, "heads": 1, "context": 8, "batch": 2, "validation_batches": 1}


def make_model():
    return nn.Sequential(nn.Linear(2, 4), nn.Linear(4, 2))


def make_dataset():
    return [
        {"input": torch.tensor([i / 100, i % 4]), "label": i % 2, "source": SITES[i % 4], "doc_id": i}
        for i in range(100)
    ]


def make_scenario(**changes):
    workload = {
        "name": "module",
        "model": make_model,
        "dataset": make_dataset,
        "loss": "torch.nn.functional:cross_entropy",
        "batch": 4,
        "partition": "source",
    }
    data = {"workload": workload, "optimizer": {"name": "sgd", "lr": 0.1}, "steps": 4, "dtype": "float64"}
    return Scenario.from_dict({**data, "mesh": {"replicas": 4, "shards": 1}, **changes})


def read(folder, name):
    return json.loads((folder / f"{name}.json").read_text())


def rewind(folder):
    """Make a finished run look as if it had been interrupted after its first checkpoint."""
    (folder / "summary.json").unlink()
    for later in sorted((folder / "checkpoints").glob("step*"))[1:]:
        shutil.rmtree(later)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "holders"),
    [
        ({"mesh": {"replicas": 2, "shards": 2}, "accumulate": 2}, [[0, 1], [2, 3]]),
        ({"mesh": {"replicas": 1, "shards": 4}}, [[0], [1], [2], [3]]),
        ({"mesh": {"replicas": 3, "shards": 1}, "schedule": "async_server"}, [[1], [2]]),
    ],
)
def test_workers_draw_all_of_their_own_shard_and_no_validation_data(changes, holders):
    scenario = make_scenario(**changes)
    job = build_job(scenario, build_task(scenario))
    seen = {i for _, batch in job.task.validation for i in batch["doc_id"].tolist()}
    sites = []
    for workers, shard in zip(holders, job.task.data_shards.describe()["shards"], strict=True):
        micros = range(job.accumulate)
        batches = [x.data for step in range(40) for w in workers for x in job.objective(step, micros).batches(w)]
        drawn = {i for batch in batches for i in batch["doc_id"].tolist()}
        assert (shard["first_worker"], shard["last_worker"]) == (workers[0], workers[-1])
        assert 0.9 * shard["size"] <= len(drawn) <= shard["size"]
        assert seen.isdisjoint(drawn)
        seen |= drawn
        sites.append({site for batch in batches for site in batch["source"]})
    assert sorted(site for own in sites for site in own) == sorted(SITES)
    assert set(job.objective(1, data_shard=1).batches(holders[0][0])[0].data["source"]) <= sites[1]
    assert sum(job.task.shard_sizes(1)) == 90


@pytest.mark.slow
@pytest.mark.parametrize(
    "workload",
    [
        {"name": "decoder", "width": 8, "depth": 1, "heads": 1, "hidden": 8, "vocabulary": 256},
        {"name": "transformers", "model": "gpt2", "config": {"n_layer": 1, "n_embd": 8, "n_head": 1}},
    ],
    ids=lambda workload: workload["name"],
)
def test_language_models_train_on_their_own_file(tmp_path, workload):
    for name in ("train_a", "train_b", "valid_c"):
        (tmp_path / f"{name}.txt").write_text(name[-1] * 200)
    workload = {**workload, "context": 8, "corpus": f"file:{tmp_path}", "partition": "by_file"}
    task = build_task(make_scenario(workload=workload, mesh={"replicas": 2, "shards": 1}))
    assert sorted(task.worker_batch(slot, 1, 1)[0].unique().tolist() for slot in (0, 1)) == [[ord("a")], [ord("b")]]


@pytest.mark.slow
@pytest.mark.usefixtures("warm_actors")
def test_engines_and_resume_agree(tmp_path):
    scenario = make_scenario(
        workload={**TEXT, "partition": {"alpha": 0.1}},
        mesh={"replicas": 2, "shards": 2},
        schedule={"name": "diloco", "every": 2},
        checkpoint={"every": 2, "keep": 9},
    )
    engines = {"inline": {}, "stacked": {"engine.threads": 1}, "ray": {"engine.actors": 2}}
    folders = {
        name: run(override(scenario, {"engine": name, **options}), tmp_path / name, False)
        for name, options in engines.items()
    }
    inline, stacked, ray = (read(folder, "summary") for folder in folders.values())
    assert stacked["final_val_loss"] == pytest.approx(inline["final_val_loss"], rel=1e-10)
    rewind(folders["inline"])
    assert resume(folders["inline"], {}, False)
    assert read(folders["inline"], "summary")["params_sha256"] == inline["params_sha256"] == ray["params_sha256"]


@pytest.mark.slow
def test_resuming_on_another_mesh_keeps_the_batches(tmp_path):
    folder = run(make_scenario(checkpoint={"every": 2, "keep": 9}), tmp_path / "run", False)
    expected = read(folder, "summary")["final_val_loss"]
    rewind(folder)
    with pytest.raises(InputError, match=r"workload\.partition\.shards: got 2"):
        resume(folder, {"workload.partition.shards": 2}, False)
    assert resume(folder, {"mesh.replicas": 2, "workload.batch": 8}, False)
    assert read(folder, "summary")["final_val_loss"] == pytest.approx(expected, rel=1e-10)
    assert read(folder, "summary")["mesh_changes"][0]["after_step"] == 2
    assert [shard["first_worker"] for shard in read(folder, "environment")["data_partition"]["shards"]] == [0, 0, 1, 1]


@pytest.mark.slow
def test_changed_labels_prevent_resuming(tmp_path):
    def write(period):
        rows = (json.dumps({"text": f"row {i}", "source": i % period}) for i in range(200))
        (tmp_path / "rows.jsonl").write_text("\n".join(rows))

    write(4)
    workload = {**TEXT, "corpus": f"file:{tmp_path / 'rows.jsonl'}", "partition": "source"}
    folder = run(make_scenario(workload=workload, steps=1), tmp_path / "run", False)
    rewind(folder)
    write(5)
    with pytest.raises(InputError, match=r"workload\.partition"):
        resume(folder, {}, False)


@pytest.mark.slow
def test_drift_under_diloco_grows_with_heterogeneity(tmp_path):
    drifts = []
    for at, partition in enumerate(["iid", {"alpha": 1}, {"alpha": 0.05}]):
        scenario = make_scenario(
            workload={**DIGITS, "batch": 32, "partition": partition},
            schedule={"name": "diloco", "every": 5},
            evaluation={"every": 5},
            engine={"name": "stacked", "threads": 1},
            steps=10,
        )
        steps = pq.read_table(run(scenario, tmp_path / str(at), False) / "steps.parquet")
        drifts.append(np.nanmean(steps["replica_drift"].to_numpy()))
    assert drifts[0] * 1.2 < drifts[1] < drifts[2] / 1.2


@pytest.mark.slow
def test_the_report_shows_shards_and_drift_with_labels_as_text(tmp_path, monkeypatch):
    from simdist._src.reports.figures.comparison import FIGURE_BUILDERS
    from simdist._src.reports.page import html_report

    folder = run(make_scenario(schedule={"name": "diloco", "every": 2}), tmp_path / "run", False)
    comparison = compare([folder])
    shards, drift = figures = [FIGURE_BUILDERS[name](comparison) for name in ("data_shards", "replica_drift")]
    assert {text.get_text() for text in shards.figure.legends[0].get_texts()} == set(SITES)
    assert drift.figure.axes[0].lines[0].get_ydata()[-1] == comparison.runs[0].steps["replica_drift"][-1] > 0
    monkeypatch.setattr(html_report, "draw_all", lambda *_: figures)
    page = write_report(comparison, folder).read_text()
    assert "source: &lt;b&gt;north&lt;/b&gt; (100.0%)" in page
    assert SITES[0] not in page
