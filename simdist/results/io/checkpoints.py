"""``checkpoints/step-00000040/``: all that a run needs to go on after that step, whole or not there.

========================= ==============================================================================
``manifest.json``         version of this format, step, whose run it is, the clock, size and sha256 of each file
``block-0.pt``, ...       states of some workers (:mod:`simdist.engines.checkpoint_state`); opaque here
``steps.parquet``         the rows so far
``diagnostics.parquet``   the rows so far
``program.json``          the steps so far, which give ledger, times and trace again
========================= ==============================================================================

A checkpoint is written to a hidden folder, brought to the disk, and renamed. So a run that is killed at any moment
leaves whole checkpoints; should the disk lose bytes later on, sizes and hashes tell. A torn checkpoint is passed over
for the one before. One that is whole but of another run, or of an unknown format, ends the attempt: there
is progress in it that a new start would throw away.
"""

from __future__ import annotations

import hashlib
import json
import shutil
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from simdist.compat.checkpoint_manifests import OLD_FORMATS, upgrade_manifest
from simdist.credentials import redact_data
from simdist.errors import InputError
from simdist.results.io.atomic import WRITING, discard, folder_aside, sync, write_whole
from simdist.results.io.program_file import Recording, read_program, write_program
from simdist.results.io.recorder import read_rows, write_diagnostics, write_steps

#: the format that is written; :mod:`simdist.compat` migrates earlier ones
FORMAT = 4
FOLDER = "checkpoints"
_MANIFEST = "manifest.json"
_BLOCK = "block-{}.pt"


class Torn(InputError):
    """A checkpoint that has lost some of what was written."""


@dataclass(frozen=True)
class Recorded:
    """What a run has recorded up to a step.

    Attributes:
        steps, diagnostics: rows of the run folder's tables.
        program: what was asked for until then.
    """

    steps: list[dict[str, Any]]
    diagnostics: list[dict[str, Any]]
    program: Recording


@dataclass(frozen=True)
class Checkpoint:
    """A checkpoint whose files have been read and found to be those that were written.

    Attributes:
        step: after which it was written.
        scenario: of the run that wrote it, as plain data.
        code: users' files that it ran, by path, with their sha256.
        clock: state of the virtual clock.
        wall_seconds: how long the run had taken.
        blocks: workers (first, end) and bytes of every block.
        format: the version in which it was written.
    """

    folder: Path
    step: int
    scenario: dict[str, Any]
    code: dict[str, str]
    clock: dict[str, Any]
    wall_seconds: float
    blocks: list[tuple[range, bytes]]
    recorded: Recorded
    format: int = FORMAT

    def priced_otherwise(self) -> InputError:
        """Return the error of a run whose steps so far take other times than they did."""
        return InputError(
            f"checkpoint {self.folder}: the {self.step} steps so far take other times than when it was written; "
            "expected the same version of simdist (see environment.json), and the files that network and compute name "
            "(traces, profiles) as they were"
        )


class Checkpoints:
    """The checkpoints of one run.

    Args:
        run: the run folder.
        scenario: of the run as it goes on, as plain data.
        code: users' files that it runs, by path, with their sha256.
        keep: how many of the latest to keep.
        readable: raises InputError for a block's bytes that cannot be read.

    Raises:
        InputError: when the folder for them is a link.
    """

    def __init__(
        self,
        run: Path,
        scenario: dict[str, Any],
        code: dict[str, str],
        keep: int,
        readable: Callable[[bytes], object] = lambda data: None,
    ) -> None:
        self.folder = run / FOLDER
        if self.folder.is_symlink():
            raise InputError(
                f"got {str(self.folder)!r}, which is a link; expected a folder, as old checkpoints are deleted "
                "there: what the link leads to may be somebody else's"
            )
        self._scenario = scenario
        self._code = code
        self._keep = keep
        self._readable = readable

    def write(
        self,
        step: int,
        clock: dict[str, Any],
        wall_seconds: float,
        blocks: Iterable[tuple[range, bytes]],
        recorded: Recorded,
    ) -> None:
        """Write a checkpoint; then delete the oldest ones, and later ones, which are of a try that was taken back.

        Args:
            blocks: taken one after the other, so that only one need be in memory.

        Raises:
            OSError: when it cannot be written, for want of space say; earlier ones are untouched.
        """
        self.folder.mkdir(parents=True, exist_ok=True)
        for stale in self.folder.glob(f".step-*{WRITING}"):
            discard(stale)
        target = self.folder / f"step-{step:08d}"
        with folder_aside(target) as draft:
            workers = []
            for number, (block, data) in enumerate(blocks):
                write_whole(draft / _BLOCK.format(number), data)
                workers.append([block.start, block.stop])
            write_steps(draft / "steps.parquet", recorded.steps)
            write_diagnostics(draft / "diagnostics.parquet", recorded.diagnostics)
            write_program(draft / "program.json", recorded.program)
            files = {path.name: _describe(path) for path in sorted(draft.iterdir())}
            manifest = {
                "format": FORMAT,
                "step": step,
                "scenario": redact_data(self._scenario),
                "code": self._code,
                "clock": clock,
                "wall_seconds": wall_seconds,
                "workers": workers,
                "files": files,
            }
            write_whole(draft / _MANIFEST, (json.dumps(manifest, indent=1) + "\n").encode())
            for name in files:
                sync(draft / name)
            sync(draft)
        sync(self.folder)
        found = self._found()
        now = found.index(target) + 1
        for old in (*found[now:], *found[: max(0, now - self._keep)]):
            shutil.rmtree(old, ignore_errors=True)

    def latest(self, tell: Callable[[str], None]) -> Checkpoint | None:
        """Return the latest whole checkpoint, or None.

        Args:
            tell: hears why a later one is passed over.

        Raises:
            InputError: if its format is unknown.
        """
        folder = None
        for folder in reversed(self._found()):
            try:
                return self._read(folder)
            except (Torn, OSError) as error:
                tell(f"checkpoint {folder} is passed over: {error}")
        if folder is not None:
            tell("no checkpoint is left: starting again from step 1")
        return None

    def _found(self) -> list[Path]:
        return sorted(
            path for path in self.folder.glob("step-" + "[0-9]" * 8) if path.is_dir() and not path.is_symlink()
        )

    def _read(self, folder: Path) -> Checkpoint:
        manifest = _manifest(folder)
        for name, (size, digest) in manifest["files"].items():
            path = folder / name
            got = _describe(path) if path.is_file() else None
            if got != [size, digest]:
                what = "is missing" if got is None else f"has {got[0]} bytes with another hash than was written"
                raise Torn(f"it is torn: {name} {what}; expected {size} bytes")
        blocks = [
            (range(first, end), (folder / _BLOCK.format(number)).read_bytes())
            for number, (first, end) in enumerate(manifest["workers"])
        ]
        try:
            recorded = Recorded(
                read_rows(folder / "steps.parquet"),
                read_rows(folder / "diagnostics.parquet"),
                read_program(folder / "program.json"),
            )
            for _, data in blocks:
                self._readable(data)
        except InputError as error:
            raise Torn(f"it is whole, but {error}") from error
        told = {key: manifest[key] for key in ("step", "scenario", "code", "clock", "wall_seconds", "format")}
        return Checkpoint(folder, blocks=blocks, recorded=recorded, **told)


def _manifest(folder: Path) -> dict[str, Any]:
    """Read a manifest.

    Raises:
        Torn: when it is missing or damaged.
        InputError: when it is of a format that this version does not know.
    """
    path = folder / _MANIFEST
    if not path.is_file():
        raise Torn(f"it is torn: {_MANIFEST} is missing")
    try:
        manifest: Any = json.loads(path.read_text(encoding="utf-8"))
        if (format := manifest["format"]) in (*OLD_FORMATS, FORMAT):
            manifest = upgrade_manifest(manifest, folder)
            for key, kind in _KINDS.items():
                if not isinstance(manifest[key], kind):
                    raise TypeError(f"{key} is {type(manifest[key]).__name__}, expected {kind.__name__}")
    except InputError:
        raise
    except (ValueError, KeyError, TypeError) as error:
        raise Torn(f"it is torn: {_MANIFEST} is damaged ({type(error).__name__}: {error})") from error
    if format not in (*OLD_FORMATS, FORMAT):
        raise InputError(
            f"got the checkpoint {str(folder)!r} of format {format!r}, expected {FORMAT}: another version of simdist "
            "wrote it. Nothing was changed; resume with the version in environment.json, or run the scenario anew"
        )
    found: dict[str, Any] = manifest
    return found


_KINDS: dict[str, type] = {"step": int, "wall_seconds": float, "workers": list}
_KINDS |= dict.fromkeys(("scenario", "code", "clock", "files"), dict)


def _describe(path: Path) -> list[int | str]:
    """Return a file's size and sha256."""
    data = path.read_bytes()
    return [len(data), hashlib.sha256(data).hexdigest()]
