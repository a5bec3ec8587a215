"""Scenario paths resolve to each node's copy of the working directory, or are rejected with a reason."""

from __future__ import annotations

import os
import shutil
import socket
import threading
import zipfile
from pathlib import Path
from typing import Any

import pytest
from ray._private.runtime_env import packaging

from simdist._src.engines.ray import runtime_env as ray_shipping
from simdist._src.engines.ray.runtime_env import PortableConfig, build_runtime_env, measure_upload_sizes
from simdist.errors import InputError


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A project folder that is the working directory."""
    folder = tmp_path / "project"
    (folder / "data").mkdir(parents=True)
    for name in ("model.py", "codec.py", "data/text.txt", "times.yaml"):
        (folder / name).write_text("x")
    monkeypatch.chdir(folder)
    return folder


def test_uploads_are_compressed(project, tmp_path):
    text = "To be, or not to be.\n" * 10_000
    (project / "data/text.txt").write_text(text)
    archive = tmp_path / "upload.zip"
    with ray_shipping.upload_full_package():
        packaging.create_package(str(project), archive, include_gitignore=True)
    assert archive.stat().st_size < len(text) / 10
    with zipfile.ZipFile(archive) as files:
        assert files.read("data/text.txt").decode() == text


def test_paths_of_every_form_lead_to_the_copy(project: Path, tmp_path: Path) -> None:
    data: dict[str, Any] = {
        "workload": {"name": f"{project}/model.py:Mine", "corpus": f"file:{project}/data/text.txt", "width": 16},
        "wire": {"grads": f"{project}/codec.py:Mine(levels=3, file=a/b)", "params": "fp32"},
        "compute": {"profile": f"{project}/times.yaml", "speeds": {3: 0.5}},
        "lists": [f"{project}/data", f"file:{project}/*/text*.txt", None, "file:relative.txt", "/"],
    }
    luggage = PortableConfig.pack(data)
    copy = tmp_path / "copy"
    project.rename(copy)
    assert luggage.relocate(str(copy), "here") == {
        "workload": {"name": f"{copy}/model.py:Mine", "corpus": f"file:{copy}/data/text.txt", "width": 16},
        "wire": {"grads": f"{copy}/codec.py:Mine(levels=3, file=a/b)", "params": "fp32"},
        "compute": {"profile": f"{copy}/times.yaml", "speeds": {3: 0.5}},
        "lists": [f"{copy}/data", f"file:{copy}/*/text*.txt", None, "file:relative.txt", "/"],
    }


def test_the_copy_comes_first_and_shared_paths_serve_what_has_none(project: Path, tmp_path: Path) -> None:
    shared = tmp_path / "shared.txt"
    shared.write_text("everywhere")
    luggage = PortableConfig.pack(
        {"here": str(project / "model.py"), "big": str(project / "times.yaml"), "out": str(shared)}
    )
    copy = tmp_path / "copy"
    shutil.copytree(project, copy)
    (copy / "times.yaml").unlink()  # stayed behind
    assert luggage.relocate(str(copy), "here") == {
        "here": str(copy / "model.py"),
        "big": str(project / "times.yaml"),
        "out": str(shared),
    }


def test_a_file_that_has_not_come_along_is_named_with_the_remedy(project: Path, tmp_path: Path) -> None:
    elsewhere = tmp_path / "elsewhere.txt"
    elsewhere.write_text("on the driver's machine only")
    luggage = PortableConfig.pack({"corpus": f"file:{elsewhere}", "absent": "/no/such/file"})
    some = PortableConfig.pack({"corpus": f"file:{tmp_path}/else*.txt"})
    elsewhere.unlink()
    with pytest.raises(InputError, match=r"else\*.txt'.*not on node 7"):
        some.relocate(str(tmp_path), "node 7")
    with pytest.raises(InputError, match=r"elsewhere.txt'.*not on node 7; expected .*project"):
        luggage.relocate(str(tmp_path), "node 7")
    # what the driver did not find either is refused where it is read, as on one machine
    assert PortableConfig.pack({"absent": "/no/such/file"}).relocate(str(tmp_path), "node 7") == {
        "absent": "/no/such/file"
    }


def test_a_job_brings_along_what_it_says(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    plain = build_runtime_env()
    assert plain["working_dir"] == str(project)
    assert [Path(module).name for module in plain["py_modules"]] == ["simdist"]
    assert "/runs/*" in plain["excludes"]
    # the variable by which Ray tells a submitted job's driver
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", '{"runtime_env": {"working_dir": "gcs://_ray_pkg_1.zip"}}')
    assert build_runtime_env().keys() == {"py_modules", "excludes"}
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", '{"runtime_env": {"working_dir": "a", "py_modules": ["b"]}}')
    assert build_runtime_env() == {}


def test_a_working_directory_that_is_gone_is_refused(project: Path) -> None:
    shutil.rmtree(project)
    with pytest.raises(InputError, match=r"working directory .*exists"):
        build_runtime_env()


def test_what_would_stop_the_journey_stays(project: Path, tmp_path: Path) -> None:
    """Ray reads every file that is not excluded: pipes without an end, and links round and round."""
    os.mkfifo("data/a [pipe]*?! #1 ")
    (project / "data" / "lost").symlink_to("/nowhere")
    (project / "data" / "round").symlink_to(project)
    (project / "data" / "linked.txt").symlink_to("text.txt")
    (project / "null").symlink_to("/dev/null")
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind("socket")
    excludes = build_runtime_env()["excludes"]
    found: list[str] = []

    def travel() -> None:
        found.append(packaging.get_uri_for_directory(str(project), include_gitignore=True, excludes=excludes))
        packaging.create_package(str(project), tmp_path / "it.zip", include_gitignore=True, excludes=excludes)

    thread = threading.Thread(target=travel, daemon=True)
    thread.start()
    thread.join(60)
    assert not thread.is_alive(), "Ray waits for ever"
    names = ["codec.py", "data/linked.txt", "data/text.txt", "model.py", "times.yaml"]
    assert sorted(zipfile.ZipFile(tmp_path / "it.zip").namelist()) == names


def test_links_out_of_the_project_are_not_followed_and_told_once(
    project: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Behind one may be a disk of corpora, or a home with its keys."""
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "elsewhere" / "big.txt").write_text("much")
    (project / "data" / "out").symlink_to(tmp_path / "elsewhere")
    (project / "near.txt").symlink_to("data/text.txt")
    for _ in range(2):
        excludes = build_runtime_env()["excludes"]
    packaging.create_package(str(project), tmp_path / "it.zip", include_gitignore=True, excludes=excludes)
    names = zipfile.ZipFile(tmp_path / "it.zip").namelist()
    assert "near.txt" in names
    assert not [name for name in names if "out" in name]
    [line] = capsys.readouterr().err.splitlines()
    assert line.startswith("simdist: symlinks ")
    assert "data/out;" in line


def test_much_luggage_is_told_with_what_leaves_it_out(
    project: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(ray_shipping, "UPLOAD_WARNING_BYTES", 2_000_000)
    (project / "data" / "corpus.bin").write_bytes(bytes(3_000_000))
    (project / "runs").mkdir()
    (project / "runs" / "old.bin").write_bytes(bytes(9_000_000))  # stays in any case
    build_runtime_env()
    said = capsys.readouterr().err
    assert said.startswith("simdist: uploading 3 MB ")
    assert "data 3 MB" in said
    assert f"{project}/.rayignore" in said
    # what it says helps
    (project / ".rayignore").write_text("corpus.bin\n")
    build_runtime_env()
    assert capsys.readouterr().err == ""
    assert measure_upload_sizes(project, ["/runs"])["data"] == 1


def test_gigabytes_of_results_are_refused_before_ray_reads_them(project: Path) -> None:
    (project / "runs").mkdir()
    for name in ("runs/old.bin", "results.bin"):
        with (project / name).open("wb") as file:
            file.truncate(5_000_000_000)  # sparse: it takes no room
    with pytest.raises(InputError, match=r"got 5000 MB .*results.bin 5000 MB, .*/\.rayignore"):
        build_runtime_env()
    (project / ".rayignore").write_text("results.bin\n")
    assert build_runtime_env()["working_dir"] == str(project), "runs/ stays behind by itself"
