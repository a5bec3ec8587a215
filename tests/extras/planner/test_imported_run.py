"""``simdist plan --losses``: a plan and a curve give a run folder that every command reads."""

import hashlib
import json
import shlex

import numpy as np
import pytest

import simdist
from simdist._src.extras.studies.comparison import build_comparison
from simdist._src.reports.compare.loss_metrics import time_to_loss
from simdist._src.reports.figures.comparison import draw_all
from simdist._src.reports.page.html_report import build_tables
from simdist._src.reports.simulation.alignment import DEFAULT_BANDWIDTHS
from simdist.errors import InputError
from tests.runs import resumed_runs
from tests.training.schedules.test_invariants import DECODER, configure

call = resumed_runs.call
WANDB = (
    '"Step","first - val/loss","first - val/loss__MIN","first - val/loss__MAX","second - val/loss"\n'
    '"100","4","4","4","3.5"\n"500","3","3","3","2.5"\n"1000","2.5","2.5","2.5",""\n'
)


def build_scenario(name="every_step", **changes):
    """Return a scenario with eight tokens per step."""
    return configure(name, **{"workload": DECODER, "mesh": {"replicas": 2, "shards": 1}, **changes})


@pytest.fixture
def import_text(tmp_path):
    def import_text(text, name="run", settings=None, model=None, **options):
        (file := tmp_path / f"{name}.csv").write_text(text)
        return simdist.plan(model or build_scenario(), settings, losses={"file": file, **options}, out=tmp_path / name)

    return import_text


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    """The folder of a sweep whose two methods take their losses from one file."""
    folder = tmp_path_factory.mktemp("imported")
    (file := folder / "wandb.csv").write_text(WANDB)
    methods = {
        "plain": {"losses": str(file), "losses.run": "first"},
        "local": {"losses": {"file": str(file), "run": "second"}, "schedule": {"name": "diloco", "every": 5}},
    }
    (folder / "both.yaml").write_text(simdist.Sweep(base=build_scenario(), methods=methods).to_yaml())
    simdist.plan(str(folder / "both.yaml"), out=folder / "runs")
    return folder / "runs"


@pytest.mark.slow
@pytest.mark.cover(1, ids=["streaming", "pipeline"])
@pytest.mark.parametrize("name", ["every_step", "diloco", "streaming_diloco", "pipeline"])
def test_time_to_loss_equals_that_of_the_trained_run(name, import_text, tmp_path):
    optimizer = {"optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 2}} if name == "every_step" else {}
    scenario = configure(name, steps=35, overlap={"policy": "fsdp"}, **optimizer)
    trained = simdist.run(scenario, tmp_path / "trained", progress=False)
    imported = import_text(trained.steps.to_csv(index=False), model=scenario)
    assert imported.summary["repetition"]["repeats"] >= 6
    rates = ["100kbit/s", "10Mbit/s", "10Gbit/s"]
    for real, planned in zip(*([run, *run.retime(bandwidth=rates)] for run in (trained, imported)), strict=True):
        for kind, target in (
            ("validation", real.steps.val_loss.quantile(0.2)),
            ("training", real.steps.train_loss[20]),
        ):
            expected = time_to_loss(real.record.steps, target, kind)
            assert time_to_loss(planned.record.steps, target, kind) == pytest.approx(float(expected), rel=1e-9)
        assert planned.steps.sent_bytes_total.equals(real.steps.sent_bytes_total)
        assert planned.record.bytes_by_purpose == pytest.approx(real.record.bytes_by_purpose)
        assert planned.ledger.repeats.sum() == len(real.ledger)
        assert planned.ledger.end_seconds.max() == pytest.approx(real.ledger.end_seconds.max(), rel=1e-9)


def test_the_folder_records_the_file_and_leaves_unlogged_steps_empty(pair):
    run = simdist.load(pair / "plain")
    source = run.summary["imported_losses"]
    assert (source["file"], source["sha256"]) == ("wandb.csv", hashlib.sha256(WANDB.encode()).hexdigest())
    assert run.steps.set_index("step").val_loss.dropna().to_dict() == {100: 4, 500: 3, 1000: 2.5}
    assert run.scenario.steps == len(run.steps) == 1000
    with pytest.raises(InputError, match="imported"):
        _ = run.parameters


@pytest.mark.slow
def test_samples_are_read_with_the_advised_batch(tmp_path):
    file = tmp_path / "Train_Samples_train_loss.csv"
    file.write_text("step,train_loss\n0,4\n16,3\n32,2\n")
    settings = {"workload.depth": 1, "workload.batch": 2, "mesh.shards": 2}
    with pytest.raises(InputError, match=r"samples.*--set accumulate=4"):
        simdist.plan("gpt2-124m", settings, losses=file, out=tmp_path / "out")
    summary = simdist.plan("gpt2-124m", {**settings, "accumulate": 4}, losses=file, out=tmp_path / "out").summary
    assert summary["steps"] == 3
    assert "16 samples per step" in summary["imported_losses"]["reading"][0]


@pytest.mark.slow
def test_the_folder_of_a_sweep_is_planned_again_with_each_methods_curve(pair, tmp_path):
    again = simdist.plan(str(pair), out=tmp_path / "again")
    assert [run.summary for run in again] == [run.summary for run in simdist.load(pair)]
    again.retime(latency="1ms")
    assert build_comparison(again.folders).timings.common == DEFAULT_BANDWIDTHS


@pytest.mark.slow
def test_a_report_has_bandwidths_without_retiming(pair, import_text):
    comparison = build_comparison([pair])
    assert [method.label for method in comparison.shown] == ["plain", "local"]
    assert comparison.timings.common == DEFAULT_BANDWIDTHS
    direct = import_text(WANDB, settings={"network.bandwidth": 1e9}, run="first")
    simulated = comparison.timings.steps[comparison.shown_runs[0]][1e9]["simulated_seconds"]
    np.testing.assert_array_equal(simulated, direct.steps.simulated_seconds)


@pytest.mark.slow
def test_every_table_and_figure_says_that_losses_were_imported(pair, call):
    comparison = build_comparison([pair])
    for table in build_tables(comparison):
        assert all("imported" in text for text in (table.title, table.csv(), table.latex())), table.name
    figures = {drawn.name: drawn.figure for drawn in draw_all(comparison) if drawn.figure}
    assert "time_vs_bandwidth" in figures
    assert all(any("imported" in text.get_text() for text in figure.texts) for figure in figures.values())
    for words in (
        ("report", pair, "--out", "report"),
        ("report", pair, "--out", "report", "--latex"),
        ("compare", pair / "plain", pair / "local"),
        ("retime", pair / "plain", "--set", "network.bandwidth=1Gbit/s", "--out", "fast"),
    ):
        status, out, _ = call(*words)
        assert (status, "imported losses" in out or "imported from" in out) == (0, True), words


@pytest.mark.parametrize("command", ["run", "resume"])
def test_an_imported_run_is_not_trained(pair, call, command):
    status, _, err = call(command, pair / "plain")
    assert (status, "plan" in err) == (2, True)


def test_the_advice_on_a_contradicting_batch_is_accepted(call, tmp_path):
    (tmp_path / "model.yaml").write_text(build_scenario().to_yaml())
    (tmp_path / "a: b.log").write_text("it 10 seen 240 L 3.5\nit 20 seen 480 L 3.25\n")
    pattern = r"it (?P<step>\d+) seen (?P<tokens>\d+) L (?P<val_loss>\S+)"
    words = ["plan", "model.yaml", "--losses", "a: b.log", "--loss-pattern", pattern, "--out", "run"]
    status, _, err = call(*words)
    assert (status, (tmp_path / "run").exists()) == (2, False)
    status, out, _ = call(*words, *shlex.split(err[err.rindex("--set") :]), "--tokens", "960", "--json")
    [plan] = json.loads(out)["plans"].values()
    assert (plan["steps"], simdist.load("run").summary["global_batch"]) == (20, 24)
    assert plan["days"] * 86400 == pytest.approx(2 * plan["simulated_seconds"])
    assert call(*words, "--compare")[0] == 2


@pytest.mark.slow
def test_a_single_published_loss_is_compared_with_a_curve(import_text):
    published = import_text("tokens,val_loss\n8000,3\n", "published")
    curve = import_text("step,train_loss,val_loss\n100,4,4\n300,2,2\n", "curve")
    comparison = build_comparison([published.folder, curve.folder])
    assert (comparison.target.loss, comparison.target.kind) == (3, "validation")
    assert np.exp(comparison.log_times["published"][0] - comparison.log_times["curve"][0]) == pytest.approx(5)


def test_curves_with_other_seeds_are_one_method(import_text):
    runs = [import_text(f"step,val_loss\n9,{3 + seed}\n", f"run{seed}", {"seed": seed}) for seed in (0, 1)]
    assert build_comparison([run.folder for run in runs]).data.final_losses == {"AdamW": {0: 3, 1: 4}}


def test_explicit_steps_cut_the_curve_with_a_note(import_text):
    run = import_text(WANDB, settings={"steps": 500}, run="first")
    assert (run.summary["steps"], run.summary["final_val_loss"]) == (500, 3)
    assert any("1,000" in note for note in run.summary["notes"])


@pytest.mark.slow
def test_a_curve_that_ends_in_infinity_has_diverged(import_text):
    run = import_text("step,val_loss\n10,3\n20,inf\n")
    assert (run.record.diverged, run.summary["final_val_loss"]) == (True, None)


@pytest.mark.parametrize(
    ("text", "settings", "named"),
    [
        (WANDB, {}, "--loss-run"),
        ("step,val_loss\n9,3\n", {"schedule": "async_server"}, "'async_server'.*timing"),
        ("step,val_loss\n9,3\n", {"steps": 5}, "steps: got 5"),
        ("tokens,val_loss\n8e12,3\n", {}, "1,000,000,000,000 steps"),
    ],
)
def test_an_unusable_curve_is_rejected_without_a_folder(import_text, tmp_path, text, settings, named):
    with pytest.raises(InputError, match=named):
        import_text(text, settings=settings)
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
def test_a_million_steps_stay_small_and_count_bytes_beyond_int64(import_text):
    wide = build_scenario(workload={**DECODER, "name": "decoder", "width": 2**19, "depth": 1, "vocabulary": 256})
    run = import_text("step,val_loss\n1000000,2\n", model=wide)
    assert sum(file.stat().st_size for file in run.folder.iterdir()) < 20e6
    [retimed] = run.retime(bandwidth="1Gbit/s")
    assert retimed.summary["sent_bytes_total"] == 10**6 * simdist.plan(wide).ledger.total_bytes > 2**63
    for total in (retimed.ledger.sent_bytes_total.sum(), retimed.steps.sent_bytes_total.iloc[-1]):
        assert total == pytest.approx(retimed.summary["sent_bytes_total"], rel=1e-9)


def test_a_repetition_that_contradicts_the_recording_is_rejected(import_text):
    run = import_text("step,val_loss\n99,2\n")
    edited = {**run.summary, "repetition": {**run.summary["repetition"], "repeats": 10**15}}
    (run.folder / "summary.json").write_text(json.dumps(edited))
    with pytest.raises(InputError, match="damaged"):
        run.retime(bandwidth="1Gbit/s")
