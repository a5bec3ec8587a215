"""Store each release's fixtures as one archive, ``fixtures/COMMIT.tar.xz``, and unpack them for the tests.

    python -m tests.compat.archives pack COMMIT      # from build/fixtures/COMMIT
    python -m tests.compat.archives unpack COMMIT    # to build/fixtures/COMMIT, to read or extend them

The other files in ``fixtures/`` are inputs that stored runs of several releases name by their path.
"""

import argparse
import io
import tarfile
import tempfile
from contextlib import ExitStack
from functools import cache
from pathlib import Path

FIXTURES = Path(__file__).resolve().parent / "fixtures"
DRAFTS = FIXTURES.parents[2] / "build" / "fixtures"
SUFFIX = ".tar.xz"
#: The temporary folders of this process, which ``conftest.py`` removes.
UNPACKED = ExitStack()


def list_releases() -> list[str]:
    """Return the commits that have an archive, in alphabetical order."""
    return sorted(archive.name.removesuffix(SUFFIX) for archive in FIXTURES.glob(f"*{SUFFIX}"))


def pack(folder: Path, archive: Path) -> None:
    """Write the files in ``folder`` to ``archive``, whose bytes depend only on their names and contents."""
    files = [path.relative_to(folder) for path in folder.rglob("*") if path.is_file()]
    names = sorted(file.as_posix() for file in files if "__pycache__" not in file.parts)
    if not names:
        raise FileNotFoundError(f"{folder} has no files to pack")
    with tarfile.open(archive, "w:xz", format=tarfile.GNU_FORMAT) as writer:
        for name in names:
            data = (folder / name).read_bytes()
            member = tarfile.TarInfo(name)  # has a fixed owner, mode and time
            member.size = len(data)
            writer.addfile(member, io.BytesIO(data))


def unpack(archive: Path, folder: Path) -> None:
    """Write the files of ``archive`` to the new folder ``folder``.

    Raises:
        ValueError: if a member is not a regular file inside the folder.
    """
    with tarfile.open(archive) as reader:
        folder.mkdir(parents=True)
        for member in reader:
            name = Path(member.name)
            if not member.isfile() or name.anchor or ".." in name.parts:
                raise ValueError(f"{archive}: {member.name} is not a regular file inside the archive's folder")
            file = folder / name
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(reader.extractfile(member).read())


@cache
def locate_fixtures(release: str) -> Path:
    """Return the folder ``.../COMMIT`` with a release's fixtures. Tests share it, so copy whatever you change.

    Each process unpacks its own temporary copy on first use, so this works during collection and needs no lock.
    """
    parent = Path(UNPACKED.enter_context(tempfile.TemporaryDirectory(prefix="simdist-fixtures-"))).resolve()
    unpack(FIXTURES / f"{release}{SUFFIX}", parent / release)
    return parent / release


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("action", choices=["pack", "unpack"])
    parser.add_argument("commit")
    arguments = parser.parse_args()
    folder = DRAFTS / arguments.commit
    archive = FIXTURES / f"{arguments.commit}{SUFFIX}"
    if arguments.action == "pack":
        pack(folder, archive)
    else:
        unpack(archive, folder)


if __name__ == "__main__":
    main()
