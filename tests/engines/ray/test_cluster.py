"""Runs on a multi-node cluster: actor placement, file upload, and results identical to those of one process."""

from __future__ import annotations

import importlib
import json
import re
import secrets
from collections.abc import Callable, Iterator
from itertools import groupby
from pathlib import Path
from typing import Any

import pytest
import ray

from simdist._src.engines.ray import actors as ray_actors
from simdist._src.engines.ray import placement as ray_places
from simdist._src.engines.ray import runtime_env as ray_shipping
from simdist._src.engines.ray.cluster import connect, count_cores, disconnect, keep_connected
from simdist._src.engines.ray.placement import largest_cpu_share, warn_if_crowded
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.runner import run
from simdist._src.runs.scenario import Scenario, Sweep
from simdist._src.runs.storage.recorder import params_sha256
from simdist._src.runs.sweep.launcher import open_launcher
from simdist._src.runs.sweep.runner import run_sweep
from simdist.errors import InputError
from tests.engines.ray.several_nodes import cluster_of

#: a workload in the user's file that reads the user's data
MODEL = """
from pathlib import Path
from typing import ClassVar
import torch
from simdist._src.worker.codecs import Cast
from simdist._src.models.synthetic_regression import Teacher


class Reading(Teacher):
    name: str = "reading"
    corpus: str

    def build(self, seed, dtype, device):
        text = Path(self.corpus.removeprefix("file:")).read_text()
        return super().build(seed + len(text), dtype, device)


class Half(Cast):
    name: ClassVar[str] = "half"
    dtype: ClassVar[torch.dtype] = torch.float16
"""


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    """A head and two nodes of two CPUs."""
    with cluster_of(2, 2) as cluster:
        yield cluster.address


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with a model and a text; the working directory."""
    folder = tmp_path / "project"
    folder.mkdir()
    (folder / "model.py").write_text(MODEL)
    (folder / "text.txt").write_text("seven c")
    monkeypatch.chdir(folder)
    return folder


@pytest.fixture
def away(project: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Return a function after which the project goes as soon as Ray has been sent it: only the copies are left."""

    def connect_and_go(address: str | None, actors: int) -> bool:
        started = connect(address, actors)
        if project.exists():
            project.rename(project.with_name("gone"))
        return started

    return lambda: monkeypatch.setattr(ray_actors, "connect", connect_and_go)


def scenario(project: Path, engine: dict[str, Any], **changes: Any) -> Scenario:
    return Scenario.from_dict(
        {
            "steps": 3,
            "workload": {
                "name": f"{project}/model.py:Reading",
                "corpus": f"file:{project}/text.txt",
                "rows": 9,
                "columns": 8,
                "matrices": 3,
            },
            "mesh": {"replicas": 2, "shards": 2},
            "optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 2},
            "engine": engine,
            **changes,
        }
    )


@pytest.mark.slow
@pytest.mark.cover(0)
def test_actors_spread_over_nodes_and_run_the_uploaded_project(
    project: Path, away: Callable[[], None], address: str
) -> None:
    found = []
    for engine_settings in ({"name": "inline"}, {"name": "ray", "actors": 4}):
        chosen = scenario(project, engine_settings, wire={"grads": f"{project}/model.py:Half"})
        on_ray = engine_settings["name"] == "ray"
        engine = build_engine(chosen, build_job(chosen, build_task(chosen)), address if on_ray else None)
        if on_ray:
            away()
        with engine:
            if on_ray:
                nodes = engine._group.call("node")
                held = ray.util.placement_group_table().values()
                assert [each["strategy"] for each in held if each["state"] == "CREATED"] == ["SPREAD"]
            outcomes = list(engine.steps(1, 3))
            found.append((params_sha256(engine.parameters()), [(each.ops, each.report) for each in outcomes]))
    assert found[0] == found[1]
    # two blocks on each node, neighbours together
    assert [len(list(run)) for _, run in groupby(nodes)] == [2, 2]
    assert not project.exists()
    assert not ray.is_initialized(), "an attached Ray is left"


@pytest.mark.slow
def test_connect_from_outside_the_cluster_suggests_ray_start(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ray itself would look for a node here for a minute."""
    monkeypatch.setattr("ray._private.services.find_node_ids", lambda: {"ab" * 28})  # of another cluster
    with pytest.raises(InputError, match=r"not a node .*ray start --address=.*:\d+ --n"):
        connect(address, 1)
    assert not ray.is_initialized()


@pytest.mark.slow
def test_node_of_another_account_is_rejected_with_a_hint(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ray would end this process from inside its C++, as it may write no log there."""
    monkeypatch.setattr("os.access", lambda path, mode: False)  # as for another account, which tests have none of
    with pytest.raises(InputError, match=r"another account.*`umask 0`.*ray job submit"):
        connect(address, 1)
    assert not ray.is_initialized()


@pytest.mark.slow
def test_nodes_import_the_uploaded_simdist(project: Path, address: str) -> None:
    """What travels comes before whatever is installed there, and whole, whatever stays of the working directory."""
    (project / "results").symlink_to(project.parent)
    connect(address, 1)
    try:
        found = ray.get(
            ray.remote(lambda: importlib.import_module("simdist._src.runs.storage.atomic").__file__).remote()
        )
        assert "/runtime_resources/py_modules_files/" in found
    finally:
        disconnect()


@pytest.mark.slow
def test_closing_an_actor_group_releases_its_cpus(project: Path, address: str) -> None:
    """A second group that needs every CPU gets them although the first one broke."""
    connect(address, 4)
    try:
        for _ in range(2):
            group = ray_actors.ActorGroup([range(1)] * 4, "cpu", address)
            group._places.reserve()
            assert ray.available_resources().get("CPU", 0) == 0
            group.close()
    finally:
        disconnect()


@pytest.mark.slow
@pytest.mark.cover(0)
def test_insufficient_resources_error_reports_cluster_capacity(
    project: Path, address: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    chosen = scenario(project, {"name": "ray", "actors": 5}, mesh={"replicas": 5})
    with pytest.raises(InputError, match=r"got 5 actors, .* 4 CPUs.*engine.actors=4"):
        run(chosen, out=project / "runs" / "small", progress=False, ray_address=address)
    threads = scenario(project, {"name": "ray", "actors": 4, "threads": 2})
    with pytest.raises(InputError, match=r"got 4 actors .*2 CPUs .*engine.threads.*engine.actors=2"):
        run(threads, out=project / "runs" / "threads", progress=False, ray_address=address)
    # others hold the places: all or nothing, within a time limit
    connect(address, 1)
    try:
        with pytest.raises(InputError, match=r"engine.device: got 'cuda'.*no GPU"):
            ray_places.ActorPlacement(1, 1, "cuda", embedded=False).reserve()
        other = ray_places.ActorPlacement(3, 1, "cpu", embedded=False)
        other.reserve()
        monkeypatch.setattr(ray_places, "PATIENCE_SECONDS", 0.2)
        monkeypatch.setattr(ray_places, "PLACE_SECONDS", 0.5)
        with pytest.raises(InputError, match=r"got 2 actors, .*within 0.5 s: 1 of 4 .* 3 nodes"):
            ray_places.ActorPlacement(2, 1, "cpu", embedded=False).reserve()
        assert re.search("waiting .* 2 actors: 1 of 4", capsys.readouterr().err)
    finally:
        disconnect()


@pytest.mark.slow
def test_oversized_working_directory_is_rejected(project: Path, address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    from ray._private.runtime_env import packaging

    (project / "big.bin").write_bytes(secrets.token_bytes(100_000))
    monkeypatch.setattr(packaging, "GCS_STORAGE_MAX_SIZE", 50_000)  # as if it were half a GiB
    with pytest.raises(InputError, match=rf"working directory '{project}'.*uploaded.*\.rayignore"):
        connect(address, 1)
    monkeypatch.setattr(ray_shipping, "UPLOAD_WARNING_BYTES", 10_000)
    monkeypatch.setattr(ray_shipping, "UPLOAD_LIMIT_BYTES", 50_000)
    with pytest.raises(InputError, match=r"^got 0 MB .*/\.rayignore"):
        connect(address, 1)
    assert not ray.is_initialized()


@pytest.mark.slow
def test_placement_waits_only_within_the_autoscaler_limit(
    project: Path, address: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """What an autoscaler would report; Ray sees from the waiting group how many CPUs are wanted."""
    monkeypatch.setattr(ray_places, "PATIENCE_SECONDS", 0.2)
    monkeypatch.setattr(ray_places, "GROW_SECONDS", 0.5)
    connect(address, 1)
    try:
        assert ray_places.ClusterGrowth().max_cpus() == 0
        monkeypatch.setattr(ray_places.ClusterGrowth, "max_cpus", lambda growth: 64.0)
        with pytest.raises(InputError, match=r"got 6 actors, .*within 0.5 s"):
            ray_places.ActorPlacement(6, 1, "cpu", embedded=False).reserve()
        with pytest.raises(InputError, match=r"got 65 actors, .*has 4 CPUs"):
            ray_places.ActorPlacement(65, 1, "cpu", embedded=False).reserve()
    finally:
        disconnect()


@pytest.mark.slow
def test_squeezed_placement_gives_actors_fractional_cpus(project: Path, address: str) -> None:
    connect(address, 1)
    try:
        options = ray_places.ActorPlacement(6, 1, "cpu", embedded=False, squeeze=True).reserve()
        assert [each["num_cpus"] for each in options] == [pytest.approx(2 / 3, abs=1e-4)] * 6
    finally:
        disconnect()


@pytest.mark.slow
@pytest.mark.cover(ids=["lock-step"])
@pytest.mark.parametrize(
    ("engine", "changes"),
    [
        ({"actors": 3}, {"wire": {"grads": "bf16"}}),
        ({"actors": 3}, {"mesh": {"replicas": 4}, "schedule": "async_server", "optimizer": {"name": "sgd", "lr": 0.1}}),
    ],
    ids=["lock-step", "irregular"],
)
def test_cluster_run_equals_inline(
    project: Path,
    away: Callable[[], None],
    address: str,
    tmp_path: Path,
    engine: dict[str, Any],
    changes: dict[str, Any],
) -> None:
    found = []
    for on_ray in (False, True):
        chosen = scenario(project, {"name": "ray", **engine} if on_ray else {"name": "inline"}, **changes)
        if on_ray:
            away()
        folder = run(chosen, out=tmp_path / str(on_ray), progress=False, ray_address=address if on_ray else None)
        found.append(json.loads((folder / "summary.json").read_text()))
    equal = ("params_sha256", "ledger_sha256", "simulated_seconds", "final_train_loss")
    assert [found[1][key] for key in equal] == [found[0][key] for key in equal]


# -- without a cluster -----------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("cpus", [[2.0], [2.0, 1.0, 0.0], [8.0, 3.0], [0.5]])
@pytest.mark.parametrize("actors", [1, 2, 3, 7])
def test_largest_cpu_share_fits_and_is_maximal(cpus: list[float], actors: int) -> None:
    share, nodes = round(largest_cpu_share(cpus, actors) * 1e4), [round(node * 1e4) for node in cpus]  # Ray's unit
    assert sum(node // share for node in nodes) >= actors
    assert sum(node // (share + 1) for node in nodes) < actors


def test_cpu_oversubscription_warning_suggests_settings(capsys: pytest.CaptureFixture[str]) -> None:
    warn_if_crowded(count_cores(), 1)
    assert capsys.readouterr().err == ""
    warn_if_crowded(count_cores() + 1, 1)
    said = capsys.readouterr().err
    assert re.match(f"simdist: warning: engine.actors: got {count_cores() + 1} .* {count_cores()} cores", said)
    assert f"expected engine.actors={count_cores()}" in said
    warn_if_crowded(1, count_cores() + 1)
    assert f"expected engine.actors=1 and engine.threads={count_cores()}" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.cover(0)
def test_partially_uploaded_corpus_is_rejected(project: Path, address: str) -> None:
    for name in "ab":
        (project / f"{name}.md").write_text(f"{name} line of text\n" * 300)
    (project / ".gitignore").write_text("b.md\n")
    gpt = {"name": "byte_gpt", "width": 8, "depth": 1, "heads": 1, "context": 8, "corpus": f"file:{project}/*.md"}
    said = r"file:.*\.md: got different .*Ray node .*\.gitignore"
    with pytest.raises(InputError, match=said):
        run(scenario(project, {"name": "ray", "actors": 1}, workload=gpt), progress=False, ray_address=address)
    sweep = Sweep(base=scenario(project, {"name": "inline"}, workload=gpt), over={"seed": [0]})
    with open_launcher([sweep.base], ray_address=address) as carry_out:
        (outcome,) = run_sweep(sweep, project / "runs" / "sweep", carry_out)
    assert re.search(said, outcome.message)


@pytest.mark.slow
@pytest.mark.cover(ids=["deep"])
@pytest.mark.parametrize(("file", "named"), [("model.py", "model.py:Reading"), ("lib/deep.py", "lib/deep.py")])
def test_actor_restart_rejects_edited_code(project: Path, address: str, file: str, named: str) -> None:
    (project / "lib").mkdir()
    (project / "lib" / "deep.py").write_text("MORE = 1 + 1\n")
    (project / "model.py").write_text(f"from lib.deep import MORE\n{MODEL}")
    chosen = scenario(project, {"name": "ray", "actors": 1})
    job = build_job(chosen, build_task(chosen))
    build_engine(chosen, job, address)  # as at the run's start
    (project / file).write_text((project / file).read_text().replace(" + ", " + 1 + "))
    with pytest.raises(InputError, match=f"{named}: got different"), build_engine(chosen, job, address):
        pass


@pytest.mark.slow
@pytest.mark.cover(0)
def test_unresponsive_actor_is_logged_once(
    project: Path, address: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("simdist._src.engines.ray.waiting.NOTICE_SECONDS", 0.01)
    monkeypatch.setattr(ray_actors, "POLL_SECONDS", 0.01)
    with keep_connected(address, 1):
        late = ray.remote(lambda: __import__("time").sleep(0.3)).remote()
        assert ray_actors.ActorGroup([range(1)], "cpu", address).wait_for([late]) == [None]
    assert capsys.readouterr().err.count("Ray actor 0") == 1
