"""``launch --shapes-only`` leaves existing files as they are, with overlays and without them."""

import json
import os
import runpy
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

import simdist
from simdist._src.base.errors import ProgramError
from simdist._src.extras.launcher.driver import files
from simdist._src.extras.launcher.file_protection.native_writers import MAX_COPIED_BYTES
from simdist._src.extras.launcher.file_protection.overlays import OPT_OUT

pytestmark = pytest.mark.usefixtures("warm_host")

SCRIPTS = Path(__file__).with_name("scripts")
TABLE = runpy.run_path(str(SCRIPTS / "file_writers.py"))
WRITERS, COMMANDS = TABLE["WRITERS"], TABLE["COMMANDS"]
NO_OVERLAYS = "overlays are not available"


def read_tree(folder):
    paths = sorted(folder.rglob("*"))
    return {str(x.relative_to(folder)): (x.stat().st_mode, x.is_file() and x.read_bytes()) for x in paths}


@pytest.fixture(scope="module", params=["overlay", "fallback"])
def launch(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("files")
    for name in WRITERS | COMMANDS:
        (folder / "old" / name / "folder").mkdir(parents=True)
        (folder / "old" / name / "folder/file").write_text("real")
        (folder / "old" / name / "file").write_text("" if name == "sqlite" else "real")
    with closing(sqlite3.connect(folder / "old/sqlite/file")) as database:
        database.execute("create table losses (loss)")
    os.utime(folder / "old/write/file", (2**32, 2**32))
    with (folder / "corpus").open("wb") as corpus:
        corpus.truncate(MAX_COPIED_BYTES + 1)
    before = {name: read_tree(folder / "old" / name) for name in WRITERS | COMMANDS}
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setattr(files, "_MAX_FILES", 100)
        patch.setenv(OPT_OUT, "1" if request.param == "fallback" else "")
        with pytest.raises(ProgramError, match="the end"):
            simdist.launch(SCRIPTS / "file_writers.py", ["run"], workers=1, out="run", shapes_only=True)
    notes = json.loads((folder / "run/summary.json").read_text())["notes"]
    has_overlays = not any(NO_OVERLAYS in note for note in notes)
    assert not (has_overlays and request.param == "fallback")
    return SimpleNamespace(
        folder=folder,
        has_overlays=has_overlays,
        unchanged={name for name, tree in before.items() if read_tree(folder / "old" / name) == tree},
        spared=" ".join(note for note in notes if "left out" in note),
        changed=" ".join(note for note in notes if "has changed" in note),
    )


class TestLaunch:
    def test_libraries_change_nothing_and_the_note_names_their_files(self, launch):
        assert WRITERS.keys() - launch.unchanged == set()
        assert [name for name in WRITERS if f"old/{name}/" not in launch.spared] == []

    def test_commands_change_nothing_or_are_reported(self, launch):
        for name in COMMANDS:
            assert (name in launch.unchanged) == launch.has_overlays
            assert (f"old/{name}/file" in launch.spared) == launch.has_overlays
            assert (f"old/{name}/file" in launch.changed) != launch.has_overlays

    def test_new_files_appear_after_a_failure_but_weights_do_not(self, launch):
        assert os.listdir(launch.folder / "new") == ["log"]
        assert (launch.folder / "run/from_script").read_text() == "new"
        assert "new/weights.pt" in launch.spared

    def test_a_large_corpus_is_not_written(self, launch):
        with (launch.folder / "corpus").open("rb") as corpus:
            corpus.seek(-1, os.SEEK_END)
            assert corpus.read() == b"\0"


SHELL = """
test "$(id -u)" = "$USER_ID"
for folder in . folder mount mount/inner link "$HOME" "$ROOT/users/shared/deep"; do
    echo placeholder >> "$folder/file"
    grep -q placeholder "$folder/file"
    chmod 700 "$folder/file"
    mv "$folder/file" "$folder/renamed"
    test ! -e "$folder/file"
    printf new > "$folder/new"
done
cd "$HOME"
test "$USER_ID" = 0 || test ! -w read_only
: > blob.lock
printf ne >> blob.incomplete
mv blob.incomplete blob
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="mounts need Linux")
@pytest.mark.parametrize("user", ["own", "unprivileged"])
def test_overlays_cover_other_mounts_owners_and_odd_names(user):
    if user == "unprivileged" and os.geteuid() != 0:
        pytest.skip("only root can become another user")
    with tempfile.TemporaryDirectory() as folder:  # pytest's own folders are closed to other users
        os.chmod(folder, 0o755)
        command = [sys.executable, SCRIPTS / "guarded_shell.py", folder, user, SHELL]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode == 77 or NO_OVERLAYS in done.stdout:
        pytest.skip("this machine allows no overlays")
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert result["status"] == 0, done.stderr
    assert {name: result["after"].get(name) for name in result["before"]} == result["before"]
    new = {name: text for name, (text, _) in result["after"].items() if name not in result["before"]}
    expected = {name.replace("/file", "/new"): "new" for name in result["before"] if name.endswith("/file")}
    assert new == expected | {"home/blob": "done"}
