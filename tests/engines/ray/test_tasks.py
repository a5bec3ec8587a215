"""Ray tasks that write result folders: file transfer, retries, cancellation and concurrency limits."""

from __future__ import annotations

import functools
import os
import re
import signal
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import ray

from simdist._src.engines.ray import file_transfer as ray_travel
from simdist._src.engines.ray import tasks as ray_tasks
from simdist._src.engines.ray.embedded import stop_embedded
from simdist._src.engines.ray.file_transfer import FolderReceiver, list_transfer_files
from simdist._src.engines.ray.tasks import FolderJob, _RunningCall, run_folder_jobs
from simdist.errors import InputError
from simdist.ray.cluster import keep_connected
from tests.engines.ray import shared

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("cluster")]


@pytest.fixture(scope="module")
def cluster() -> Iterator[None]:
    """An embedded Ray as a shell's background job starts it: with Ctrl-C ignored, by way of which Ray ends tasks."""
    shared.end()
    stop_embedded()  # workers inherit the ignored signal from a new fork server
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    with keep_connected(None, 4):
        signal.signal(signal.SIGINT, before)
        yield


@pytest.fixture(autouse=True)
def by_value() -> None:
    # a task cannot import a test
    ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])


def never(news: str) -> None:
    raise AssertionError(news)


def fill(files: dict[str, bytes], problem: str, folder: Path) -> str:
    for name, data in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)
    return problem


def files_in(folder: Path) -> dict[str, bytes]:
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def add(files: dict[str, bytes], problem: str, folder: Path) -> str:
    """Fill a folder that may hold something, and note what; delete one of its files."""
    found = ",".join(sorted(path.name for path in folder.rglob("*") if path.is_file()))
    (folder / "old").unlink(missing_ok=True)
    return fill({**files, "found": found.encode()}, problem, folder)


@pytest.mark.cover(0)
def test_tasks_inherit_the_drivers_niceness() -> None:
    assert ray.get(ray.remote(lambda: os.nice(0)).remote()) == os.nice(0)


@pytest.mark.cover(1)
@pytest.mark.parametrize("here", [True, False, None], ids=["here", "there", "checked"])
def test_folders_arrive_whole_and_earlier_attempts_resume(here: bool | None, tmp_path: Path) -> None:
    big = os.urandom(2 * ray_travel.CHUNK_BYTES + 5)
    calls = [
        FolderJob("a", functools.partial(fill, {"one": b"1", "deep/down/two": b"", "big": big}, "")),
        FolderJob("b", functools.partial(add, {"one": b"2"}, "loss is nan")),
        FolderJob("none", functools.partial(fill, {}, "could not begin")),
    ]
    assert fill({"old": b"1", "big": big}, "", tmp_path / "b") == ""
    (tmp_path / "b" / "link").symlink_to("/nowhere")
    problems = {"a": "", "b": "loss is nan", "none": "could not begin"}
    found = dict(run_folder_jobs(calls, tmp_path, None, never, here=here))
    assert found == problems, "a failure of its own is not tried again"
    assert {path.name: files_in(path) for path in tmp_path.iterdir()} == {
        "a": {"one": b"1", "deep/down/two": b"", "big": big},
        "b": {"one": b"2", "big": big, "found": b"big,old"},
    }
    assert (tmp_path / "b" / "link").is_symlink(), "what did not travel stays"


def test_a_ray_client_gets_a_folder_without_a_stream(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ray_tasks, "is_client", lambda: True)
    call = FolderJob("a", functools.partial(fill, {"deep/one": b"1"}, "loss is nan"))
    assert [*run_folder_jobs([call], tmp_path, None, never, here=False)] == [("a", "loss is nan")]
    assert files_in(tmp_path) == {"a/deep/one": b"1"}


def test_foreign_folder_and_results_are_both_kept(tmp_path: Path) -> None:
    arrival = ray_travel.FolderReceiver(tmp_path / "point")
    arrival.write(("result", b"mine"))
    fill({"notes": b"precious"}, "", tmp_path / "point")
    with pytest.raises(FileExistsError, match=r"point .*written to .*point.arrived"):
        arrival.commit(frozenset())
    assert {path.name: files_in(path) for path in tmp_path.iterdir()} == {
        "point": {"notes": b"precious"},
        "point.arrived": {"result": b"mine"},
    }


def fill_and_die(deaths: Path, limit: int, folder: Path) -> str:
    """Leave a mark and half of the result, and be killed while that travels, ``limit`` times; then do the work."""
    (deaths / f"{time.time_ns()}").touch()
    folder.mkdir(parents=True)
    if len(list(deaths.iterdir())) > limit:
        (folder / "result").write_text("whole")
        return ""
    (folder / "half").write_text("of a try that died")

    def send_and_die(path: Path, name: str) -> Iterator[ray_travel.FileChunk]:
        yield name, path.read_bytes()
        time.sleep(0.2)  # so that it has arrived
        os.kill(os.getpid(), signal.SIGKILL)

    ray_travel.iter_file_chunks = send_and_die
    return ""


def test_lost_task_is_retried_and_cleaned_up(tmp_path: Path) -> None:
    news: list[str] = []
    (tmp_path / "deaths").mkdir()
    calls = [
        FolderJob("unlucky", functools.partial(fill_and_die, tmp_path / "deaths", 1)),
        FolderJob("other", functools.partial(fill, {"result": b"1"}, "")),
    ]
    assert dict(run_folder_jobs(calls, tmp_path, None, news.append, here=False)) == {"unlucky": "", "other": ""}
    (line,) = news
    assert re.match("unlucky: .*died.*retry 1 of 3", line)
    assert files_in(tmp_path / "unlucky") == {"result": b"whole"}
    assert not list(tmp_path.glob(".*"))


def test_task_fails_after_repeated_losses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ray_tasks, "RETRIES", 1)
    news: list[str] = []
    (tmp_path / "deaths").mkdir()
    call = FolderJob("fatal", functools.partial(fill_and_die, tmp_path / "deaths", 9))
    ((name, problem),) = run_folder_jobs([call], tmp_path, None, news.append, here=False)
    assert name == "fatal"
    assert re.search("died.*after 1 retr", problem)
    assert len(news) == 1
    assert len(list((tmp_path / "deaths").iterdir())) == 2


def fill_slowly(marks: Path, folder: Path) -> str:
    """Do something that has no end but an interruption, after which it tidies up."""
    try:
        (marks / f"{folder.name}-began").touch()
        while True:
            time.sleep(0.02)  # what ends a task cannot interrupt a system call
    finally:
        time.sleep(0.3)
        fill({"saved": b""}, "", folder)
        (marks / f"{folder.name}-ended").touch()


def fill_together(marks: Path, most: int, calls: int, folder: Path) -> str:
    """Stay until ``most`` calls are under way (a process takes seconds to start), and somewhat longer."""
    began = time.monotonic()
    (marks / f"{began}-began").touch()

    def counted(pattern: str) -> int:
        return len(list(marks.glob(pattern)))

    while counted("*-began") < calls and counted("*-began") - counted("* *") < most:
        if time.monotonic() > began + 50:
            return "nobody came"
        time.sleep(0.02)
    time.sleep(0.1)
    (marks / f"{began} {time.monotonic()}").touch()
    return ""


def spans(marks: Path) -> list[tuple[float, float]]:
    found = [path.name.split() for path in marks.iterdir() if " " in path.name]
    return sorted((float(began), float(ended)) for began, ended in found)


@pytest.mark.cover(3)
@pytest.mark.parametrize(
    ("at_once", "actors", "most"),
    [(1, 0, 1), (2, 0, 2), (None, 3, 1), (None, 2, 2), (1, 2, 1), (None, 99, 1)],
    ids=["one at a time", "two at a time", "no room for 2 x 3", "room for 2 x 2", "one at a time of 2", "alone"],
)
def test_concurrency_respects_the_limit_and_capacity(
    at_once: int | None, actors: int, most: int, tmp_path: Path
) -> None:
    """The cluster has 4 CPUs."""
    (tmp_path / "marks").mkdir()
    slow = functools.partial(fill_together, tmp_path / "marks", most, 4)
    calls = [FolderJob(str(index), slow, actors=actors) for index in range(4)]
    assert dict(run_folder_jobs(calls, tmp_path, at_once, never, here=False)) == dict.fromkeys("0123", "")
    found = spans(tmp_path / "marks")
    together = [sum(began <= start < ended for began, ended in found) for start, _ in found]
    assert len(found) == 4
    assert max(together) == most


@pytest.mark.parametrize("here", [True, False], ids=["here", "there"])
def test_stopping_early_cancels_tasks_and_cleans_up(
    here: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ray_tasks, "CANCEL_SECONDS", 200)  # a busy machine may take more than ten to end them
    marks = tmp_path / "marks"
    marks.mkdir()

    def begin(folder: Path) -> str:
        return fill_slowly(marks, folder)

    calls = [FolderJob("quick", functools.partial(fill, {"x": b""}, ""))]
    calls += [FolderJob(f"slow{i}", begin) for i in range(2)]
    results = run_folder_jobs(calls, tmp_path, None, never, here=here)
    assert next(results) == ("quick", "")
    while len(list(marks.glob("*-began"))) < 2:
        time.sleep(0.05)
    results.close()  # type: ignore[attr-defined]  # it is a generator
    assert sorted(path.name for path in marks.glob("*-ended")) == ["slow0-ended", "slow1-ended"]
    left = ["slow0", "slow1"] if here else []
    assert sorted(path.name for path in tmp_path.iterdir()) == ["marks", "quick", *left], "no half folder has arrived"


@pytest.mark.parametrize(
    ("call", "message"),
    [
        ({"cpus": 1000}, r"engine.threads: got 1000 for x, .* \d+ CPUs"),
        ({"cuda": True}, "engine.device: got 'cuda'.*no GPU"),
    ],
)
def test_task_that_fits_no_node_is_rejected(call: dict[str, int | bool], message: str, tmp_path: Path) -> None:
    nothing: Callable[[Path], str] = functools.partial(fill, {}, "")
    with pytest.raises(InputError, match=message):
        next(run_folder_jobs([FolderJob("x", nothing, **call)], tmp_path, None, never, here=False))  # type: ignore[arg-type]  # mixed values


def test_tasks_wait_for_a_cluster_that_can_grow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ray_tasks, "PATIENCE_SECONDS", 0.1)
    monkeypatch.setattr(ray_tasks, "GROW_SECONDS", 0.5)
    monkeypatch.setattr(ray_tasks.ClusterGrowth, "max_cpus", lambda growth: 2000.0)  # as with an autoscaler
    news: list[str] = []
    nothing: Callable[[Path], str] = functools.partial(fill, {}, "")
    with pytest.raises(InputError, match=r"got 1000 for x, .*within 0.5 s"):
        next(run_folder_jobs([FolderJob("x", nothing, cpus=1000)], tmp_path, None, news.append, here=False))
    assert len(news) == 1
    assert re.match("Waiting .*engine.threads: got 1000 for x", news[0])


def test_partial_folder_does_not_replace_an_existing_one(tmp_path: Path) -> None:
    (folder := tmp_path / "point").mkdir()
    (folder / "checkpoint").write_text("good")
    flight = _RunningCall(FolderJob("point", str), 0, FolderReceiver(folder), list_transfer_files(folder))
    flight.take(("checkpoint", b"to"))
    flight.settle()
    assert (folder / "checkpoint").read_text() == "good"
    assert [*tmp_path.iterdir()] == [folder]
