"""Fuzz the command line over damaged folders: every call exits cleanly and leaves unrelated files unchanged."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.runs.resumed_runs import Call, call, prepared

__all__ = ["call"]  # a fixture


#: where results lie, and what does not hold any
PLACES = [
    "run",
    "cut",
    "swept",
    "planned",
    "run/scenario.yaml",
    "scenario.yaml",
    "absent",
    "others",
    "others/thesis.tex",
]
VALUES = [
    "0",
    "-1",
    "1e400",
    "nan",
    "null",
    "[]",
    "{}",
    "''",
    "💥",
    "../..",
    "1e9",
    "9" * 400,
    "true",
    "other.py:X",
    "a: b",
]
KEYS = [
    *("seed", "steps", "name", "dtype", "accumulate", "optimizer", "optimizer.lr", "optimizer.rank", "workload.rows"),
    *(
        "mesh.shards",
        "mesh.replicas",
        "network.bandwidth",
        "network.latency",
        "network.topology",
        "network.collectives",
    ),
    *(
        "wire.grads",
        "wire.params",
        "compute.device",
        "compute.mfu",
        "overlap.policy",
        "checkpoint.every",
        "engine.name",
    ),
    *("compression.replicas", "lr_schedule.warmup", "evaluation.every", "nothing.there", "", "=", "__class__"),
]
COMMANDS = ["run", "resume", "sweep", "retime", "plan", "report", "check", "list", "watch"]


def shorten(path: Path, at: float) -> None:
    os.truncate(path, int(path.stat().st_size * at))


def flip(path: Path, at: float) -> None:
    data = bytearray(path.read_bytes() or b"\0")
    data[int((len(data) - 1) * at)] ^= 0x15
    path.write_bytes(data)


def remove(path: Path, at: float) -> None:
    path.unlink()


def exchange(path: Path, at: float) -> None:
    """Put another value in place of one in a JSON file, else a text."""
    try:
        data = json.loads(path.read_text(encoding="utf-8"))
        key = sorted(data)[int((len(data) - 1) * at)]
        data[key] = [None, -1, "text", [], {"a": 1}, 1e300][int(at * 5.99)]
        path.write_text(json.dumps(data))
    except ValueError, TypeError, AttributeError:
        path.write_text("- 1\n- {a: 2}\n")


def block(path: Path, at: float) -> None:
    """Put what never answers in place of a file, or a folder."""
    path.unlink()
    if at < 0.5:
        os.mkfifo(path)
    else:
        path.mkdir()


DAMAGES: list[Callable[[Path, float], None]] = [shorten, flip, remove, exchange, block]

damages = st.lists(st.tuples(st.sampled_from(DAMAGES), st.floats(0, 1), st.floats(0, 1)), max_size=2)
changes = st.tuples(st.sampled_from(["--set", "--over"]), st.sampled_from(KEYS), st.sampled_from(VALUES))
arguments = st.tuples(
    st.sampled_from(COMMANDS),
    st.lists(st.sampled_from(PLACES), min_size=1, max_size=2),
    st.lists(changes, max_size=2),
    st.sampled_from([None, None, "new", "others", "run", "swept", "scenario.yaml", "planned"]),
)


@pytest.fixture
def world(call: Call, tmp_path: Path) -> Path:
    """A folder with a finished run, one that was cut short, a sweep, plans, and things of somebody else's."""
    scenario = prepared(tmp_path)
    assert call("run", scenario, "--quiet", "--out", "run")[0] == 0
    assert call("sweep", scenario, "--quiet", "--over=seed=0,1", "--out", "swept")[0] == 0
    assert call("plan", scenario, "--over=seed=0,1", "--out", "planned")[0] == 0
    shutil.copytree("run", "cut")
    for name in ("summary.json", "steps.parquet", "program.json"):
        (tmp_path / "cut" / name).unlink()
    (tmp_path / "others").mkdir()
    (tmp_path / "others" / "thesis.tex").write_text("precious")
    (tmp_path / "others" / "summary.json").write_text('{"status": "done"}')
    for path in list(tmp_path.iterdir()):
        target = tmp_path / "world" / path.name
        target.parent.mkdir(exist_ok=True)
        path.rename(target)
    return tmp_path / "world"


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("examples", [60, pytest.param(300, marks=pytest.mark.cover(0))])
def test_random_commands_exit_cleanly_and_keep_foreign_files(
    call: Call, world: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, examples: int
) -> None:
    @settings(
        max_examples=examples,
        deadline=None,
        derandomize=True,
        suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow, HealthCheck.data_too_large],
    )
    @given(arguments, damages)
    def answered(chosen: Any, damaged: Any) -> None:
        command, places, changed, out = chosen
        scene = tmp_path / "scene"
        monkeypatch.chdir(tmp_path)
        shutil.rmtree(scene, ignore_errors=True)
        shutil.copytree(world, scene)
        monkeypatch.chdir(scene)
        files = sorted(path for name in places if (scene / name).is_dir() for path in _files(scene / name))
        for damage, which, at in damaged:
            if files and (path := files[int((len(files) - 1) * which)]).is_file():
                damage(path, at)
        precious = {name: _hashes(scene / name) for name in ("others", "swept", "planned", "run")}
        words = [command, *(places if command == "report" else places[:1])]
        words += [f"{option}={key}={value}" for option, key, value in changed if command not in ("list", "watch")]
        words += ["--quiet"] if command in ("run", "resume", "sweep") else []
        words += ["--out", out] if out and command in ("run", "sweep", "plan", "retime", "report") else []
        status, said, news = call(*words)
        assert status in (0, 2, 3, 130), (words, status)
        assert "Traceback" not in said + news, words
        assert "internal error" not in news, (words, news)
        assert status == 0 or news.strip(), words
        # a report may stand beside anybody's files; nothing that was there is changed by who does not own it
        mine = (
            {places[0].partition("/")[0]} if command in ("resume", "sweep") else {out} if command == "sweep" else set()
        )
        for name, before in precious.items():
            after = _hashes(scene / name)
            lost = {file for file, digest in before.items() if after.get(file) != digest}
            if name not in mine and out != name:
                assert not lost, (words, name, lost)
            elif name == "others":
                assert not lost, (words, lost)

    answered()


def _files(folder: Path) -> list[Path]:
    return [path for path in folder.rglob("*") if path.is_file()]


def _hashes(folder: Path) -> dict[str, str]:
    return {
        str(path.relative_to(folder)): hashlib.sha256(path.read_bytes()).hexdigest() for path in sorted(_files(folder))
    }
