"""Remote folders: only changed files are uploaded, the summary goes last, and store errors are reported in one line."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any, ClassVar
from unittest import mock

import fsspec
import pytest
from fsspec.implementations.local import LocalFileSystem
from fsspec.implementations.memory import MemoryFileSystem

from simdist._src.base.errors import InputError, RunError, format_command
from simdist._src.base.files.remote import (
    INDEX_FILE,
    OWNER_FILE,
    claim_url,
    is_url,
    list_local_files,
    pull,
    push,
    push_file,
)
from simdist._src.runs.storage.staging import open_output, open_results


class Journal(MemoryFileSystem):
    """A store that notes what is written, and refuses what a test tells it to."""

    protocol = "journal"
    store: ClassVar[dict[str, Any]] = {}
    pseudo_dirs: ClassVar[list[str]] = [""]
    written: ClassVar[list[str]] = []
    refused: ClassVar[set[str]] = set()

    @classmethod
    def _strip_protocol(cls, path: str) -> str:
        return super()._strip_protocol(path.replace("journal://", "memory://"))

    def put_file(self, lpath: str, rpath: str, **options: Any) -> None:
        name = rpath.rpartition("/")[2]
        if name in self.refused:
            raise PermissionError(f"Access Denied: {name}")
        self.written.append(name)
        super().put_file(lpath, rpath, **options)

    def pipe_file(self, path: str, value: bytes, **options: Any) -> None:
        if INDEX_FILE in self.refused:
            raise PermissionError("Access Denied")
        super().pipe_file(path, value, **options)

    def rm_file(self, path: str) -> None:
        self.written.append(f"-{path.rpartition('/')[2]}")
        super()._rm(path)


fsspec.register_implementation("journal", Journal)
URL = "journal://bucket/results/mine"


@pytest.fixture(autouse=True)
def store() -> Iterator[type[Journal]]:
    for kept in (Journal.store, Journal.written, Journal.refused):
        kept.clear()
    Journal.pseudo_dirs[:] = [""]
    yield Journal
    Journal.refused.clear()


@pytest.fixture
def run(tmp_path: Path) -> Path:
    """A folder with the files of a run, one of them in a folder of its own, and a draft."""
    folder = tmp_path / "run"
    files = {
        "summary.json": '{"status": "done"}',
        "scenario.yaml": "steps: 3",
        "environment.json": "{}",
        "trace.json": "",
        "checkpoints/step-2/manifest.json": "{}",
        "checkpoints/step-2/block-0.pt": "weights",
        "checkpoints/.step-3.writing/block-0.pt": "half",
    }
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder


def contents(folder: Path) -> dict[str, str]:
    return {name: (folder / name).read_text() for name in list_local_files(folder)}


@pytest.mark.slow
@pytest.mark.parametrize("how", ["memory://somewhere/run", "file://{}/there/run"])
def test_what_is_pulled_is_what_was_pushed(run: Path, tmp_path: Path, how: str) -> None:
    url = how.format(tmp_path)
    assert len(push(run, url)) == 6
    pull(url, tmp_path / "back")
    assert contents(tmp_path / "back") == contents(run)


class Directories(LocalFileSystem):
    """A store that, like an SFTP server, cannot write into a directory that does not exist."""

    protocol = "directories"

    @classmethod
    def _strip_protocol(cls, path):
        return super()._strip_protocol(path.removeprefix("directories://"))


fsspec.register_implementation("directories", Directories)


def test_missing_directories_are_created(run, tmp_path):
    url = f"directories://{tmp_path}/new/nested"
    assert not claim_url(f"{url}/run", "run")
    push(run, url, below="sweep/point")
    push_file(run / "scenario.yaml", url, below="other/sweep.yaml")
    assert contents(tmp_path / "new/nested/sweep/point") == contents(run)
    assert (tmp_path / "new/nested/other/sweep.yaml").read_text() == "steps: 3"


def test_no_bucket_is_created(run, monkeypatch):
    """``makedirs`` of s3fs creates a bucket that it cannot find."""
    store = mock.Mock(**{"cat_file.side_effect": FileNotFoundError, "info.side_effect": FileNotFoundError})
    monkeypatch.setattr("fsspec.core.url_to_fs", lambda url: (store, "bucket/run"))
    claim_url("s3://bucket/run", "run")
    assert len(push(run, "s3://bucket/run")) == store.put_file.call_count == 6
    store.makedirs.assert_not_called()


def test_only_what_changed_travels_and_a_summary_never_stands_for_less_than_is_there(run: Path) -> None:
    push(run, URL)
    assert Journal.written[-2:] == ["manifest.json", "summary.json"]
    Journal.written.clear()
    assert push(run, URL) == []
    assert Journal.written == []
    (run / "trace.json").write_text("[]")
    (run / "summary.json").write_text('{"status": "failed"}')
    shutil.rmtree(run / "checkpoints" / "step-2")
    assert push(run, URL) == ["trace.json", "summary.json"]
    assert Journal.written == ["-summary.json", "trace.json", "-manifest.json", "-block-0.pt", "summary.json"]


def test_what_is_missing_or_torn_there_travels_again(run: Path) -> None:
    push(run, URL)
    there = fsspec.filesystem("journal")
    there.rm(f"{URL}/trace.json")
    there.pipe_file(f"{URL}/scenario.yaml", b"st")
    assert push(run, URL) == ["scenario.yaml", "trace.json"]


@pytest.mark.slow
def test_files_of_others_stay_and_a_partial_copy_removes_nothing(run: Path, tmp_path: Path) -> None:
    push(run, URL)
    there = fsspec.filesystem("journal")
    there.pipe_file(f"{URL}/notes.txt", b"of another program")
    pull(URL, tmp_path / "part", lambda name: name == "scenario.yaml")
    assert list_local_files(tmp_path / "part") == ["scenario.yaml"]
    (tmp_path / "part" / "report.html").write_text("page")
    assert push(tmp_path / "part", URL, mirror=False) == ["report.html"]
    push(run, URL)
    pull(URL, tmp_path / "all")
    assert set(list_local_files(tmp_path / "all")) == {*list_local_files(run), "notes.txt"}, (
        "report.html was pushed by us, and went"
    )


@pytest.mark.slow
def test_a_push_that_broke_off_goes_on(run: Path, tmp_path: Path) -> None:
    Journal.refused.add("trace.json")
    with pytest.raises(RunError, match=r"written.*no permission.*Access Denied: trace\.json"):
        push(run, URL)
    assert not fsspec.filesystem("journal").exists(f"{URL}/summary.json")
    Journal.refused.clear()
    push(run, URL)
    pull(URL, tmp_path / "back")
    assert contents(tmp_path / "back") == contents(run)


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("s4://bucket/run", r"s4://bucket/run.*protocol.*'s3'"),
        ("s3://bucket/run", r"s3://bucket/run.*not installed.*s3fs"),
        ("journal://", r"no folder.*'journal://results'"),
        ("ftp://127.0.0.1:1/run", "cannot be opened .*refused"),
    ],
)
def test_urls_that_cannot_be_used_are_refused_before_anything_is_run(url: str, message: str, run: Path) -> None:
    with pytest.raises(InputError, match=message):
        claim_url(url, "run")
    with pytest.raises(InputError, match=message):
        push(run, url)


def test_a_place_that_cannot_be_written_is_refused_before_anything_is_run() -> None:
    Journal.refused.add(INDEX_FILE)
    with pytest.raises(InputError, match=r"'journal://.*/mine'.*no permission.*Access Denied"):
        claim_url(URL, "run")


def test_nothing_is_overwritten_but_a_sweep_goes_on(run: Path, tmp_path: Path) -> None:
    assert not claim_url(URL, "run")
    assert not claim_url(URL, "run"), "what a first try left when it could not start"
    push(run, URL)
    for kind in ("run", "sweep"):
        with pytest.raises(InputError, match="holds a run") as caught:
            claim_url(URL, kind)
        assert ("--resume" in str(caught.value)) == (kind == "run")
    fsspec.filesystem("journal").pipe_file("journal://other/file.txt", b"")
    with pytest.raises(InputError, match=r"--out.*'journal://other'.*holds files"):
        claim_url("journal://other", "run")
    fsspec.filesystem("journal").pipe_file("journal://sweep/sweep.yaml", b"")
    assert claim_url("journal://sweep", "sweep")
    with pytest.raises(InputError, match="holds a sweep") as caught:
        claim_url("journal://sweep", "run")
    assert "--resume" not in str(caught.value)


def test_where_there_is_nothing_nothing_can_be_pulled(tmp_path: Path) -> None:
    with pytest.raises(InputError, match=r"bucket/results/mine'.*empty"):
        pull(URL, tmp_path)


def test_what_is_a_url() -> None:
    assert not any(map(is_url, ["runs/mine", "/tmp/x", "C:\\runs", "./a:b", "file.py:Name", ""]))


# -- a local folder in front of a URL --------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_run_lands_at_its_end_and_after_each_checkpoint(run: Path, tmp_path: Path) -> None:
    with open_output(URL, "run") as place:
        assert place.folder is not None
        shutil.copytree(run, place.folder)
        (place.folder / "summary.json").unlink()
        place.publish(place.folder / "checkpoints" / "step-2")
        assert fsspec.filesystem("journal").exists(f"{URL}/checkpoints/step-2/block-0.pt")
        (place.folder / "summary.json").write_text("{}")
        assert place.display(place.folder / "x") == f"{URL}/x"
    assert not place.folder.exists(), "the local copy goes"
    pull(URL, tmp_path / "back")
    assert list_local_files(tmp_path / "back") == list_local_files(run)


def test_a_run_that_fails_lands_and_its_message_names_the_url(run: Path) -> None:
    def failing() -> None:
        with open_output(URL, "run") as place:
            assert place.folder is not None
            shutil.copytree(run, place.folder)
            raise RunError(f"loss is nan; everything is in {place.folder}")

    with pytest.raises(RunError, match=f"^loss is nan; everything is in {URL}$"):
        failing()
    assert fsspec.filesystem("journal").exists(f"{URL}/summary.json")


def test_results_that_cannot_land_are_kept_and_a_run_goes_on_without(run: Path) -> None:
    heard: list[str] = []

    def failing() -> None:
        with open_output(URL, "run", heard.append) as place:
            assert place.folder is not None
            shutil.copytree(run, place.folder)
            Journal.refused.add("block-0.pt")
            place.publish(place.folder / "checkpoints" / "step-2")
            assert len(heard) == 1, "said, not raised"

    with pytest.raises(RunError, match=r"no permission.*kept in") as caught:
        failing()
    assert "Access Denied: block-0.pt" in heard[0]
    kept = Path(str(caught.value).rpartition("kept in ")[2])
    assert contents(kept) == contents(run)
    shutil.rmtree(kept.parent)


def test_a_sweep_lands_run_by_run_and_goes_on_from_what_is_there(run: Path) -> None:
    there = fsspec.filesystem("journal")
    for names in (["a", "b"], ["b", "c"]):
        with open_output(URL, "sweep") as place:
            assert place.folder is not None
            finished = list_local_files(place.folder)
            if names[0] == "b":
                assert "a/summary.json" in finished
                assert "a/trace.json" not in finished, "the marks are enough"
                shutil.rmtree(place.folder / "b")
            place.folder.mkdir(exist_ok=True)
            (place.folder / "sweep.yaml").write_text(f"over: {names}")
            place.publish(place.folder / "sweep.yaml")
            for name in names:
                shutil.copytree(run, place.folder / name)
                place.publish(place.folder / name)
                assert there.exists(f"{URL}/{name}/summary.json")
        assert there.exists(f"{URL}/a/trace.json"), "what was finished before stays whole"
    assert there.cat_file(f"{URL}/sweep.yaml") == b"over: ['b', 'c']"


@pytest.mark.parametrize("begun", ["run", "sweep", "resume"])
def test_a_url_is_one_commands_at_a_time(run: Path, begun: str) -> None:
    """Who comes second has the place, as no store has locks; the first is told, and keeps its results here."""
    if begun == "sweep":
        fsspec.filesystem("journal").pipe_file(f"{URL}/sweep.yaml", b"")
    elif begun == "resume":
        push(run, URL)

    def overtaken() -> None:
        at = (
            open_results(URL, checkpoints=True)
            if begun == "resume"
            else open_output(URL, "sweep" if begun == "sweep" else "run")
        )
        with at as place:
            shutil.copytree(
                run, place.local_folder / "point" if begun == "sweep" else place.local_folder, dirs_exist_ok=True
            )
            place.begin_writing()
            fsspec.filesystem("journal").pipe_file(f"{URL}/{OWNER_FILE}", b"another process")
            Journal.written.clear()
            place.mark_all_pending()

    with pytest.raises(RunError, match=r"bucket/results/mine'.*taken over.*kept in") as caught:
        overtaken()
    assert not Journal.written
    kept = Path(str(caught.value).rpartition("kept in ")[2])
    assert contents(kept / "point" if begun == "sweep" else kept) == contents(run)
    shutil.rmtree(kept.parent)


def test_folder_markers_are_not_files(run: Path, tmp_path: Path) -> None:
    there = fsspec.filesystem("journal")
    there.pipe_file(f"{URL}/checkpoints_$folder$", b"")
    assert claim_url(URL, "run") is False
    push(run, URL)
    assert sorted(pull(URL, tmp_path / "copy")) == sorted(contents(run))


@pytest.mark.slow
def test_a_reader_uploads_only_what_it_has_changed(run: Path) -> None:
    push(run, URL)
    with open_results(URL) as place:
        (run / "trace.json").write_text("newer")
        push(run, URL)
        (place.local_folder / "report.html").write_text("page")
    there = fsspec.filesystem("journal")
    assert [there.cat_file(f"{URL}/{name}") for name in ("trace.json", "report.html")] == [b"newer", b"page"]


def test_a_command_in_a_message_quotes_its_url() -> None:
    with open_output("journal://bucket/my run", "run") as place:
        shown = place.display(f"`{format_command('resume', place.local_folder)}`")
    assert shown == "`simdist resume 'journal://bucket/my run'`"


def test_a_push_that_is_killed_leaves_a_checkpoint(run: Path) -> None:
    push(run, URL)
    (run / "checkpoints" / "step-2").rename(run / "checkpoints" / "step-4")
    Journal.refused.add("manifest.json")
    with pytest.raises(RunError):
        push(run, URL)
    assert fsspec.filesystem("journal").exists(f"{URL}/checkpoints/step-2/manifest.json")


@pytest.mark.slow
def test_what_is_added_to_fetched_results_is_brought_back(run: Path) -> None:
    push(run, URL)
    there = fsspec.filesystem("journal")
    with open_results(URL) as place:
        assert place.folder is not None
        assert place.folder.name == "mine"
        assert not (place.folder / "checkpoints").exists()
        (place.folder / "report.html").write_text("page")
    assert there.cat_file(f"{URL}/report.html") == b"page"
    assert there.exists(f"{URL}/checkpoints/step-2/block-0.pt")
    with open_results(URL, checkpoints=True) as place:
        assert place.folder is not None
        shutil.rmtree(place.folder / "checkpoints")
    assert not there.exists(f"{URL}/checkpoints/step-2/block-0.pt")
    assert json.loads(there.cat_file(f"{URL}/summary.json")) == {"status": "done"}


def test_a_folder_of_this_machine_stays_where_it_is(tmp_path: Path) -> None:
    with open_output(str(tmp_path / "new"), "run") as place:
        assert place.folder == tmp_path / "new"
        place.publish(tmp_path)
        assert place.display(tmp_path) == str(tmp_path)
    with open_output(None, "run") as place:
        assert place.folder is None
    with open_results(str(tmp_path)) as place:
        assert place.folder == tmp_path


@pytest.mark.parametrize("absolute", [False, True])
def test_pull_rejects_names_outside_the_folder(absolute: bool, tmp_path: Path) -> None:
    outside = tmp_path / "notes.txt"
    Journal().pipe_file(f"{URL}/{outside if absolute else '../notes.txt'}", b"remote")
    with pytest.raises(InputError, match=r"notes\.txt"):
        pull(URL, tmp_path / "copy")
    assert not outside.exists()
