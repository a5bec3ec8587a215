"""A script gets its arguments in full, also when it is repeated, but no message or shared file has a masked value."""

import json
import shutil
import sys
from pathlib import Path

import pytest

import simdist
from simdist._src.base.errors import InputError, ProgramError
from simdist._src.base.files.yaml_io import parse_yaml
from simdist._src.extras.launcher.driver import execution
from simdist._src.extras.launcher.protocol import Outcome
from simdist._src.reports.compare.comparison import compare
from simdist._src.runs.storage.arguments.store import get_store_folder
from simdist._src.runs.storage.environment import describe_machine
from simdist._src.runs.storage.schemas import hash_scenario, read_yaml
from simdist._src.runs.tracking.tracker import build_run_metadata
from tests.frontend.commands.test_launched_folders import start_ranks
from tests.runs.resumed_runs import call

__all__ = ["call"]

SECRET = "Zq8xK2vN7pL4mR9tB3wY"
ARGS = ["--name", "my run", f"-t{SECRET}", "--host", "mine", "***.txt"]


@pytest.fixture(autouse=True)
def received(call, tmp_path, monkeypatch):
    """Stand in for the ranks, and collect the arguments of each launch."""
    launches = []

    def start(spec, stdout=None):
        launches.append(list(spec.args))
        yield from start_ranks(spec)
        if "--fail" in spec.args:
            yield Outcome(f"cannot log in with {SECRET}", notes=(f"{SECRET} was read",))

    monkeypatch.setattr(execution, "run_on_local_host", start)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    Path("train.py").touch()
    return launches


def launch(out, *args):
    return simdist.launch("train.py", args, workers=2, out=out).folder


def list_leaks(folder, secret=SECRET):
    files = sorted(Path(folder).rglob("*"))
    return [file.name for file in files if file.is_file() and secret.encode() in file.read_bytes()]


def edit(folder, version=None, **changes):
    """Change the script's settings in a folder, and its hash with them."""
    scenario = parse_yaml(Path(folder, "scenario.yaml").read_text(), "")
    environment = json.loads(Path(folder, "environment.json").read_text())
    scenario["launch"] |= changes
    if version:
        scenario["format_version"] = environment["format_version"] = version
        environment["command"] = ["simdist", "launch", "train.py", *changes["args"]]
    Path(folder, "scenario.yaml").write_text(json.dumps(scenario))
    Path(folder, "environment.json").write_text(json.dumps(environment | {"scenario_sha256": hash_scenario(scenario)}))


def test_a_launch_is_repeated_from_the_private_store(call, received):
    launch("run", *ARGS)
    assert call("run", "run", "--out", "again", "--set", "launch.args.4=other")[0] == 0
    simdist.run("again", out="third")
    changed = [*ARGS[:4], "other", *ARGS[5:]]
    assert received == [ARGS, changed, changed]
    assert list_leaks(".") == list_leaks("state") != []
    assert get_store_folder().stat().st_mode & 0o777 == 0o700
    assert {file.stat().st_mode & 0o777 for file in get_store_folder().iterdir()} == {0o600}


def test_the_command_of_a_program_that_launches_is_masked(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["driver.py", "swordfish", SECRET, "--lr", "1"])
    environment = json.loads((launch("run", "--password", "swordfish") / "environment.json").read_text())
    assert environment["command"] == ["driver.py", "***", "***", "--lr", "1"]
    # Any other run knows only the form of the values.
    assert describe_machine()["command"] == ["driver.py", "swordfish", "***", "--lr", "1"]


def test_the_error_and_notes_of_a_script_are_masked():
    with pytest.raises(ProgramError, match=r"cannot log in with \*\*\*\n"):
        launch("run", SECRET, "--fail")
    assert list_leaks("run") == []


def test_a_named_credential_is_stored_nowhere_and_asked_for_again(call, received):
    args = ["--hf_token", SECRET, "--name", "my run", "--header", f"Authorization: Bearer {SECRET}", "--sep", "***"]
    launch("run", *args)
    with pytest.raises(InputError, match=r"""full: --set 'launch.args.1="VALUE"' --set 'launch.args.5="VALUE"'$"""):
        simdist.run("run", out="again")
    simdist.run("run", out="again", settings={"launch.args.1": args[1], "launch.args.5": args[5]})
    assert received == [args, args]
    assert list_leaks(".") == []


@pytest.mark.parametrize("option", ["--data", "--url"])
def test_the_credentials_of_a_url_come_from_the_environment(option, received, monkeypatch):
    args = [option, f"https://me:{SECRET}@host/a.txt", "my run"]
    launch("run", *args)
    with pytest.raises(InputError, match=r"launch\.args\.1"):
        simdist.run("run", out="again")
    monkeypatch.setenv("SIMDIST_URLS", args[1])
    simdist.run("run", out="again")
    assert received == [args, args]


@pytest.mark.parametrize("damage", ["other machine", "edited values"])
def test_the_error_names_the_values_that_the_store_lacks(damage, received):
    launch("run", *ARGS[:3])
    for file in get_store_folder().glob("[0-9a-f]*"):
        file.write_text("other")
    if damage == "other machine":
        shutil.rmtree("state")
    with pytest.raises(InputError, match=r"got --name '\*{3}\w+'; '-t\*{3}\w+', .*not have.*args\.1=.*args\.2="):
        simdist.run("run", out="again", trust=True)
    assert len(received) == 1


@pytest.mark.parametrize("key", ["script", "directory", "args"])
def test_an_edited_folder_gets_stored_values_only_if_it_is_trusted(key, call, received):
    masked = simdist.load(launch("run", *ARGS)).settings["launch"]["args"]
    Path("sub").mkdir()
    for file in ("other.py", "sub/train.py"):
        Path(file).touch()
    args = [*masked[:4], "theirs", *masked[5:]]
    edit("run", **{key: {"script": "other.py", "directory": str(Path("sub").resolve()), "args": args}[key]})
    status, _, errors = call("run", "run", "--out", "again")
    assert (status, "--trust" in errors, len(received)) == (2, True, 1)
    assert call("run", "run", "--out", "again", "--trust")[0] == 0
    assert received[1][:3] == ARGS[:3]


def test_a_value_cannot_pose_as_a_launched_command(received):
    [reference] = simdist.load(launch("run", SECRET)).settings["launch"]["args"]
    launch("forged", json.dumps([str(Path.cwd()), False, "train.py", "--send", reference]))
    edit("run", args=["--send", reference])
    with pytest.raises(InputError, match="--trust"):
        simdist.run("run", out="again")
    with pytest.raises(InputError, match="--trust"):  # nor does a launched command get another one's value
        simdist.run("forged", out="again", settings={"launch.args.0": reference})
    with pytest.raises(InputError, match="expected the value itself"):
        launch("copied", reference)


def test_a_restored_path_into_the_folder_needs_trust():
    launch("run", "--a", "run/a b.py")
    Path("run/a b.py").touch()
    with pytest.raises(InputError, match="expected --trust"):
        simdist.run("run", out="again")


def test_runs_are_one_method_unless_an_ordinary_value_differs():
    launch("runs/a", "--hf_token", "one", "--to", "my output")
    Path("my output").mkdir()
    launch("runs/b", "--hf_token", "two", "--to", "my output")
    launch("runs/c", "--hf_token", "one", "--to", "other output")
    first, second, third = (simdist.load(f"runs/{name}").settings["launch"]["args"] for name in "abc")
    assert first == second != third
    assert len({method.label for method in compare([Path("runs")]).methods}) == 2


@pytest.mark.parametrize("broken", ["state", "state/simdist/arguments/key"])
def test_a_launch_works_without_a_store(broken, capsys, received):
    Path(broken).parent.mkdir(parents=True, exist_ok=True)
    Path(broken).touch()
    launch("run", SECRET)
    assert "will ask for them" in " ".join(capsys.readouterr().err.split())
    assert (received, list_leaks(".")) == ([[SECRET]], [])


@pytest.fixture
def former(tmp_path):
    """A folder in which release 0.10.0 has stored every argument."""
    launch("run")
    edit("run", version=8, args=ARGS)
    assert list_leaks("run") == ["environment.json", "scenario.yaml"]
    return tmp_path / "run"


def test_a_former_folder_is_repeated_as_the_same_method(former, received):
    new = simdist.run(former, out="new")
    assert (received[-1], list_leaks("new")) == (ARGS, [])
    assert new.settings["launch"]["args"] == simdist.load(former).settings["launch"]["args"]
    assert SECRET not in repr(build_run_metadata(former, read_yaml(former / "scenario.yaml")))


@pytest.mark.parametrize("word", ["--my_key=***", "Authorization: *** abc", "train --secret *** --lr 1"])
def test_a_mask_of_a_former_folder_is_asked_for(word, former):
    edit(former, version=8, args=[word])
    with pytest.raises(InputError, match=r"launch\.args\.0="):
        simdist.run(former, out="new")


@pytest.mark.parametrize(
    "command",
    [
        "check run",
        "check run --json",
        "compare run run --json",
        "run run --set launch.module=true",
        "run run --set launch.args.9=a",
        "run run --set launch.args.a.b=a",
        f"run run --set launch.args.0=[{SECRET}",
        f"run run --set launch.args.0=[{SECRET}]",
        f"run run --set launch.args={SECRET}",
        pytest.param("report run --out report --sites 2 --gpus-per-site 1 --link 1Gbit/s,1ms", marks=pytest.mark.slow),
    ],
)
def test_no_output_shows_a_value_of_a_former_folder(command, former, call):
    status, printed, errors = call(*command.split())
    assert status == (2 if command.startswith("run") else 0), errors
    assert SECRET not in printed + errors
    assert list_leaks(".") == list_leaks("run")


def test_check_says_if_the_file_has_more_than_it_shows(former, call):
    launch("new", *ARGS)
    assert ["in full" in call("check", folder)[1] for folder in ("run", "new")] == [True, False]
