"""``launch --shapes-only`` and ``--max-steps``: equality with real launches, placeholders, files and loss curves."""

import json
import runpy
from pathlib import Path

import pandas as pd
import pytest

import simdist
from simdist._src.base.errors import InputError, ProgramError
from simdist._src.frontend.commands.cli import app
from simdist._src.runs.storage.operation_log import read_program
from simdist._src.runs.storage.step_columns import TIME_COLUMNS

pytestmark = pytest.mark.usefixtures("warm_host")

STYLES, WITHOUT_DATA = (Path(__file__).with_name("scripts") / f"{x}.py" for x in ("parallel_styles", "without_data"))
TOGETHER = "ddp fsdp2 hsdp tensor diloco pipeline"
OLD_FILES = (
    "saved",
    "counters",
    "opened",
    "replaced",
    "safetensors",
    "log",
    "deleted",
    "scripted",
    "archive",
    ".metadata",
)
WEIGHTS = 2**34


def run_command(*words):
    with pytest.raises(SystemExit) as ended:
        app(list(map(str, words)), prog_name="simdist")
    assert ended.value.code == 0


def list_operations(run):
    log = read_program(run.folder / "program.json")
    return [[log.waves[index] for index in indices] for indices in log.wave_indices]


def locate(text):
    lines = WITHOUT_DATA.read_text().splitlines()
    return f"{WITHOUT_DATA.name}:{next(number for number, line in enumerate(lines, 1) if text in line)}"


@pytest.mark.slow
@pytest.mark.cover(ids=["encoded"])
@pytest.mark.parametrize(
    ("styles", "options", "processes"),
    [
        pytest.param(TOGETHER, {}, 6, id="together"),
        *((style, {}, 3) for style in ("ddp", "fsdp1", "fsdp2", "hsdp")),
        *((style, {}, 4) for style in ("tensor", "diloco")),  # with the root of the last rank's group
        pytest.param("pipeline", {"max_steps": 2, "wire": {"send": "int8", "all_gather": "int8"}}, 4, id="encoded"),
        ("handwritten_pipeline", {"max_steps": 2}, 6),
        ("unequal_groups", {}, 8),
        ("store_counter", {}, 8),
    ],
)
def test_operations_bytes_and_times_equal_those_of_a_real_launch(tmp_path, styles, options, processes):
    real, shapes = (
        simdist.launch(STYLES, styles.split(), workers=8, out=tmp_path / str(flag), shapes_only=flag, **options)
        for flag in (False, True)
    )
    pd.testing.assert_frame_equal(shapes.ledger, real.ledger, check_exact=True)
    assert list_operations(shapes) == list_operations(real)
    assert shapes.steps[[*TIME_COLUMNS]].equals(real.steps[[*TIME_COLUMNS]])
    assert len(real.steps) == options.get("max_steps", 3 * len(styles.split()))
    assert len(shapes.summary["peak_memory"]["ranks"]) == processes


@pytest.fixture(scope="module")
def large(tmp_path_factory):
    folder = tmp_path_factory.mktemp("large")
    (folder / "old").mkdir()
    for name in OLD_FILES:
        (folder / "old" / name).write_text("real")
    (folder / "corpus").write_bytes(bytes(2**25))
    (folder / "curve.csv").write_text("tokens,val_loss\n5000,3.5\n10000,3.0\n")
    options = ["--shapes-only", "--max-steps=3", "--workers=32", "--over=compute.memory=80GB,1TB"]
    options += ["--losses=curve.csv", "--set=launch.tokens_per_step=10", "--set=network.latency=0"]
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        run_command("launch", *options, "--out=run", WITHOUT_DATA, "ordinary")
    return simdist.load(folder / "run")


class TestLargeScript:
    @pytest.mark.slow
    def test_memory_is_weights_gradients_and_momentum_but_is_not_allocated(self, large):
        assert large.summary["peak_memory"]["in_use_bytes"] == pytest.approx(3 * 4 * WEIGHTS, rel=1e-3)
        assert large.summary["peak_rss_bytes"] < 2e9

    @pytest.mark.slow
    def test_verdict_follows_the_retimed_device(self, large):
        found = [json.loads(file.read_text())["peak_memory"] for file in large.folder.glob("retimed/*/summary.json")]
        assert {one["device_bytes"]: one["verdict"] for one in found} == {80e9: "does not fit", 1e12: "fits"}

    @pytest.mark.slow
    def test_notes_name_the_lines_that_read_placeholders_and_the_ranks_that_ran(self, large):
        notes = " ".join(large.summary["notes"])
        assert locate("loss.item()") in notes
        assert locate("assert count") not in notes
        assert "ranks 0, 1, 5, 31" in notes

    @pytest.mark.slow
    def test_existing_files_are_unchanged_and_no_weights_are_written(self, large):
        folder = large.folder.parent
        assert {file.name: file.read_text() for file in (folder / "old").iterdir()} == dict.fromkeys(OLD_FILES, "real")
        assert {file.name for file in folder.iterdir()} == {"old", "corpus", "curve.csv", "run", "new.log"}
        assert "old/saved" in " ".join(large.summary["notes"])

    @pytest.mark.slow
    def test_steps_repeat_over_the_curve_and_placeholders_are_no_losses(self, large):
        steps, sent = large.steps, 2 * 31 / 32 * 4 * WEIGHTS
        assert (len(steps), steps.val_loss.dropna().tolist(), steps.train_loss.count()) == (1000, [3.5, 3.0], 0)
        assert set(steps.sent_bytes_per_worker[1:]) == {sent}
        assert large.summary["simulated_seconds"] == pytest.approx(1000 * sent * 8 / 1e9, rel=1e-3)

    @pytest.mark.cover(0)
    def test_report_and_compare_name_the_curve(self, large, tmp_path, capsys):
        for words in (("report", large.folder, "--out", tmp_path / "report"), ("compare", large.folder, large.folder)):
            run_command(*words)
            assert "imported" in capsys.readouterr().out


@pytest.mark.cover(0)
@pytest.mark.parametrize("style", ["meta", "fake", "stubborn"])
def test_own_fake_tensors_and_caught_exits_give_the_closed_forms(tmp_path, style):
    run = simdist.launch(WITHOUT_DATA, [style], workers=2, out=tmp_path / "run", shapes_only=True, max_steps=3)
    assert run.steps.sent_bytes_per_worker.tolist() == [4 * WEIGHTS] * 3
    assert sum(getattr(wave[0], "flops", 0) for wave in list_operations(run)[0]) == 3 * 4 * 8 * WEIGHTS
    assert run.summary["peak_memory"]["in_use_bytes"] == pytest.approx(3 * 4 * WEIGHTS, rel=1e-3)
    assert run.summary["final_train_loss"] is None


@pytest.mark.slow
def test_sharded_memory_is_the_shards_of_all_state_and_the_buffers_of_a_few_layers(tmp_path):
    run = simdist.launch(WITHOUT_DATA, ["sharded"], workers=2, out=tmp_path / "run", shapes_only=True)
    layer = 4 * 2**28
    assert layer <= run.summary["peak_memory"]["in_use_bytes"] - 4 * 32 * layer / 2 <= 3 * layer


@pytest.mark.slow
def test_the_peak_memory_of_a_single_step_gets_a_note(tmp_path):
    run = simdist.launch(WITHOUT_DATA, ["offloaded"], workers=1, out=tmp_path / "run", shapes_only=True, max_steps=1)
    assert any("a single step" in note for note in run.summary["notes"])


@pytest.mark.slow
def test_host_buffers_are_not_gpu_memory(tmp_path):
    run = simdist.launch(WITHOUT_DATA, ["offloaded"], workers=1, out=tmp_path / "run", shapes_only=True)
    assert run.summary["peak_memory"]["in_use_bytes"] == pytest.approx(2 * 4 * WEIGHTS, rel=1e-3)
    assert not any("a single step" in note for note in run.summary["notes"])


@pytest.mark.cover(0)
@pytest.mark.timeout(900)
def test_llama_3_8b_agrees_with_its_plan(tmp_path):
    script = Path(__file__).parents[3] / "scenarios" / "scripts" / "llama_fsdp2.py"
    (tmp_path / "config.json").write_text(
        json.dumps({"model_type": "llama", **runpy.run_path(str(script))["LLAMA3_8B"]})
    )
    layout = {"mesh.shards": 64, "workload.context": 4096, "workload.batch": 1}
    plan = simdist.plan(str(tmp_path), {**layout, "compute.software": "eager"})
    settings, planned = {"network": plan.scenario.to_dict()["network"]}, plan.to_dict()
    run = simdist.launch(script, workers=64, out=tmp_path / "run", settings=settings, shapes_only=True, max_steps=3)
    assert run.steps.sent_bytes_per_worker.iloc[1] == planned["sent_bytes_per_worker"]
    assert run.summary["step_seconds"] == pytest.approx(planned["step_seconds"], rel=0.05)
    assert run.summary["peak_memory"]["reserved_bytes"] == pytest.approx(plan.memory.reserved(), rel=0.1)


@pytest.mark.slow
def test_shapes_that_depend_on_data_fail_with_their_lines(tmp_path):
    with pytest.raises(ProgramError) as raised:
        simdist.launch(
            WITHOUT_DATA,
            ["data_dependent"],
            workers=4,
            settings={"launch.ranks": "all"},
            out=tmp_path / "run",
            shapes_only=True,
        )
    for text in ("scores > 0", "int(scores", "argmax(0)", "expert(out)"):
        assert locate(text) in str(raised.value)


@pytest.mark.cover(0)
def test_periodic_steps_over_a_curve_equal_a_real_launch_of_that_length(tmp_path):
    (tmp_path / "log.txt").write_text("step 41 loss 3.0\n")
    curve = {"shapes_only": True, "losses": tmp_path / "log.txt", "loss_pattern": r"step (\d+) loss (\S+)"}
    short, whole = (
        simdist.launch(WITHOUT_DATA, ["periodic"], workers=4, out=tmp_path / str(steps), max_steps=steps, **options)
        for steps, options in ((6, curve), (41, {}))
    )
    assert short.steps.sent_bytes_total.tolist() == whole.steps.sent_bytes_total.tolist()
    assert short.steps.simulated_seconds.tolist() == pytest.approx(whole.steps.simulated_seconds.tolist(), rel=1e-9)


@pytest.mark.cover(0)
def test_loop_that_waits_for_a_value_fails_with_its_line(tmp_path):
    with pytest.raises(ProgramError, match=locate("while error")):
        simdist.launch(WITHOUT_DATA, ["endless"], workers=1, out=tmp_path / "run", shapes_only=True)


@pytest.mark.cover(0)
def test_too_many_differing_ranks_fail_with_the_call(tmp_path):
    with pytest.raises(ProgramError, match=r"all_reduce of 1 .* rank 127 .*all_reduce of 64 .*launch.ranks=all"):
        simdist.launch(STYLES, ["unequal_groups"], workers=128, out=tmp_path / "run", shapes_only=True)


@pytest.mark.parametrize(
    ("shapes_only", "key", "value"),
    [
        (True, "launch.compute", "measured"),
        (True, "launch.loss_pattern", "(1)"),
        (True, "launch.ranks", [4]),
        (True, "launch.tokens_per_step", 8),
        (True, "engine.name", "ray"),
        (True, "losses", "missing.csv"),
        (False, "launch.ranks", "all"),
        (False, "launch.max_steps", 0),
        (False, "losses", "curve.csv"),
    ],
)
def test_settings_that_cannot_apply_are_rejected_before_the_launch(tmp_path, shapes_only, key, value):
    with pytest.raises(InputError, match=key):
        simdist.launch(STYLES, workers=4, out=tmp_path / "run", shapes_only=shapes_only, settings={key: value})
    assert not (tmp_path / "run").exists()
