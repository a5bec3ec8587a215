"""Archives of fixtures are reproducible, and unpack only regular files inside their folder."""

import os
import tarfile

import pytest

from tests.compat.archives import FIXTURES, list_releases, locate_fixtures, pack, unpack

FILES = {"b/.metadata": b"\x00\xff", "a.json": b"{}\r\n", f"b/rank=2,{'long' * 30}/empty": b""}


def write_files(folder, files):
    for name, data in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)
    return folder


def read_files(folder):
    return {file.relative_to(folder).as_posix(): file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def test_archive_keeps_names_and_contents_and_nothing_else(tmp_path):
    first = write_files(tmp_path / "first", FILES)
    second = write_files(tmp_path / "second", {"__pycache__/a.pyc": b"1", **dict(reversed(FILES.items()))})
    os.utime(second / "a.json", (1e9, 1e9))
    (second / "a.json").chmod(0o700)
    pack(first, tmp_path / "first.tar.xz")
    pack(second, tmp_path / "second.tar.xz")
    assert (tmp_path / "first.tar.xz").read_bytes() == (tmp_path / "second.tar.xz").read_bytes()
    with tarfile.open(tmp_path / "first.tar.xz") as reader:
        assert reader.getnames() == sorted(FILES)
        assert {(one.uid, one.uname, one.mtime) for one in reader} == {(0, "", 0)}
    unpack(tmp_path / "second.tar.xz", tmp_path / "unpacked")
    assert read_files(tmp_path / "unpacked") == FILES


def test_neither_an_archive_nor_a_folder_is_overwritten_by_mistake(tmp_path):
    archive = tmp_path / "release.tar.xz"
    pack(write_files(tmp_path / "release", FILES), archive)
    (tmp_path / "release/a.json").write_text("edited")
    before = read_files(tmp_path)
    with pytest.raises(FileNotFoundError, match="missing"):
        pack(tmp_path / "missing", archive)
    with pytest.raises(FileExistsError):
        unpack(archive, tmp_path / "release")
    assert read_files(tmp_path) == before


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "kind"), [("../outside", tarfile.REGTYPE), ("{}/outside", tarfile.REGTYPE), ("outside", tarfile.SYMTYPE)]
)
def test_member_that_could_leave_the_folder_is_rejected(name, kind, tmp_path):
    archive = tmp_path / "release.tar"
    member = tarfile.TarInfo(name.format(tmp_path))
    member.type = kind
    with tarfile.open(archive, "w") as writer:
        writer.addfile(member)
    with pytest.raises(ValueError, match="outside"):
        unpack(archive, tmp_path / "release")
    assert list(read_files(tmp_path)) == [archive.name]


def test_releases_have_archives_instead_of_loose_files():
    assert {path.name for path in FIXTURES.iterdir() if path.is_dir()} == {"corpus", "models"}
    assert locate_fixtures(list_releases()[0]) == locate_fixtures(list_releases()[0])
