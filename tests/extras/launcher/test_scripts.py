"""Launching real scripts: results, bytes, steps, reproducibility, retiming and failures."""

import json
import os
import time
from pathlib import Path

import pandas as pd
import pytest

import simdist
from simdist._src.base.errors import InputError, ProgramError
from simdist._src.frontend.commands.cli import app
from simdist._src.runs.storage.step_columns import TIME_COLUMNS

pytestmark = pytest.mark.usefixtures("warm_host")

SCRIPTS = Path(__file__).with_name("scripts")
NETWORK = {"network.bandwidth": "8Mbit/s", "network.latency": 0, "network.collectives": "ring"}
DEVICE = {"compute": {"device": "custom", "peak_flops": 1e9, "mfu": 1.0}}


def is_running(pid):
    try:
        return Path("/proc", pid, "stat").read_text().rpartition(") ")[2][0] != "Z"
    except OSError:
        return False


def sum_bytes(ledger, **columns):
    return ledger[(ledger[list(columns)] == pd.Series(columns)).all(axis=1)].sent_bytes_total.sum()


@pytest.fixture(scope="module")
def collectives(tmp_path_factory):
    folder = tmp_path_factory.mktemp("collectives")
    options = ["--nnodes=2", "--nproc-per-node=2", "--wire=all_gather=int8", "--wire=all_reduce=bf16"]
    options += ["--wire=send=int4", "--set=network.topology=star"]
    options += [f"--set={key}={json.dumps(value)}" for key, value in {**NETWORK, **DEVICE}.items()]
    options += [r"--loss-pattern=loss=(?P<loss>\d), val=(?P<val_loss>\S+)", f"--out={folder / 'run'}"]
    with pytest.raises(SystemExit) as ended:
        app(["launch", *options, str(SCRIPTS / "collectives.py"), str(folder), "--out", "a b"], prog_name="simdist")
    assert ended.value.code == 0
    return simdist.load(folder / "run")


class TestCollectives:
    @pytest.mark.slow
    def test_ranks_get_torchruns_environment_and_their_own_random_numbers(self, collectives):
        seen = [json.loads((collectives.folder.parent / f"rank{rank}.json").read_text()) for rank in range(4)]
        assert len({one.pop("random") for one in seen}) == 4
        expected = {"RANK": "3", "LOCAL_RANK": "1", "WORLD_SIZE": "4", "LOCAL_WORLD_SIZE": "2", "GROUP_RANK": "1"}
        assert seen[3] == {**expected, "MASTER_ADDR": "127.0.0.1", "backend": "gloo", "args": ["--out", "a b"]}

    @pytest.mark.slow
    def test_bytes_equal_the_closed_forms(self, collectives):
        sent = collectives.ledger.groupby("step").sent_bytes_total.sum()
        assert sent[1] == 5 * 2 * 3 * 32
        assert sent[2] == 3 * 32 + 3 * 128 + 3 * 128 + 3 * 16
        assert sent[3] == 3 * 32 + 3 * 32 + 3 * 10 * 4 + (3 * 32 + 3 * 8)
        assert (sent[4], sent[5], sent[6]) == (4 * 32 + 3 * 32, 4 * 32, 2 * (32 + 64))
        assert collectives.summary["sent_bytes_total"] == sent.sum()

    @pytest.mark.slow
    def test_codecs_are_lossy_and_counted(self, collectives):
        row, ledger = collectives.steps.iloc[7], collectives.ledger
        assert 1e-3 < row.gather_error < 0.04
        assert 1e-3 < row.reduce_error < 0.05
        assert sum_bytes(ledger, step=8, op="all_reduce") == 2 * 3 * 2048
        assert 3 * 4096 < sum_bytes(ledger, step=8, op="all_gather") < 1.1 * 3 * 4096

    @pytest.mark.slow
    def test_a_codec_that_encodes_nothing_is_reported(self, collectives):
        assert [note.split()[1] for note in collectives.summary["notes"] if "--wire" in note] == ["send=int4"]

    @pytest.mark.slow
    def test_an_asynchronous_collective_overlaps_with_the_next_step(self, collectives):
        seconds = collectives.steps.simulated_seconds.diff()
        assert seconds.iloc[8] == 0
        assert seconds.iloc[9] == pytest.approx(2 * 3 * 200 / 1e6)
        assert collectives.steps.compute_seconds.iloc[9] == pytest.approx(2 * 64**3 / 1e9)

    @pytest.mark.slow
    def test_losses_come_from_the_output(self, collectives):
        assert collectives.steps.train_loss.dropna().to_dict() == {9: 1.5}
        assert collectives.summary["final_val_loss"] == 6


def launch_training(folder, **settings):
    script = SCRIPTS / "training.py"
    return simdist.launch(script, [folder / "saved"], workers=4, out=folder / "run", settings={**DEVICE, **settings})


@pytest.fixture(scope="module")
def training(tmp_path_factory):
    return launch_training(tmp_path_factory.mktemp("training"), **NETWORK)


class TestTraining:
    """The script runs four steps each of: plain, DDP, PowerSGD, FSDP2, mixed precision, HSDP, TP and a pipeline."""

    MODEL = 4 * 32 * 32 * 8

    @pytest.mark.slow
    def test_steps_follow_the_optimizer(self, training):
        assert training.summary["steps"] == 8 * 4
        assert training.steps.train_loss.notna().tolist() == [True] * 28 + [False] * 4
        assert set(training.steps.lr) == {0.5}

    @pytest.mark.slow
    def test_bytes_equal_the_closed_forms(self, training):
        def count(step, purpose):
            return sum_bytes(training.ledger, step=step, purpose=purpose)

        assert count(7, "grad_reduce") == 2 * 3 * (self.MODEL + 6 * 8 + 6 * 4)  # the spare layer, and DDP's usage map
        assert count(11, "grad_reduce") == 2 * 3 * 4 * 2 * 32 * 4 * 8
        assert (count(15, "param_gather"), count(15, "grad_reduce")) == (2 * 3 * self.MODEL, 3 * self.MODEL)
        assert (count(19, "param_gather"), count(19, "grad_reduce")) == (2 * 3 * self.MODEL / 4, 3 * self.MODEL / 2)
        assert count(23, "grad_reduce") == 2 * self.MODEL + 2 * self.MODEL
        assert count(27, "redistribute") == 2 * 3 * 32 * 32 * 8
        assert count(31, "activations") == 2 * 3 * 32 * 32 * 8

    @pytest.mark.slow
    def test_compute_time_follows_the_flops(self, training):
        # The first layer's input needs no gradient.
        assert training.steps.compute_seconds[14] == pytest.approx((3 * 4 - 1) * 2 * 8 * 32 * 32 / 1e9)

    @pytest.mark.slow
    def test_fsdp_overlaps_only_with_device_streams(self, training):
        (on_cpu,) = simdist.retime(training, {"overlap.device_streams": False})
        assert training.steps.hidden_comm_seconds[14] > 0.5 * training.steps.compute_seconds[14]
        assert on_cpu.steps.hidden_comm_seconds[14] == 0
        assert on_cpu.steps.hidden_comm_seconds[6] == training.steps.hidden_comm_seconds[6]

    @pytest.mark.slow
    def test_repeated_steps_are_stored_once(self, training):
        steps = json.loads((training.folder / "program.json").read_text())["workers"][0]["steps"]
        assert steps[13] == steps[14]

    @pytest.mark.slow
    def test_retiming_equals_a_fresh_launch_on_one_core(self, training, tmp_path):
        other = {"network.bandwidth": "1Mbit/s", "network.latency": "1ms", "network.collectives": "gloo"}
        cores = os.sched_getaffinity(0)
        os.sched_setaffinity(0, {min(cores)})
        try:
            fresh = launch_training(tmp_path, **other)
        finally:
            os.sched_setaffinity(0, cores)
        (retimed,) = simdist.retime(training, other)
        columns = ["train_loss", *TIME_COLUMNS]
        # The size of a checkpoint's metadata depends on its path and on a random id.
        assert retimed.steps[columns][:23].equals(fresh.steps[columns][:23])
        assert retimed.steps.train_loss.equals(fresh.steps.train_loss)
        assert retimed.summary["simulated_seconds"] == pytest.approx(fresh.summary["simulated_seconds"], rel=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "pattern"),
    [
        ("crash", r"rank 1 .*SIGKILL.*rank 2 .*ValueError: bad batch"),
        ("mismatch", "rank 1 called all_reduce of 2 "),
    ],
)
def test_a_failure_names_the_ranks_keeps_the_steps_and_leaves_no_process(kind, pattern, tmp_path):
    (pids := tmp_path / "pids").mkdir()
    settings = {"launch.compute": "measured"}
    with pytest.raises(ProgramError, match=pattern):
        simdist.launch(SCRIPTS / "failing.py", [pids, kind], workers=3, out=tmp_path / "run", settings=settings)
    steps = pd.read_parquet(tmp_path / "run" / "steps.parquet")
    assert steps.step.tolist() == [1, 2]
    assert (steps.compute_seconds > 0).all()
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["status"] == "failed"
    assert len(os.listdir(pids)) == 7
    for _ in range(100):  # a killed process takes a moment to end
        if not (running := list(filter(is_running, os.listdir(pids)))):
            break
        time.sleep(0.05)
    assert not running


@pytest.mark.parametrize(
    ("changes", "pattern"),
    [
        ({"script": "missing.py"}, "missing.py"),
        ({"wire": {"gather": "int8"}}, r"launch\.wire: .*'gather'"),
        ({"wire": {"all_gather": "int9"}}, r"launch\.wire: .*int9"),
        ({"loss_pattern": "loss"}, r"launch\.loss_pattern: got 'loss'"),
        ({"loss_pattern": "(loss"}, r"launch\.loss_pattern: got '\(loss'"),
        ({"loss_pattern": r"(?P<step>\d+) (?P<loss>.*)"}, r"launch\.loss_pattern: .*'step'"),
        ({"settings": {"mesh.shards": 2}}, "mesh"),
        ({"settings": {"engine.name": "stacked"}}, r"engine\.name: got 'stacked'"),
        ({"settings": {"launch.workers_per_node": 3}}, r"launch\.workers_per_node: got 3"),
        ({"settings": {"optimizer.lr": 1}}, "optimizer"),
    ],
)
def test_bad_input_is_rejected_before_anything_runs(changes, pattern, tmp_path):
    with pytest.raises(InputError, match=pattern):
        simdist.launch(**{"script": SCRIPTS / "failing.py", "workers": 4, "out": tmp_path / "run", **changes})
    assert not (tmp_path / "run").exists()


def test_log_does_nothing_outside_a_launch():
    assert simdist.log(loss=object(), end_step=True) is None
    with pytest.raises(InputError, match="step="):
        simdist.log(loss=1.0, step=3)
