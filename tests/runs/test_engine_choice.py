"""A run chooses its engine once and stores it, and a checkpoint resumes on any engine."""

import pytest
import torch

import simdist
from simdist import Scenario
from simdist._src.base.errors import Diverged, RunError
from simdist._src.engines import step_metrics
from simdist._src.engines.lockstep import LATE_STEPS, LockstepBlock
from simdist._src.runs import engine_choice
from simdist._src.runs.builders import build_job, build_task
from simdist._src.runs.engine_choice import choose_engine, recall_engine
from simdist._src.runs.scenario.overrides import override

INLINE = {"name": "inline", "block": "inline"}
STACKED = {"name": "stacked", "block": "inline", "threads": 1}
CUDA = {"device": "cuda"}
TORCH_ADAMW = {"name": "torch.optim:AdamW", "lr": 0.01}
ACTORS = {"name": "ray", "actors": 2}


def build(**changes):
    job = {"steps": 2, "workload": "teacher", "optimizer": {"name": "sgd", "lr": 0.01}}
    return Scenario.from_dict({**job, "mesh": {"replicas": 2, "shards": 4}, **changes})


def choose(**changes):
    scenario = build(**changes)
    on_cpu = override(scenario, {"engine.device": "cpu"})
    return choose_engine(scenario, build_job(on_cpu, build_task(on_cpu)))


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"steps": 1000}, INLINE),
        ({"steps": 500_000}, STACKED),
        ({"mesh": {"shards": 31}}, INLINE),
        ({"mesh": {"shards": 32}}, STACKED),
        ({"mesh": {"shards": 32}, "engine": {"threads": 2}}, {"name": "stacked", "block": "inline"}),
        ({"mesh": {"shards": 32}, "engine": {"streaming": True}}, INLINE),
        ({"mesh": {"replicas": 256}, "schedule": "async_server"}, INLINE),
        ({"steps": 500_000, "engine": ACTORS}, {"block": "inline"}),
        ({"engine": CUDA}, STACKED | {"compile": False}),
        ({"engine": CUDA, "steps": 11_900}, STACKED | {"compile": False}),
        ({"engine": CUDA, "steps": 12_000}, STACKED | {"compile": True}),
        ({"engine": CUDA | {"deterministic": True}, "steps": 12_000}, STACKED | {"compile": False}),
        ({"engine": CUDA | {"name": "inline", "compile": True}}, {"block": "inline"}),
        ({"engine": CUDA | ACTORS}, {"block": "stacked", "compile": False}),
        ({"engine": CUDA | {"name": "ray", "workers_per_actor": 3}}, {"block": "inline", "compile": False}),
        ({"engine": CUDA, "schedule": "diloco", "precision": {"param_dtype": "float16"}}, INLINE | {"compile": False}),
    ],
)
def test_choices(changes, expected):
    assert choose(**changes) == expected


def test_large_passes_are_compiled_in_shorter_runs(monkeypatch):
    flops = 8 * 3 * sum(unit.forward_flops + unit.backward_flops for unit in build_task(build()).units)
    monkeypatch.setattr(engine_choice, "_SAVED_SECONDS_PER_FLOP", 1 / flops)
    assert [choose(engine=CUDA, accumulate=3, steps=steps)["compile"] for steps in (59, 60)] == [False, True]


def test_actors_that_must_stream_are_not_stacked(monkeypatch):
    monkeypatch.setattr(engine_choice, "explain_whole_model", lambda scenario, job, workers: None)
    assert choose(engine=CUDA | ACTORS)["block"] == "inline"


@pytest.mark.parametrize(
    ("given", "stored", "expected"),
    [
        ({}, STACKED, {"name": "stacked", "threads": 1}),
        ({}, ACTORS, {}),
        (ACTORS, ACTORS | {"block": "stacked"}, {"block": "stacked"}),
        (CUDA | {"name": "inline"}, CUDA | STACKED | {"compile": True}, {"compile": True}),
        (CUDA | {"name": "inline"}, CUDA | INLINE, {"compile": False}),
    ],
)
def test_a_resumed_run_keeps_its_choices(given, stored, expected):
    assert recall_engine(build(engine=given), stored) == expected


def test_a_run_stores_its_choice(tmp_path):
    run = simdist.run(build(mesh={"shards": 32}), tmp_path / "run", progress=False)
    assert run.scenario.engine.name == run.summary["engine"] == "stacked"


@pytest.mark.slow(quick=2)
@pytest.mark.parametrize(("first", "second"), [("stacked", "inline"), ("inline", "stacked")])
@pytest.mark.parametrize(
    "changes",
    [
        {"optimizer": {"name": "orth_dion", "lr": 0.01, "rank": 2}},
        {
            "optimizer": {"name": "muon", "lr": 0.01},
            "schedule": {"name": "streaming_diloco", "every": 4, "fragments": 2, "delay": 1},
        },
        {"optimizer": {"name": "adamw", "lr": 0.01}, "compression": {"replicas": {"name": "powersgd", "rank": 1}}},
        {"optimizer": TORCH_ADAMW, "compression": {"replicas": {"name": "error_feedback", "codec": "topk(k=3)"}}},
        {"optimizer": TORCH_ADAMW, "schedule": {"name": "diloco", "every": 3}},
        {"optimizer": {"name": "torch.optim:Adafactor", "lr": 0.01}, "schedule": {"name": "diloco", "every": 3}},
    ],
)
def test_a_checkpoint_resumes_on_another_engine(tmp_path, first, second, changes):
    wire = dict.fromkeys(("params", "grads", "factors", "statistics"), "fp64")
    settings = {"steps": 6, "dtype": "float64", "wire": wire, "checkpoint": {"every": 2}, **changes}
    whole = simdist.run(build(**settings), tmp_path / "whole", progress=False)
    simdist.run(
        build(**settings, engine={"name": first}),
        tmp_path / "run",
        progress=False,
        on_step=lambda row: row["step"] == 2,
    )
    resumed = simdist.resume(tmp_path / "run", settings={"engine.name": second}, progress=False)
    assert resumed.summary["ledger_sha256"] == whole.summary["ledger_sha256"]
    torch.testing.assert_close(resumed.parameters, whole.parameters, rtol=0, atol=1e-9)


class TestLateMetrics:
    """On a GPU, a step is recorded after later ones have been launched."""

    @pytest.fixture
    def launched(self, monkeypatch):
        steps = []
        launch = LockstepBlock.launch

        def launch_late(block, step):
            if step == 50:
                raise ValueError("a failure on the host")
            steps.append(step)
            result = launch(block, step)
            result.metrics.is_late = True
            return result

        monkeypatch.setattr(LockstepBlock, "launch", launch_late)
        return steps

    def test_on_step_stops_the_run_before_the_next_step(self, launched, tmp_path):
        simdist.run(build(steps=9), tmp_path / "run", progress=False, on_step=lambda row: row["step"] == 4)
        assert launched == [1, 2, 3, 4]

    def test_divergence_names_its_own_step(self, launched, tmp_path):
        with pytest.raises(Diverged, match="at step 1 "):
            simdist.run(build(steps=9, optimizer={"name": "sgd", "lr": 1e30}), tmp_path / "run", progress=False)
        assert launched[-1] == 1 + LATE_STEPS

    def test_a_failure_keeps_all_launched_steps(self, launched, tmp_path):
        scenario = build(steps=60, mesh={"replicas": 1}, checkpoint={"at": [7]})
        with pytest.raises(RunError, match="resumes after step 49"):
            simdist.run(scenario, tmp_path / "run", progress=False)
        assert launched == [*range(1, 50)]


def test_fetched_metrics_keep_their_values():
    counter = torch.tensor(1)
    copy = step_metrics.HostCopy({"step": counter})
    counter += 1
    assert copy.read() == {"step": 1}
    assert not copy.is_late
