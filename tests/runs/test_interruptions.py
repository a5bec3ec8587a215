"""A signal in any phase stops the caller, keeps finished results, and leads to a command that resumes the run."""

from __future__ import annotations

import os
import re
import shlex
import signal
from contextlib import suppress
from pathlib import Path

import pytest

import simdist
from simdist._src.base.errors import RunError, WorkersLost
from simdist._src.base.machine import signals
from simdist._src.runs import driver, host_choice, job_host, runner
from simdist._src.runs.callbacks import RunCallbacks
from simdist._src.runs.event.record import EventRecord
from simdist._src.runs.lockstep.record import LockstepRecord
from simdist._src.runs.observers import SweepObserver
from simdist._src.runs.session import Session
from simdist._src.runs.storage import recorder
from simdist._src.runs.storage.checkpoints import CheckpointManager
from tests.frontend.api.test_notebooks import CELL, cell, of
from tests.runs.resumed_runs import call, rows, summary
from tests.runs.test_resume_validation import contents

__all__ = ["call", "cell"]  # fixtures

STEPS = 5
ADDRESS = "127.0.0.1:1"  # never contacted: the tests that name it replace the engine


def make_scenario(**changes):
    return simdist.Scenario.from_dict(
        {
            "steps": STEPS,
            "workload": {"name": "teacher"},
            "mesh": {"replicas": 2},
            "optimizer": {"name": "sgd", "lr": 0.01},
            "checkpoint": {"every": 2, "save_model": True},
            **changes,
        }
    )


@pytest.fixture(autouse=True)
def program_handlers(monkeypatch, tmp_path):
    """Give the program handlers that fail the test, and check that they are put back."""

    def fail(number, frame):
        pytest.fail(f"{signal.Signals(number).name} reached the program's handler")

    monkeypatch.chdir(tmp_path)
    before = {number: signal.signal(number, fail) for number in signals.SIGNALS}
    yield
    assert {signal.signal(number, handler) for number, handler in before.items()} == {fail}
    assert not signals.is_interrupted()


def terminate():
    os.kill(os.getpid(), signal.SIGTERM)


@pytest.fixture
def before_call(monkeypatch):
    """Return a function that runs ``action`` just before the ``nth`` call of ``owner.name``."""

    def install(owner, name, nth=1, action=terminate):
        original = getattr(owner, name)
        calls = []

        def wrapped(*args, **kwargs):
            calls.append(None)
            if len(calls) == nth:
                action()
            return original(*args, **kwargs)

        monkeypatch.setattr(owner, name, wrapped)

    return install


def lose_workers():
    raise WorkersLost("worker 0 is gone")


def interrupt(function, *args, **kwargs):
    with pytest.raises(KeyboardInterrupt) as caught:
        function(*args, progress=False, **kwargs)
    return str(caught.value)


def read_state(folder="run"):
    found = summary(Path(folder))
    assert len(rows(Path(folder), "steps.parquet")) == found["steps"]
    return found["status"], found["steps"]


def find_hint(message):
    return shlex.split(re.search(r"`simdist (resume .*?)`", message)[1])


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    return simdist.run(make_scenario(), tmp_path_factory.mktemp("whole") / "run", progress=False).summary


#: Phase -> the call before which the signal arrives, and the number of steps that are then saved.
PHASES = {
    "recording the nodes": (Session, "record_nodes", 1, 1),
    "step": (LockstepRecord, "add", 3, 3),
    "checkpoint": (CheckpointManager, "write", 2, 4),
    "last step": (LockstepRecord, "add", STEPS, STEPS),
    "program": (driver, "write_program", 1, STEPS),
    "final parameters": (LockstepRecord, "collect_results", 1, STEPS),
    "final model": (driver, "export_final_model", 1, STEPS),
    "tables": (recorder, "write_ledger", 1, STEPS),
    "after the summary": (recorder.live_status, "delete_progress", 1, STEPS),
}


@pytest.mark.slow
@pytest.mark.cover(4)
@pytest.mark.parametrize("phase", PHASES)
def test_signal_stops_the_caller_and_keeps_every_finished_step(phase, before_call, whole):
    *where, steps = PHASES[phase]
    before_call(*where)
    message = interrupt(simdist.run, make_scenario(), "run")
    assert read_state() == ("done" if steps == STEPS else "interrupted", steps)
    assert re.findall(r"step (\d+)", message) == ([] if steps == STEPS else [str(steps)] * 2)
    assert simdist.resume("run", progress=False).summary["params_sha256"] == whole["params_sha256"]
    assert Path("run/model/model.safetensors").is_file()


@pytest.mark.slow
@pytest.mark.cover(3)
@pytest.mark.parametrize("schedule", ["every_step", "gossip"])
@pytest.mark.parametrize("number", signals.SIGNALS)
def test_each_signal_in_the_last_step_raises_and_the_next_call_runs(number, schedule):
    def send(row):
        if row["step"] == STEPS:
            os.kill(os.getpid(), number)

    for folder in ("first", "second"):  # the second signal is no duplicate of the first, however soon it comes
        interrupt(simdist.run, make_scenario(schedule=schedule), folder, on_step=send)
        assert read_state(folder) == ("done", STEPS)


@pytest.mark.slow
def test_command_exits_with_130_after_a_signal_in_the_last_step(call, before_call):
    Path("in.yaml").write_text(make_scenario().to_yaml())
    before_call(LockstepRecord, "add", STEPS)
    assert call("run", "in.yaml", "--out=run")[0] == 130
    assert read_state() == ("done", STEPS)


@pytest.mark.parametrize(
    "where", [(host_choice, "prepare_run"), (recorder.Recorder, "begin"), (job_host, "build_engine")]
)
def test_signal_before_the_first_step_leaves_no_folder(where, before_call):
    before_call(*where)
    interrupt(simdist.run, make_scenario(), "run")
    assert not Path("run").exists()


def test_signal_that_user_code_catches_still_stops_the_run(before_call):
    def swallow():
        with suppress(KeyboardInterrupt):
            terminate()

    before_call(host_choice, "prepare_run", action=swallow)
    interrupt(simdist.run, make_scenario(), "run")
    assert not Path("run").exists()


def test_signal_in_a_failing_step_is_not_reported_as_a_failure():
    message = interrupt(simdist.run, make_scenario(), "run", on_step=lambda row: terminate() or 1 / 0)
    assert "ZeroDivisionError" in message
    assert read_state() == ("failed", 1)


@pytest.mark.slow
def test_signal_in_the_step_that_a_callback_stops_keeps_the_final_model():
    interrupt(simdist.run, make_scenario(), "run", on_step=lambda row: terminate() or True)
    assert read_state() == ("stopped", 1)
    assert Path("run/model/model.safetensors").is_file()


@pytest.mark.slow
@pytest.mark.parametrize(("window", "state"), [(0, ("interrupted", 2)), (1000, ("interrupted", 3))])
def test_second_signal_is_not_deferred_unless_it_is_a_duplicate(window, state, before_call, monkeypatch):
    monkeypatch.setattr(signals, "DUPLICATE_SIGNAL_SECONDS", window)
    before_call(LockstepRecord, "add", 3, lambda: terminate() or terminate())
    interrupt(simdist.run, make_scenario(), "run")
    assert read_state() == state


@pytest.mark.slow
def test_second_signal_keeps_the_summary_of_a_finished_run(before_call, monkeypatch):
    monkeypatch.setattr(signals, "DUPLICATE_SIGNAL_SECONDS", 0)
    before_call(LockstepRecord, "add", STEPS)
    hooks = RunCallbacks(publish=lambda run: (run / "summary.json").exists() and terminate())
    interrupt(runner.run, make_scenario(), Path("run"), hooks=hooks)
    assert read_state() == ("done", STEPS)


@pytest.mark.slow
@pytest.mark.parametrize(
    "where", [(CheckpointManager, "latest", 2), (job_host, "build_engine", 2), (Session, "restore_rows", 1)]
)
def test_signal_during_a_recovery_keeps_the_steps_before_the_loss(where, before_call, whole):
    before_call(LockstepRecord, "add", 4, lose_workers)
    before_call(*where)
    message = interrupt(simdist.run, make_scenario(), "run")
    assert read_state() == ("interrupted", 3)
    assert re.findall(r"step (\d+)", message) == ["3", "2"]
    assert summary(Path("run"))["sent_bytes_total"] * STEPS == whole["sent_bytes_total"] * 3
    assert {row["step"] for row in rows(Path("run"), "ledger.parquet")} == {1, 2, 3}
    assert simdist.resume("run", progress=False).summary["params_sha256"] == whole["params_sha256"]


def test_signal_during_the_recovery_of_an_event_driven_run_keeps_its_steps(before_call):
    before_call(Session, "add_row", 4, lose_workers)
    before_call(EventRecord, "start", 2)
    interrupt(simdist.run, make_scenario(schedule="gossip"), "run")
    assert read_state() == ("interrupted", 3)


@pytest.mark.slow
def test_signal_that_also_ends_the_workers_starts_no_recovery(before_call):
    before_call(LockstepRecord, "add", 4, lambda: terminate() or lose_workers())
    interrupt(simdist.run, make_scenario(), "run")
    assert read_state() == ("interrupted", 3)
    assert "recoveries" not in summary(Path("run"))


@pytest.mark.slow
def test_resume_that_cannot_start_keeps_the_saved_results(before_call):
    simdist.run(make_scenario(), "run", on_step=lambda row: row["step"] == 3, progress=False)
    before = contents(Path("run"))
    before_call(job_host, "build_engine", action=lambda: 1 / 0)
    with pytest.raises(RunError, match="resumes after step 3"):
        simdist.resume("run", progress=False)
    assert contents(Path("run")) == before


@pytest.mark.slow
@pytest.mark.parametrize("where", [(host_choice, "prepare_run"), (job_host, "build_engine"), (Session, "restore_rows")])
def test_signal_while_a_resume_starts_changes_nothing_and_its_hint_has_the_overrides(where, before_call, call):
    simdist.run(make_scenario(), "run", progress=False)
    before = contents(Path("run"))
    before_call(*where)
    status, _, message = call("resume", "run", "--set=steps=7", "--set=label=a 'b'")
    assert status == 130
    assert contents(Path("run")) == before
    assert call(*find_hint(message))[0] == 0
    assert read_state() == ("done", 7)
    assert simdist.load("run").scenario.label == "a 'b'"


@pytest.mark.slow
def test_signal_just_after_an_extension_removed_the_summary_writes_a_new_one(before_call):
    simdist.run(make_scenario(), "run", progress=False)
    before_call(Session, "warn_about_head_loss")
    interrupt(simdist.resume, "run", steps=7)
    assert read_state() == ("interrupted", 5)


@pytest.mark.parametrize(("action", "status"), [(terminate, 130), (lose_workers, 3)])
def test_every_hint_has_the_ray_address(action, status, before_call, call, monkeypatch):
    build = job_host.build_engine
    monkeypatch.setattr(job_host, "build_engine", lambda scenario, job, *_: build(make_scenario(), job))
    Path("in.yaml").write_text(make_scenario(engine={"name": "ray", "retries": 0, "driver_builds": True}).to_yaml())
    before_call(LockstepRecord, "add", 3, action)
    result = call("run", "in.yaml", "--out=my run", "--ray-address", ADDRESS)
    assert result[0] == status
    hints = re.findall(r"`simdist resume .*?`", " ".join(result[2].split()))
    assert hints == [f"`simdist resume 'my run' --ray-address {ADDRESS}`"] * 2


def test_hint_has_the_trackers_and_trust_that_the_run_needs(before_call, call):
    Path("sweep").mkdir()
    Path("sweep/sweep.yaml").touch()
    Path("sweep/mine.py").write_text("from simdist.optimizers import SGD\nclass Mine(SGD): pass\n")
    before_call(LockstepRecord, "add", 3)
    scenario = make_scenario(optimizer={"name": "sweep/mine.py:Mine", "lr": 0.01})
    hint = find_hint(interrupt(simdist.run, scenario, "sweep/run", track="tensorboard"))
    assert hint == ["resume", "sweep/run", "--track", "tensorboard", "--trust"]
    assert [call(*hint[:2])[0], call(*hint[:2], "--trust")[0]] == [2, 0]


def test_hint_for_notebook_code_is_a_python_call(before_call, cell):
    before_call(LockstepRecord, "add", 1)
    assert "`simdist.resume('run')`" in interrupt(simdist.run, of(cell(CELL)), "run")


@pytest.mark.slow
@pytest.mark.parametrize(
    "where", [(LockstepRecord, "add", STEPS), (recorder, "write_ledger", 1), (SweepObserver, "begin", 2)]
)
def test_sweep_stops_after_its_finished_run_and_names_its_folder(where, before_call):
    before_call(*where)
    message = interrupt(simdist.sweep, make_scenario(name="a"), {"seed": [0, 1]})
    assert "1 of 2" in message
    assert "out='runs/a-sweep'" in message
    assert sorted(os.listdir("runs/a-sweep")) == ["seed=0", "sweep.yaml"]
    assert read_state("runs/a-sweep/seed=0") == ("done", STEPS)


@pytest.mark.slow
def test_signal_in_the_last_step_of_a_sweep_is_not_lost(before_call):
    before_call(LockstepRecord, "add", 2 * STEPS)
    assert "2 of 2" in interrupt(simdist.sweep, make_scenario(), {"seed": [0, 1]}, "out")


def test_tuning_stops_after_its_finished_trial(before_call):
    before_call(LockstepRecord, "add", STEPS)
    interrupt(simdist.tune, make_scenario(), {"optimizer.lr": [0.01, 0.02]}, "out")
    assert [read_state(file.parent) for file in Path("out").rglob("scenario.yaml")] == [("done", STEPS)]


RAY_SCRIPT = """
import os, signal, sys
import ray, simdist
from simdist._src.runs import driver
from tests.runs.test_interruptions import make_scenario

def before(owner, name, nth):
    original = getattr(owner, name)
    calls = []
    def wrapped(*args, **kwargs):
        calls.append(None)
        if len(calls) == nth:
            os.kill(os.getpid(), signal.SIGTERM)
        return original(*args, **kwargs)
    setattr(owner, name, wrapped)

def kill_actor(row):
    if row["step"] == 3:
        ray.kill(groups[0]._actors[0])

from simdist._src.engines.ray.actors import ActorGroup
groups, start = [], ActorGroup.start
ActorGroup.start = lambda self, *args: groups.append(self) or start(self, *args)
before(ActorGroup, "open_listeners", 2)
before(driver, "export_final_model", 1)
for work in (
    lambda: simdist.run(make_scenario(engine={"name": "ray", "actors": 1}), "run", on_step=kill_actor, progress=False),
    lambda: simdist.resume("run", progress=False),
):
    try:
        work()
    except KeyboardInterrupt:
        print(*map(simdist.load("run").summary.get, ("status", "steps")))
"""


@pytest.mark.slow
@pytest.mark.cover(0)
def test_sigterm_on_ray_during_a_recovery_and_after_disconnecting(warm_python, tmp_path):
    """In its own process, because Ray's disconnection would otherwise let SIGTERM end this one."""
    done = warm_python.run("-c", RAY_SCRIPT, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert re.fullmatch(r"interrupted [34]\ndone 5\n", done.stdout)
