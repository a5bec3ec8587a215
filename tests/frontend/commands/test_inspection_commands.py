"""Help, ``init``, ``doctor``, ``compare``, ``list`` and ``--json`` output."""

from __future__ import annotations

import json
import re
from importlib import metadata
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command

from simdist._src.frontend.commands.cli import app
from simdist._src.frontend.commands.init_command import MESHES
from tests.runs.resumed_runs import Call, call

__all__ = ["call"]  # a fixture

#: lines of a help text, and columns; so it stands in a window without scrolling
SCREEN = (32, 80)
#: commands with too many options for that many lines
GROUPED = ("launch", "plan", "report")
GROUP: Any = get_command(app)
SMALL = "name: small\nsteps: 6\nworkload: teacher\noptimizer: {name: adamw, lr: 0.01}\nmesh: {shards: 2}\n"


@pytest.fixture
def runs(call: Call, tmp_path: Path) -> tuple[str, str]:
    """Two runs that differ in their learning rate."""
    (tmp_path / "small.yaml").write_text(SMALL)
    for name, rate in (("one", "0.01"), ("other", "0.03")):
        assert call("run", "small.yaml", "--quiet", f"--out={name}", f"--set=optimizer.lr={rate}")[0] == 0
    return "one", "other"


@pytest.mark.slow
@pytest.mark.parametrize("command", [None, *GROUP.commands])
def test_help_fits_a_screen_and_shows_an_example(
    call: Call, monkeypatch: pytest.MonkeyPatch, command: str | None
) -> None:
    monkeypatch.setenv("COLUMNS", str(SCREEN[1]))
    words = [] if command is None else [command]
    status, printed, _ = call(*words, "-h")
    assert (status, printed) == call(*words, "--help")[:2]
    assert command in GROUPED or len(printed.splitlines()) <= SCREEN[0]
    assert max(map(len, printed.splitlines())) <= SCREEN[1]
    example = printed.partition("Example")[2].splitlines()[1].split()
    assert example[0] == "simdist"
    assert command is None or example[1] == command


@pytest.mark.parametrize("command", GROUPED)
def test_grouped_help_gives_every_option_its_own_entry(call: Call, command: str) -> None:
    printed = call(command, "--help")[1]
    entries = re.findall(r"^  (?:-\w, )?(--[\w-]+)", printed, re.MULTILINE)
    options = [one for one in GROUP.commands[command].params if one.param_type_name == "option"]
    current = [one for one in options if not getattr(one, "deprecated", False)]
    assert [one.opts[0] for one in current if entries.count(one.opts[0]) != 1 or not one.help] == []
    assert "\nCluster:\n  --sites N" in printed


def test_summaries_are_whole_in_the_list_of_commands(call: Call, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", str(SCREEN[1]))
    assert "..." not in call("-h")[1].partition("Commands:")[2].partition("Example")[0]


def test_every_command_has_json_but_the_one_that_writes_a_file() -> None:
    options = {
        name: {one for param in command.params for one in param.opts} for name, command in GROUP.commands.items()
    }
    assert [name for name, known in options.items() if "--json" not in known] == ["init"]


@pytest.mark.slow
@pytest.mark.cover(3)
@pytest.mark.parametrize(
    ("command", "key"),
    [
        (("retime", "one", "--over=network.bandwidth=1Mbit/s,1Gbit/s"), "runs"),
        (("plan", "one"), "plans"),
        (("report", "one", "other"), "methods"),
        (("sweep", "small.yaml", "--over=seed=1", "--out=sweep"), "points"),
        (("run", "small.yaml", "--out=new"), "params_sha256"),
        (("resume", "one"), "folder"),
        (("check", "small.yaml"), "optimizer"),
        (("list", "codecs"), "codecs"),
        (("list", "muon"), "muon"),
    ],
)
def test_json_is_all_that_stands_on_stdout(
    call: Call, runs: tuple[str, str], command: tuple[str, ...], key: str
) -> None:
    status, printed, errors = call(*command, "--json")
    assert status == 0, errors
    assert json.loads(printed)[key]


@pytest.mark.slow
def test_compare_says_what_differs(call: Call, runs: tuple[str, str]) -> None:
    status, printed, _ = call("compare", *runs, "--json")
    found = json.loads(printed)
    assert status == 0
    assert found["settings"] == {"optimizer.lr": [0.01, 0.03]}
    # one learning rate sends what the other does; the first step's loss comes before its update
    assert found["hashes"]["ledger"]["same"]
    assert not found["hashes"]["parameters"]["same"]
    assert found["losses_differ_from_step"] == 2
    for run, place in zip(runs, (0, 1), strict=True):
        summary = json.loads(Path(run, "summary.json").read_text())
        for key, pair in found["numbers"].items():
            assert pair[place] == summary[key], key
    printed = call("compare", *runs)[1]
    assert "optimizer.lr" in printed
    assert "ledger: identical" in printed


@pytest.mark.slow
def test_a_run_is_like_itself_and_its_retiming_differs_in_time_alone(call: Call, runs: tuple[str, str]) -> None:
    assert "The settings are the same." in call("compare", "one", "one")[1]
    assert call("retime", "one", "--set=network.bandwidth=1Mbit/s")[0] == 0
    found = json.loads(call("compare", "one", "one/retimed/bandwidth=1Mbit-s", "--json")[1])
    assert found["settings"] == {"network.bandwidth": ["1Gbit/s", "1Mbit/s"]}
    assert found["losses_differ_from_step"] is None
    changed = {key for key, (a, b) in found["numbers"].items() if a != pytest.approx(b, rel=1e-9)}
    assert changed == {"simulated_seconds", "exposed_comm_seconds_per_step"}


@pytest.mark.slow
def test_compare_reads_retimings_from_within_their_folder(
    call: Call, runs: tuple[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert call("retime", "one", "--over=network.bandwidth=1Mbit/s,2Mbit/s")[0] == 0
    monkeypatch.chdir("one/retimed")
    found = json.loads(call("compare", "bandwidth=1Mbit-s", "bandwidth=2Mbit-s", "--json")[1])
    assert found["settings"] == {"network.bandwidth": ["1Mbit/s", "2Mbit/s"]}


def test_compare_refuses_what_is_no_run(call: Call, runs: tuple[str, str], tmp_path: Path) -> None:
    status, _, message = call("compare", "one", str(tmp_path))
    assert status == 2
    assert f"such as '{tmp_path}/one'" in message


@pytest.mark.slow(quick=1)
@pytest.mark.cover(2)
@pytest.mark.parametrize("kind", MESHES)
def test_init_writes_a_scenario_that_runs(call: Call, tmp_path: Path, kind: str) -> None:
    assert call("init", kind)[0] == 0
    text = (tmp_path / "scenario.py").read_text()
    status, printed, _ = call("run", "scenario.py", "--quiet", "--set=steps=1", "--json")
    assert status == 0
    assert json.loads(printed)["workers"] == MESHES[kind][0] * MESHES[kind][1]
    assert re.search("# study mine-study, methods: 2.*seeds 0, 1, 2", call("check", "scenario.py")[1])
    status, _, message = call("init")
    assert status == 2
    assert "scenario.py already exists" in message
    assert (tmp_path / "scenario.py").read_text() == text


def test_init_brings_the_examples_of_the_guides(call: Call, tmp_path: Path) -> None:
    assert call("init", "examples")[0] == 0
    root = Path(__file__).parents[3]
    for file in (*root.glob("scenarios/*.*"), *root.glob("scenarios/scripts/*.py")):
        assert (tmp_path / file.relative_to(root)).read_bytes() == file.read_bytes()
    status, _, message = call("init", "examples")
    assert status == 2
    assert "scenarios already exists" in message


def test_init_refuses_an_unknown_kind_and_writes_nothing(call: Call, tmp_path: Path) -> None:
    status, _, message = call("init", "fdsp")
    assert status == 2
    assert "Did you mean 'fsdp'?" in message
    assert not (tmp_path / "scenario.py").exists()


@pytest.mark.slow
def test_doctor_trains_and_holds_the_bytes_to_their_formula(call: Call, monkeypatch: pytest.MonkeyPatch) -> None:
    status, printed, errors = call("doctor")
    assert (status, errors) == (0, "")
    assert "closed form" in printed
    monkeypatch.setitem(metadata.__dict__, "requires", lambda name: ["torch>=99", "nowhere>=1.5"])
    status, _, errors = call("doctor")
    assert status == 2
    assert "pip install 'torch>=99'" in errors
    assert "pip install 'nowhere>=1.5'" in errors


def test_settings_fit_a_narrow_terminal(call: Call, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "60")
    status, printed, _ = call("list", "keys")
    assert status == 0
    assert "mesh.shards: 1  # integer above 0" in printed
    assert max(len(line) for line in printed.splitlines() if line.startswith("    ")) <= 60
