"""The Ray engine matches the inline engine bitwise for any number of actors, and reports failures clearly."""

from __future__ import annotations

import functools
import json
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
import ray
import torch

from simdist._src.base.errors import InputError, ProgramError, RunError, WorkersLost
from simdist._src.base.machine.tempdirs import locked_tempdir
from simdist._src.engines.codec_selection import WireCodecs
from simdist._src.engines.engine import LocalEngine
from simdist._src.engines.lockstep import LATE_STEPS
from simdist._src.engines.ray import embedded as ray_embedded
from simdist._src.engines.ray.cluster import normalize_address
from simdist._src.engines.ray.engine import STEPS_AHEAD, BlockActor, RayEngine, StackingMode
from simdist._src.engines.step_reports import StepAssembler
from simdist._src.engines.worker_partition import split_into_blocks
from simdist._src.runs.builders import build_engine, build_job, build_program, build_task
from simdist._src.runs.runner import run
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.storage.recorder import params_sha256
from simdist._src.training.optimizers import optimizers
from simdist._src.worker.program.program import Program
from simdist.program import MeshShape, Worker
from tests.engines.asked import Asked, wired
from tests.engines.needs import NEEDS
from tests.engines.ray import shared

GPT = {"name": "byte_gpt", "width": 16, "depth": 1, "heads": 2, "context": 16, "batch": 2, "validation_batches": 3}
TEACHER = {"name": "teacher", "rows": 9, "columns": 8, "matrices": 3}

#: a workload that breaks in an actor, but not in the driver, which builds it too; blocks wait an hour for each other:
#: a test whose news does not come at once meets pytest's limit
FRAGILE = """
import os
import torch
from simdist.errors import InputError
from simdist._src.models.synthetic_regression import Teacher, TeacherTask


class Fragile(Teacher):
    name: str = "fragile"
    driver: int
    how: str

    def build(self, seed, dtype, device):
        if self.how == "data" and os.getpid() != self.driver:
            raise InputError("the corpus is missing on this node; expected it under /data")
        return FragileTask(self, seed, dtype, device)


class FragileTask(TeacherTask):
    def batch(self, worker, step):
        if torch.distributed.is_initialized():  # as contrastive losses ask, to gather over all processes
            raise InputError("actors show their exchange to the user's code")
        if os.getpid() != self.settings.driver and (worker, step) == (2, 2):
            if self.settings.how == "dies":
                os._exit(1)
            if self.settings.how == "memory":
                torch.empty(10**15)
            if self.settings.how == "raises":
                raise ZeroDivisionError("a mistake of the user")
        return super().batch(worker, step)
"""


def scenario(engine: dict[str, Any], **changes: Any) -> Scenario:
    return Scenario.from_dict(
        {
            "steps": 3,
            "workload": TEACHER,
            "mesh": {"shards": 4},
            "optimizer": {"name": "adamw", "lr": 0.01},
            "engine": engine,
            **changes,
        }
    )


@pytest.fixture
def fragile(tmp_path: Path) -> Any:
    """Return a function that makes a scenario whose workload breaks in one way."""
    file = tmp_path / "fragile.py"
    file.write_text(FRAGILE)

    def make(how: str, **changes: Any) -> Scenario:
        workload = {"name": f"{file}:Fragile", "driver": os.getpid(), "how": how}
        engine = {"name": "ray", "actors": 1 if how == "data" else 2, "retries": 0}
        return scenario(engine, workload=workload, **changes)

    return make


def summary_of(chosen: Scenario, folder: Path) -> dict[str, Any]:
    found: dict[str, Any] = json.loads((run(chosen, out=folder, progress=False) / "summary.json").read_text())
    return found


# -- tests that start and stop an embedded Ray of their own; they come before the shared one -------------------------


@pytest.fixture
def own_ray() -> None:
    """Stop the Ray that files share, and its fork server."""
    shared.end()
    ray_embedded.stop_embedded()


@pytest.mark.slow
def test_an_interrupted_run_disconnects_and_stopping_ray_removes_its_folders(
    own_ray: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An embedded Ray listens on loopback only, also by Ray's own name for it, and whatever Ray was told before."""
    monkeypatch.setattr(ray._private.ray_constants, "ENABLE_RAY_CLUSTER", True)
    monkeypatch.setenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "1")
    folders: list[Path] = []

    @contextmanager
    def noted(*within: Path) -> Iterator[Path]:
        with locked_tempdir(*within) as folder:
            folders.append(folder)
            yield folder

    monkeypatch.setattr(ray_embedded, "locked_tempdir", noted)
    assert not ray.is_initialized()
    chosen = scenario({"name": "ray", "actors": 1})
    engine = build_engine(chosen, build_job(chosen, build_task(chosen)), "local")
    before = signal.getsignal(signal.SIGTERM)

    def interrupted() -> None:
        with engine:
            assert [node["NodeManagerAddress"] for node in ray.nodes()] == ["127.0.0.1"]
            assert signal.getsignal(signal.SIGTERM) is before, "Ray's own handler would end this process unsaved"
            assert [folder.exists() for folder in folders] == [True, True]
            for outcome in engine.steps(1, 3):
                assert outcome.step == 1
                raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted()
    assert not ray.is_initialized()
    ray_embedded.stop_embedded()
    assert not any(folder.exists() for folder in folders)


# -- one embedded Ray for all the rest -------------------------------------------------------------------------------


ORTH_DION = {
    "workload": GPT,
    "mesh": {"replicas": 2, "shards": 2},
    "optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 2},
    "wire": {"params": "bf16", "factors": "bf16"},
    "diagnostics": {"every": 1},
}
EQUAL = (
    "arithmetic",
    "params_sha256",
    "ledger_sha256",
    "final_train_loss",
    "final_val_loss",
    "simulated_seconds",
    "sent_bytes_total",
)


@pytest.fixture(scope="module")
def inline_summary(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    return summary_of(scenario({"name": "inline"}, **ORTH_DION), tmp_path_factory.mktemp("inline") / "run")


@pytest.mark.parametrize(
    "engine",
    [
        {"actors": 1},
        pytest.param({"actors": 3}, marks=pytest.mark.cover(0)),
        pytest.param({"workers_per_actor": 1}, marks=pytest.mark.slow),
    ],
    ids=str,
)
@pytest.mark.usefixtures("cluster")
def test_ray_equals_inline_for_any_actor_count(
    engine: dict[str, Any], inline_summary: dict[str, Any], tmp_path: Path
) -> None:
    got = summary_of(scenario({"name": "ray", **engine}, **ORTH_DION), tmp_path / "run")
    assert {key: got[key] for key in EQUAL} == {key: inline_summary[key] for key in EQUAL}
    assert got["engine"] == "ray"
    # each process has torch in memory
    assert got["peak_rss_bytes"] > (1 + engine.get("actors", 4)) * 10**8
    assert ray.is_initialized(), "a Ray that was there before stays"


@pytest.mark.slow
@pytest.mark.usefixtures("warm_actors")
def test_final_parameters_arrive_without_the_buffers_that_they_view():
    chosen = scenario({"name": "ray", "actors": 1}, workload=GPT, mesh={"replicas": 2})
    with build_engine(chosen, build_job(chosen, build_task(chosen))) as engine:
        params = engine.parameters()
    assert sum(x.untyped_storage().nbytes() for x in params.values()) == sum(x.nbytes for x in params.values())


class Several(Program):
    """Trains several jobs side by side, one after the other in every step: an actor takes seconds to start."""

    def __init__(self, scenarios: list[dict[str, Any]]) -> None:
        chosen = [Scenario.from_dict(data) for data in scenarios]
        self.programs = [build_program(each, build_job(each, build_task(each))) for each in chosen]

    async def start(self, worker: Worker) -> Any:
        return [await program.start(worker) for program in self.programs]

    async def step(self, worker: Worker, state: Any, step: int) -> tuple[Any, dict[str, Any]]:
        done = [await program.step(worker, own, step) for program, own in zip(self.programs, state, strict=True)]
        return [own for own, _ in done], {f"{i} {k}": v for i, (_, row) in enumerate(done) for k, v in row.items()}

    async def parameters(self, worker: Worker, state: Any) -> dict[str, Any]:
        found = [await program.parameters(worker, own) for program, own in zip(self.programs, state, strict=True)]
        return {f"{i} {name}": x for i, params in enumerate(found) for name, x in params.items()}


@pytest.mark.slow
@pytest.mark.cover(ids=["^3-2"])
@pytest.mark.parametrize(
    ("replicas", "shards", "blocks"),
    [
        # the replica groups of both columns cross the blocks, which meet them in opposite orders
        (3, 2, [range(3), range(3, 6)]),
        pytest.param(1, 4, [range(1), range(1, 4)], marks=pytest.mark.slow),
        pytest.param(4, 1, [range(2), range(2, 3), range(3, 4)], marks=pytest.mark.slow),
    ],
)
@pytest.mark.usefixtures("cluster")
def test_ray_equals_inline_for_every_optimizer(replicas: int, shards: int, blocks: list[range]) -> None:
    scenarios = [
        scenario(
            {"name": "inline"},
            mesh={"replicas": replicas, "shards": shards},
            optimizer={"name": name, "lr": 0.01, **NEEDS.get(name, {})},
        )
        for name in optimizers.names()
    ]
    give_the_same_bits(scenarios, blocks)


def give_the_same_bits(chosen: list[Scenario], blocks: list[range]) -> None:
    """Train scenarios of one mesh inline, and in as many actors as there are blocks of workers."""
    scenarios, mesh = [each.to_dict() for each in chosen], chosen[0].mesh.shape
    wiring = WireCodecs.from_names({"params": "bf16", "grads": "fp32", "factors": "bf16", "statistics": "fp32"})
    # by value: an actor cannot import a test
    ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])
    found = []
    for engine in (
        LocalEngine.inline(Several(scenarios), mesh, wiring, 0),
        RayEngine(functools.partial(Several, scenarios), mesh, lambda: wiring, 0, blocks),
    ):
        with engine:
            outcomes = list(engine.steps(1, 3))
            found.append((params_sha256(engine.parameters()), [(each.ops, each.report) for each in outcomes]))
    assert found[0] == found[1]


@pytest.mark.slow
@pytest.mark.usefixtures("cluster")
def test_input_error_in_an_actor_propagates_unchanged(fragile: Any, tmp_path: Path) -> None:
    """Raised while the engine starts; that it is closed then, test_lockstep.py says."""
    with pytest.raises(InputError, match="the corpus is missing on this node; expected it under /data"):
        run(fragile("data"), out=tmp_path / "run", progress=False)


@pytest.mark.slow
@pytest.mark.usefixtures("cluster")
def test_torch_distributed_is_uninitialized_in_user_code(fragile: Any, tmp_path: Path) -> None:
    """A model that gathers where torch.distributed is initialised would train another loss than inline."""
    run(fragile("not at all"), out=tmp_path / "run", progress=False)


@pytest.mark.slow
@pytest.mark.usefixtures("cluster")
def test_actor_death_error_names_the_actor_and_its_workers(fragile: Any, tmp_path: Path) -> None:
    with pytest.raises(RunError, match=r"actor 1, .*workers 2 to 3, died") as caught:
        run(fragile("dies", steps=20), out=tmp_path / "run", progress=False)
    assert "step 1 are saved" in str(caught.value)
    saved = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert (saved["status"], saved["steps"]) == ("failed", 1)


@pytest.mark.slow
@pytest.mark.usefixtures("cluster")
def test_actor_death_error_names_the_actor_in_an_async_schedule(fragile: Any, tmp_path: Path) -> None:
    """Not the one that waits for a tensor of it, nor a lost tensor."""
    chosen = fragile(
        "dies", steps=20, mesh={"replicas": 4}, schedule="async_server", optimizer={"name": "sgd", "lr": 0.1}
    )
    with pytest.raises(WorkersLost, match=r"actor 1, .*workers 2 to 3, died \(process"):
        run(chosen, out=tmp_path / "run", progress=False)


@pytest.mark.slow
@pytest.mark.usefixtures("cluster")
def test_ray_kill_error_names_the_actor(tmp_path: Path) -> None:
    chosen = scenario({"name": "ray", "actors": 3}, steps=2000)
    engine = build_engine(chosen, build_job(chosen, build_task(chosen)))

    def killed() -> None:
        for _ in engine.steps(1, 2000):
            ray.kill(engine._group._actors[0])

    with engine, pytest.raises(WorkersLost, match=r"actor 0, .*workers 0 to 1, died"):
        killed()


@pytest.mark.slow
@pytest.mark.usefixtures("cluster")
def test_user_exception_is_reported_with_its_actor(fragile: Any, tmp_path: Path) -> None:
    with pytest.raises(ProgramError, match=r"actor 1 .*ZeroDivisionError: a mistake of the user"):
        run(fragile("raises"), out=tmp_path / "run", progress=False)


@pytest.mark.slow
@pytest.mark.usefixtures("cluster")
def test_actor_out_of_memory_error_suggests_settings(fragile: Any, tmp_path: Path) -> None:
    helps = r".*out of memory \(can't allocate .*engine.name 'stacked' .*fewer engine.actors"
    with pytest.raises(RunError, match=f"actor 1, .*workers 2 to 3, {helps}") as caught:
        run(fragile("memory"), out=tmp_path / "run", progress=False)
    # it would run out again
    assert not isinstance(caught.value, WorkersLost)


@pytest.mark.parametrize("error", [InputError, ZeroDivisionError])
def test_actor_skips_steps_queued_after_a_failure(error: type[Exception]) -> None:
    """Its peers are still in the failed step, so their desynchronization error could reach the driver first."""
    train = AsyncMock(side_effect=[None, error("step 2 failed"), None])
    actor = BlockActor(0, [range(1)], MeshShape(1, 1), 1, StackingMode())
    actor.start(lambda: Asked(train), lambda: wired("fp32"), 0, None, [], b"")
    actor.step(1)
    with suppress(ZeroDivisionError):  # simdist's own errors are returned instead
        actor.step(2)
    assert actor.step(3) == []
    assert train.await_count == 2


@pytest.mark.parametrize("late", [(False, False), (True, True), (True, False)])
def test_steps_that_actors_report_late_arrive_in_order(late):
    def create_actor(is_late):
        actor = BlockActor(0, [range(1)], MeshShape(1, 1), 1, StackingMode())
        actor.start(lambda: Asked(AsyncMock(return_value=None)), lambda: wired("fp32"), 0, None, [], b"")
        launch = actor.block.launch

        def launch_late(step):
            launched = launch(step)
            launched.metrics.is_late = is_late
            return launched

        actor.block.launch = launch_late
        return actor

    def call(method, *arguments):
        calls.append(method)
        return [getattr(actor, method)(*arguments) for actor in actors]

    actors, calls = [*map(create_actor, late)], []
    driver = SimpleNamespace(
        _group=SimpleNamespace(submit=call, call=call, wait_for=list),
        _assembler=StepAssembler(MeshShape(2, 1), [range(1), range(1, 2)]),
    )
    arrivals = [(outcome.step, len(calls)) for outcome in RayEngine.steps(driver, 1, 9, lambda step: step < 8)]
    assert [step for step, _ in arrivals] == [*range(1, 8)]
    assert arrivals[0] == (1, 1 + STEPS_AHEAD + LATE_STEPS * any(late))
    assert calls == ["step"] * 7 + ["finish_steps"] * any(late)


class Parting(Program):
    """Worker 0 and 1 leave the last step early, so that the others wait for them."""

    async def start(self, worker: Worker) -> Any:
        return None

    async def step(self, worker: Worker, state: Any, step: int) -> tuple[Any, dict[str, Any]]:
        for part in "ab" if step < 2 or (worker.index or 0) > 1 else "a":
            await worker.mesh.shards.sum(torch.ones(3), part=part)
        return None, {}

    async def parameters(self, worker: Worker, state: Any) -> dict[str, Any]:
        return {}


@pytest.mark.slow
@pytest.mark.usefixtures("cluster")
def test_mismatched_collectives_across_actors_raise() -> None:
    ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])
    wiring = WireCodecs.from_names(dict.fromkeys(("params", "grads", "factors", "statistics"), "fp32"))
    message = r"lockstep .*workers 0 to 1 .*ended step 2"
    blocks = [range(2), range(2, 4)]
    with (
        RayEngine(Parting, MeshShape(1, 4), lambda: wiring, 0, blocks) as engine,
        pytest.raises(ProgramError, match=message),
    ):
        list(engine.steps(1, 2))


@pytest.mark.usefixtures("cluster")
def test_more_actors_than_cluster_cpus_are_rejected(tmp_path: Path) -> None:
    chosen = scenario({"name": "ray", "actors": 9}, mesh={"replicas": 9})
    with pytest.raises(InputError, match=r"engine.actors: got 9 actors, .*has \d+ CPUs"):
        run(chosen, out=tmp_path / "run", progress=False)


# -- how workers are dealt out ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("workers", [1, 2, 5, 8, 13])
@pytest.mark.parametrize(("actors", "per_actor"), [(None, None), (1, None), (3, None), (None, 1), (None, 4)])
def test_blocks_are_contiguous_and_hold_every_worker_once(
    workers: int, actors: int | None, per_actor: int | None
) -> None:
    blocks = split_into_blocks(workers, actors, per_actor, 2)
    assert [worker for block in blocks for worker in block] == list(range(workers))
    assert all(len(block) > 0 for block in blocks)
    sizes = [len(block) for block in blocks]
    if per_actor is None:
        assert len(blocks) == min(actors or 2, workers)
        assert max(sizes) - min(sizes) <= 1
    else:
        assert set(sizes[:-1]) <= {per_actor}
        assert sizes[-1] <= per_actor


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/net/tcp").exists(), reason="reads Linux's list of sockets")
def test_embedded_ray_listens_only_on_loopback(cluster: None) -> None:
    """Whoever reaches a Ray's ports can run code on it. ``--ray-address local`` is the embedded one, too."""
    assert normalize_address("local") is None
    parents = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # ended meanwhile
            parents[stat.parent.name] = stat.read_text().rpartition(")")[2].split()[1]
    family = {str(os.getpid())}
    while more := {child for child, parent in parents.items() if parent in family} - family:
        family |= more
    sockets = set()
    for entry in (entry for process in family for entry in Path("/proc", process, "fd").glob("*")):
        with suppress(OSError):
            sockets.add(os.readlink(entry))
    listening = []
    for table in ("tcp", "tcp6"):
        for row in Path("/proc/net", table).read_text().splitlines()[1:]:
            fields = row.split()
            if fields[3] == "0A" and f"socket:[{fields[9]}]" in sockets:
                listening.append(fields[1].partition(":")[0])
    assert listening, "Ray has servers"
    assert set(listening) <= {"0100007F", f"{'0' * 24}01000000", f"{'0' * 16}FFFF00000100007F"}
