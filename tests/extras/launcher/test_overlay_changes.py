"""What becomes of the files in an overlay's upper folder, which these tests fill by hand."""

import os
import shutil
import sys

import pytest

from simdist._src.extras.launcher.file_protection.overlay_changes import OverlayChanges
from simdist._src.extras.launcher.file_protection.scratch import NO_WEIGHTS, Protection

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="overlays need Linux")


@pytest.fixture
def real(tmp_path):
    (tmp_path / "real/folder").mkdir(parents=True)
    (tmp_path / "real/folder/file").write_text("real")
    return tmp_path / "real"


@pytest.fixture
def upper(tmp_path):
    (tmp_path / "upper").mkdir()
    return tmp_path / "upper"


@pytest.fixture
def apply(real, upper):
    """Apply the changes, and return the paths that exist and those whose changes were left out."""

    def apply(*moved):
        changes = OverlayChanges({str(real): str(upper)}, map(str, moved), str(real / "ignored"))
        changes.create_new_files()
        assert ((real / "folder/file").read_text(), changes.lost) == ("real", {})
        created = {str(path.relative_to(real)) for path in real.rglob("*")} - {"folder", "folder/file"}
        return created, [os.path.relpath(path, real) for path in changes.spared]

    return apply


def test_new_files_links_and_folders_keep_their_content_and_mode(real, upper, apply):
    (upper / "new/empty").mkdir(parents=True)
    (upper / "new/log").write_text("new")
    (upper / "new").chmod(0o750)
    (upper / "latest").symlink_to("new/log")
    (upper / "ignored").touch()
    os.mkfifo(upper / "new/pipe")
    assert apply() == ({"new", "new/empty", "new/log", "latest"}, [])
    assert ((real / "latest").read_text(), (real / "new").stat().st_mode & 0o7777) == ("new", 0o750)


def test_a_folder_with_a_shared_group_gets_a_copy(real, upper, apply):
    real.chmod(0o2755)
    (upper / "log").write_text("new")
    assert apply() == ({"log"}, [])
    assert ((real / "log").read_text(), (real / "log").samefile(upper / "log")) == ("new", False)


@pytest.mark.parametrize(
    ("change", "spared"),
    [
        (lambda folder: None, []),
        (lambda folder: (folder / "file").write_text("placeholder"), ["folder/file"]),
        (lambda folder: (folder / "file").chmod(0o700), ["folder/file"]),
        (lambda folder: folder.chmod(0o711), ["folder"]),
    ],
)
def test_only_real_changes_of_existing_files_are_reported(real, upper, apply, change, spared):
    change(shutil.copytree(real / "folder", upper / "folder"))
    assert apply() == (set(), spared)


def test_an_existing_folder_under_a_new_name_is_left_out(real, upper, apply):
    shutil.copytree(real / "folder", upper / "renamed")
    assert apply(real / "folder") == (set(), ["renamed/file"])


def test_checkpoints_without_weights_and_journals_of_existing_databases_are_left_out(real, upper, apply):
    shutil.copytree(real / "folder", upper / "folder")
    for name in ("folder/file-wal", "new", "new-wal"):
        (upper / name).write_text("rows")
    (upper / "weights.pt").write_text(NO_WEIGHTS)
    assert apply() == ({"new", "new-wal"}, ["folder/file-wal", "weights.pt"])


def test_a_new_file_does_not_replace_one_that_has_appeared_since(real, upper):
    (upper / "file").write_text("placeholder")
    changes = OverlayChanges({str(real): str(upper)}, [], "")
    (real / "file").write_text("real")
    changes.create_new_files()
    assert ((real / "file").read_text(), changes.spared) == ("real", [str(real / "file")])


def test_the_nearest_overlay_or_mount_decides_whether_a_path_is_covered():
    protection = Protection({"/a": "", "/a/mount/own": ""}, ["/a/mount"])
    paths = ["/a", "/a/file", "/a/mount/own/file", "/a/mount/file", "/ab", "/"]
    assert list(map(protection.covers, paths)) == [True] * 3 + [False] * 3
