"""Every command and API on the folders of launched scripts, which are recorded here from hand-written steps."""

from __future__ import annotations

import errno
import json
import math
import shlex
import shutil
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import simdist
from simdist._src.base.errors import InputError, RunError
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, ReceiveOp, SendOp, StepOps, StreamOp
from simdist._src.extras.launcher.driver import execution
from simdist._src.extras.launcher.protocol import Heartbeat, Outcome, ScriptSpec, StepRecord
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.loss_metrics import loss_curve
from simdist._src.reports.page.explorer_data import build_explorer_data
from simdist._src.reports.simulation import required_bandwidth
from simdist._src.runs.storage.grouping import label_runs
from simdist._src.runs.storage.live_status import read_run_statuses, write_progress
from simdist._src.runs.storage.recorder import read_rows
from simdist._src.runs.storage.run_reader import read_run
from tests.runs.resumed_runs import Call, call

__all__ = ["call"]

STEPS = 8
#: Leaves a file behind if anything executes or imports it.
SCRIPT = "open('executed', 'w').close()\n"
MARKUP = "=</script><b>$x$|\\input{a}\n`y`"
Launch = Callable[..., Path]


def record_step(rank: int, size: int) -> StepOps:
    """Return a step whose gather overlaps the forward pass from another stream, and which ends in irecv, isend."""
    gather = CollectiveOp("all_gather", "workers", "param_gather", "w", "fp32", size)
    return (
        (gather, StreamOp(lane="group", action="issue")),
        (StreamOp(lane="device", stream=1, after=(1,), action="wait"),),
        (ComputeOp(1e11, purpose="forward", what="forward"), StreamOp()),
        (ReceiveOp(1 - rank, "x"), StreamOp(lane="own", after=(1, 2))),
        (SendOp(1 - rank, 64, "script", "x", "fp32", "x", True), StreamOp(lane="own", after=(2, 3))),
        (StreamOp(after=(1, 2)),),
    )


def start_ranks(spec: ScriptSpec, stdout: int | None = None) -> Generator[StepRecord | Outcome]:
    """Stand in for two ranks, which log in every step unless the arguments say otherwise."""
    for step in range(1, STEPS + 1):
        logs = "--silent" not in spec.args and ("--sparse" not in spec.args or step % 3 == 0)
        loss = math.nan if "--nan" in spec.args and step > 5 else 10.0 - step - spec.seed
        size = (10**6 if step == 1 else 10**5) // (4 if spec.wire else 1)
        for rank in range(2):
            yield StepRecord(rank, step, record_step(rank, size), {"train_loss": loss} if logs else {})
            if "--crash" in spec.args and step == 5:
                yield Outcome("rank 1 failed")
                return
    yield Outcome(None)


@pytest.fixture
def launch(call: Call, monkeypatch: pytest.MonkeyPatch) -> Generator[Launch]:
    monkeypatch.setattr(execution, "run_on_local_host", start_ranks)
    Path("train.py").write_text(SCRIPT)

    def launched(name: str, *args: str, **options: Any) -> Path:
        return simdist.launch("train.py", args, workers=2, out=Path("runs", name), **options).folder

    yield launched
    assert not Path("executed").exists()


def read_result(call: Call, *arguments: Any) -> Any:
    status, out, err = call(*arguments, "--json")
    assert status == 0, err
    return json.loads(out)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {"network.bandwidth": "10Mbit/s"},
        {"compute.device": "v100"},
        {"overlap.device_streams": False},
        {"overlap.policy": "none"},
    ],
    ids=str,
)
def test_retiming_equals_a_fresh_launch(launch: Launch, settings: dict[str, Any]) -> None:
    run, fresh = simdist.load(launch("a")), read_run(launch("b", settings=settings))
    [retimed] = run.retime(settings, timeline=True)
    assert {**retimed.summary, "wall_seconds": 0} == {**fresh.summary, "wall_seconds": 0}
    assert retimed.summary["step_seconds"] > read_run(Path("runs/a")).summary["step_seconds"]
    assert (retimed.folder / "trace.json").read_text() == (fresh.path / "trace.json").read_text()


@pytest.mark.parametrize("replayed", [0, 1000])
def test_saving_during_a_launch_changes_no_result(
    launch: Launch, monkeypatch: pytest.MonkeyPatch, replayed: int
) -> None:
    plain, saved = read_run(launch("a")), []

    def start_and_observe(spec: ScriptSpec, stdout: int | None) -> Generator[Any]:
        for message in start_ranks(spec):
            yield Heartbeat()
            if Path("runs/b/summary.json").exists():
                saved.append(read_run(Path("runs/b")).summary["steps"])
                assert not read_run_statuses(Path("runs/b"))[0].ended
            if isinstance(message, Outcome):
                shutil.copytree("runs/b", "killed")
            yield message

    monkeypatch.setattr(execution, "run_on_local_host", start_and_observe)
    for name, value in {"SAVE_SECONDS": 0, "SAVE_SHARE": math.inf, "MAX_REPLAYED_WAVES": replayed}.items():
        monkeypatch.setattr(f"simdist._src.extras.launcher.driver.folder.{name}", value)
    assert {**read_run(launch("b")).summary, "wall_seconds": 0} == {**plain.summary, "wall_seconds": 0}
    assert set(saved) == set(range(1, STEPS + 1 if replayed else STEPS - 1))
    [retimed] = simdist.retime("killed", bandwidth="1Gbit/s")
    assert retimed.steps.simulated_seconds.tolist() == plain.steps["simulated_seconds"][: saved[-1]].tolist()


def test_full_disk_names_the_folder(launch: Launch, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*args: Any, **kwargs: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("simdist._src.extras.launcher.driver.folder.write_program", fail)
    with pytest.raises(RunError, match=r"(?s)rank 1 failed.*disk is full.*runs/a"):
        launch("a", "--crash")


@pytest.mark.slow
def test_failed_launch_keeps_steps_to_retime(launch: Launch) -> None:
    with pytest.raises(RunError):
        launch("a", "--silent", "--crash")
    run = read_run(Path("runs/a"))
    assert (run.status, run.diverged) == ("failed at step 4", False)
    [retimed] = simdist.retime(run.path, bandwidth="1Gbit/s")
    assert retimed.summary == run.summary


def test_overlap_policy_must_suit_the_run(launch: Launch) -> None:
    scenario = {"workload": {"name": "digits"}, "optimizer": {"name": "sgd", "lr": 0.1}}
    with pytest.raises(InputError, match=r"overlap\.policy.*'streams'"):
        simdist.Scenario.from_dict({**scenario, "overlap": {"policy": "streams"}})
    with pytest.raises(InputError, match=r"overlap\.policy.*'ddp'"):
        launch("a", settings={"overlap.policy": "ddp"})
    with pytest.raises(InputError, match=r"overlap\.policy.*'fsdp'"):
        simdist.retime(launch("a"), {"overlap.policy": "fsdp"})


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage",
    [{"after": [2]}, {"after": [0]}, {"after": [-1]}, {"after": 1}, {"lane": "x"}, {"action": "x"}, {"tag": -1}, None],
    ids=str,
)
def test_damaged_stream_is_reported(launch: Launch, call: Call, damage: dict[str, Any] | None) -> None:
    file = launch("a") / "program.json"
    program = json.loads(file.read_text())
    program["waves"][1] = [] if damage is None else [program["waves"][1][0] | damage]
    file.write_text(json.dumps(program))
    status, _, err = call("retime", file.parent, "--set", "network.bandwidth=1Mbit/s")
    assert (status, "program.json is damaged" in err) == (2, True)


def test_labels_name_the_script_and_what_differs() -> None:
    def describe(workers: int = 2, **launch: Any) -> dict[str, Any]:
        section = {"script": "src/a.py", "args": ["--steps", "9"], "version": "1", **launch}
        return {"launch": section, "mesh": {"replicas": workers}}

    cases = {
        ("a.py", "b.py"): describe(script="b.py", args=["x"]),
        ("a.py", "a.py --lr 9"): describe(args=["--steps", "9", "--lr", "9"]),
        ("a.py", "a.py + int8 all_gather"): describe(wire={"all_gather": "int8"}),
        ("a.py, 2 workers", "a.py, 4 workers"): describe(4),
        ("a.py, version 1", "a.py, version 2"): describe(version="2"),
        ("a.py", "AdamW"): {"optimizer": {"name": "adamw"}},
    }
    assert [tuple(label_runs([describe(), other], "xy")) for other in cases.values()] == [*cases]


def test_runs_are_grouped_by_what_they_computed(launch: Launch) -> None:
    launch("a")
    launch("b", settings={"network.bandwidth": "10Mbit/s"})
    [method] = (comparison := compare([Path("runs")])).methods
    assert comparison.timings.common == (1e7, 1e9)
    assert comparison.data.step_seconds["1 Gbit/s"][method.label] == pytest.approx(
        method.runs[0].summary["step_seconds"]
    )
    Path("train.py").write_text(f"{SCRIPT}# edited\n")
    launch("c")
    assert len(compare([Path("runs")]).methods) == 2


@pytest.mark.slow
def test_sparse_losses_are_averaged_over_steps(launch: Launch) -> None:
    rows, losses = loss_curve(read_run(launch("a", "--sparse")).steps, "training")
    np.testing.assert_allclose([rows, losses], [[2, 5], [7.0, 5.5]])


def test_report_tells_missing_losses_from_divergence(launch: Launch, call: Call) -> None:
    for name in ("nan", "silent", "sparse"):
        launch(name, f"--{name}")
    report = read_result(call, "report", "runs")
    losses = {row["method"]: row["final training loss"] for row in report["methods"]}
    assert losses == {"train.py --nan": "inf", "train.py --silent": "–", "train.py --sparse": pytest.approx(5.5)}
    assert [*report["experiment"]] == ["Script", "Device", "Network", "Overlap"]
    assert len(report["bandwidth_needed"]) == 3


def test_report_without_losses_compares_step_times(launch: Launch, call: Call) -> None:
    launch("a", "--silent")
    faster = read_run(launch("b", "--silent", wire={"all_gather": "int8"}))
    report = read_result(call, "report", "runs")
    assert report["step_times"][1]["1 Gbit/s"] == pytest.approx(faster.summary["step_seconds"])
    assert "int8 all_gather" in report["conclusion"].partition("No loss")[0]
    assert "per step at" in call("report", "runs", "--latex")[1]
    explorer = build_explorer_data(compare([Path("runs")]))
    timeline = explorer["steps"][0]["timeline"]
    assert (explorer["curves"], timeline["step"] > 1, "sleep" in timeline["rows"]) == (None, True, False)


def test_bandwidth_search_is_bounded(launch: Launch, monkeypatch: pytest.MonkeyPatch) -> None:
    run = read_run(launch("a"))
    assert [row.extrapolated_from for row in required_bandwidth.tabulate_utilization([run]).rows] == [2]
    monkeypatch.setattr(required_bandwidth, "MAX_SCRIPT_STEPS", 1)
    monkeypatch.setattr(required_bandwidth, "MAX_SCRIPT_WAVES", 1)
    table = required_bandwidth.tabulate_utilization([run])
    assert (table.rows, len(table.left_out)) == ([], 1)


@pytest.mark.slow
def test_plots_draw_what_was_recorded(launch: Launch) -> None:
    silent = simdist.load(launch("a", "--silent"))
    with pytest.raises(InputError, match="loss_vs_time"):
        silent.plot.loss_vs_time()
    launch("b", "--sparse")
    for draw in (simdist.load("runs").plot.loss_vs_steps, simdist.load("runs").plot.loss_vs_bytes):
        lines = [line for line in draw().get_lines() if str(line.get_label()).startswith("train.py")]
        assert [np.size(line.get_xdata()) for line in lines] == [2]


@pytest.mark.slow
def test_arguments_stay_text(launch: Launch, call: Call) -> None:
    launch("a")
    Path(MARKUP).mkdir(parents=True)  # only an existing path is shown with such characters
    folder = launch("b", MARKUP)
    status, latex, _ = call("report", "runs", "--csv", "csv", "--latex")
    assert (status, "\\input{" in latex) == (0, False)
    for file in ("report.html", "figures/tables.md"):
        assert "</script><b>" not in Path("runs", file).read_text()
    assert len(Path("csv/methods.csv").read_text().splitlines()) == 3
    comment = call("check", folder)[1].splitlines()[1].removeprefix("# each runs: ")
    assert shlex.split(comment)[:3] == ["python", "train.py", MARKUP.replace("\n", "\\n")]
    assert read_result(call, "check", folder)["launch"]["args"] == [MARKUP]


@pytest.mark.slow
def test_compare_claims_only_what_is_known(launch: Launch, call: Call) -> None:
    dense, sparse, silent = launch("a"), launch("b", "--sparse"), launch("c", "--silent")
    result = read_result(call, "compare", dense, sparse)
    assert (result["losses_differ_from_step"], [*result["hashes"]]) == (None, ["ledger"])
    assert result["settings"] == {"launch.args": [[], ["--sparse"]]}
    assert "not recorded in B" in call("compare", dense, silent)[1]


@pytest.mark.slow
def test_watch_gives_no_total_for_a_running_script(launch: Launch, call: Call) -> None:
    folder = launch("a", "--silent")
    write_progress(folder, read_rows(folder / "steps.parquet"))
    row = call("watch", folder)[1].splitlines()[1].split()
    assert (row[1], row[-1]) == (str(STEPS), "running")


def test_run_repeats_the_launch(launch: Launch, call: Call) -> None:
    first = read_run(launch("a", "--sparse", wire={"all_gather": "int8"}))
    again = read_result(call, "run", first.path / "scenario.yaml", "--out", "again")
    assert again.pop("bottleneck")["link"] == "network.bandwidth"
    assert {**again, "wall_seconds": 0} == {**first.summary, "wall_seconds": 0, "folder": "again"}
    other = simdist.run(first.path, settings={"seed": 1})
    assert (other.summary["final_train_loss"], other.settings["launch"]["args"]) == (3.0, ["--sparse"])
    with pytest.raises(InputError, match="steps: got 3"):
        simdist.run(first.path, steps=3)
    for name in ("scenario", "parameters"):
        with pytest.raises(InputError, match="launched script"):
            getattr(other, name)


@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [
        "launch.script=runs/a/train.py",
        "launch.directory=runs/a",
        "launch.args=[--config=runs/a/train.py]",
        "launch.module=true",
        f"launch.script={shutil.__file__}",
    ],
    ids=["script", "directory", "argument", "module", "installed"],
)
def test_foreign_code_needs_trust(launch: Launch, call: Call, change: str) -> None:
    shutil.copy("train.py", launch("a"))
    status, _, err = call("run", "runs/a", "--out", "again", "--set", change)
    assert (status, "--trust" in err, Path("again").exists()) == (2, True, False)
    assert call("run", "runs/a", "--out", "again", "--set", change, "--trust")[0] == 0


@pytest.mark.parametrize("command", ["resume", "plan", "sweep --over seed=0,1", "tune --over seed=0,1"])
def test_commands_that_need_a_scenario_name_the_alternative(launch: Launch, call: Call, command: str) -> None:
    status, _, err = call(*command.split(), launch("a"))
    assert (status, "`simdist run runs/a" in " ".join(err.split())) == (2, True)
