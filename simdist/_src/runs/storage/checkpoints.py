"""Atomic checkpoints such as ``checkpoints/step-00000040/``, which hold the state needed to resume a run.

========================= ==============================================================================
``manifest.json``         format version, step, scenario, clock state, and the size and sha256 of each file
``block-0.pt``, ...       worker state per block (:mod:`simdist._src.engines.checkpoint_state`); opaque here
``part-SHA256.bin``, ...  the large tensors of all blocks, each once (:mod:`simdist._src.base.files.block_files`)
``steps.parquet``         the rows so far
``diagnostics.parquet``   the rows so far
``program.json``          the recorded operations, from which ledger, times and trace are rebuilt
========================= ==============================================================================

A checkpoint is written to a hidden folder, fsynced and renamed, so a killed run leaves only complete checkpoints. Later
corruption is detected by sizes and hashes, and a corrupt checkpoint is skipped in favor of the previous one. An intact
checkpoint from another run or in an unknown format is an error, because restarting would discard its progress.
"""

from __future__ import annotations

import json
import math
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError, RunError
from simdist._src.base.files.block_files import BLOCK_FILE, FileDigest, StoredBlock, digest_file, is_part
from simdist._src.base.files.folder_format import FORMAT_KEY, FORMAT_VERSION, read_json_or_empty
from simdist._src.base.files.remote_parts import RemoteFolder, RemoteParts, find_remote_folder, link_folder
from simdist._src.base.url_redaction import redact_data
from simdist._src.runs.storage.atomic import TEMP_SUFFIX, atomic_folder, remove_path, sync, write_whole
from simdist._src.runs.storage.migration.steps import upgrade_manifest
from simdist._src.runs.storage.numerics import TIMING_REVISION
from simdist._src.runs.storage.operation_log import Recording, read_program, write_program
from simdist._src.runs.storage.recorder import read_rows, write_diagnostics, write_steps

#: current format version; :mod:`simdist._src.runs.storage.migration` migrates older ones
FORMAT = 6
#: The format of runs that pad the stacks of all optimizers.
PADDED_FORMAT = 5
_READABLE_FORMATS = range(1, FORMAT + 1)
FOLDER = "checkpoints"
_MANIFEST = "manifest.json"


class CorruptCheckpointError(InputError):
    """A checkpoint is incomplete or corrupt."""


@dataclass(frozen=True)
class RunHistory:
    """The metrics and operations that a run has recorded up to a step.

    Attributes:
        steps, diagnostics: rows of ``steps.parquet`` and ``diagnostics.parquet``.
        program: the recorded compute and communication operations.
    """

    steps: list[dict[str, Any]]
    diagnostics: list[dict[str, Any]]
    program: Recording


@dataclass(frozen=True)
class Checkpoint:
    """A loaded checkpoint whose files have been verified against its manifest.

    Attributes:
        step: the step after which the checkpoint was written.
        scenario: the run's scenario, as plain data.
        code: path -> sha256 of each user source file that the run executed.
        clock: state of the simulated clock.
        wall_seconds: the run's wall-clock time so far.
        blocks: (range of workers, their serialized state) for each block. Stored ones are read on demand.
        format: the format version in which the checkpoint was written.
        timing_revision: the revision of the timing model that ``clock`` comes from.
        needs_restacking: whether the migration must convert the states before an engine can load them.
    """

    folder: Path
    step: int
    scenario: dict[str, Any]
    code: dict[str, str]
    clock: dict[str, Any]
    wall_seconds: float
    blocks: Sequence[tuple[range, bytes | StoredBlock]]
    recorded: RunHistory
    format: int = FORMAT
    timing_revision: int = TIMING_REVISION
    needs_restacking: bool = False

    @property
    def pads_stacks(self) -> bool:
        """Whether the states hold the all-zero matrices that pad the stacks of built-in optimizers."""
        return self.format <= PADDED_FORMAT


class CheckpointManager:
    """Reads, writes and prunes the checkpoints of one run.

    Args:
        run: the run folder.
        scenario: the run's current scenario, as plain data.
        code: path -> sha256 of each user source file that the run executes.
        keep: the number of most recent checkpoints to keep.
        readable: callback that raises InputError if a block cannot be loaded.
        padded: whether the run pads the stacks of all optimizers.
        pinned: the steps whose checkpoints are kept in addition to the most recent ones.

    Raises:
        InputError: if the checkpoint folder is a symlink.
    """

    def __init__(
        self,
        run: Path,
        scenario: dict[str, Any],
        code: dict[str, str],
        keep: int,
        readable: Callable[[StoredBlock], object] = lambda data: None,
        padded: bool = False,
        pinned: Sequence[int] = (),
    ) -> None:
        self.folder = run / FOLDER
        if self.folder.is_symlink():
            raise InputError(
                f"got {str(self.folder)!r}, which is a symlink; expected a real folder, because old checkpoints are "
                "deleted from it and the link may point to someone else's files"
            )
        self._scenario = scenario
        self._code = code
        self._keep = keep
        self._pinned = {*map(self._locate, pinned)}
        self._readable = readable
        self._format = PADDED_FORMAT if padded else FORMAT

    def write(
        self,
        step: int,
        clock: dict[str, Any],
        wall_seconds: float,
        write_states: Callable[[Path], Sequence[tuple[range, StoredBlock]]],
        recorded: RunHistory,
        spared: int = 0,
        publish: Callable[[], None] = lambda: None,
    ) -> None:
        """Write a checkpoint that is whole on this disk or at the run's URL, and then remove those that it replaces.

        Args:
            write_states: stores the workers' states in the given folder, and returns where each range of workers is.
            spared: also keep the newest checkpoint up to this step.
            publish: uploads the run's folder. It is called if actors have stored parts at the URL, to complete them.

        Raises:
            OSError: if writing fails, for example on a full disk. Earlier checkpoints are left untouched.
        """
        self.folder.mkdir(parents=True, exist_ok=True)
        for stale in self.folder.glob(f".step-*{TEMP_SUFFIX}"):
            remove_path(stale)
        target = self._locate(step)
        scenario = {FORMAT_KEY: FORMAT_VERSION, **redact_data(self._scenario)}
        fields = {"step": step, "scenario": scenario, "code": self._code, "clock": clock}
        store = partial(self._store, target, {**fields, "wall_seconds": wall_seconds}, write_states, recorded)
        remote = find_remote_folder(target)
        store(remote)
        if remote is not None and not self.is_local(step):
            publish()
            if not _is_whole(target):  # the URL has the parts but not the rest, so collect everything here
                shutil.rmtree(target)
                store(replace(remote, accepts_parts=False))
        self._prune(target, min(spared, step))

    def remove(self, step: int) -> None:
        """Remove the checkpoint of ``step``, if there is one."""
        shutil.rmtree(self._locate(step), ignore_errors=True)

    def is_local(self, step: int) -> bool:
        """Return whether the checkpoint of ``step`` has all its files on this disk."""
        return all((self._locate(step) / name).exists() for name in _list_files(self._locate(step)))

    def _locate(self, step: int) -> Path:
        return self.folder / f"step-{step:08d}"

    def _store(
        self,
        target: Path,
        fields: dict[str, Any],
        write_states: Callable[[Path], Sequence[tuple[range, StoredBlock]]],
        recorded: RunHistory,
        remote: RemoteFolder | None,
    ) -> None:
        with atomic_folder(target) as draft, link_folder(draft, remote):
            write_steps(draft / "steps.parquet", recorded.steps)
            write_diagnostics(draft / "diagnostics.parquet", recorded.diagnostics)
            write_program(draft / "program.json", recorded.program)
            files = {path.name: digest_file(path) for path in sorted(draft.iterdir())}
            for name in files:
                sync(draft / name)
            blocks = write_states(draft)
            files |= {name: digest for _, block in blocks for name, digest in block.files.items()}
            manifest = {
                "format": self._format,
                "timing_revision": TIMING_REVISION,
                **fields,
                "workers": [[workers.start, workers.stop] for workers, _ in blocks],
                "parts": [block.parts for _, block in blocks],
                "files": files,
            }
            write_whole(draft / _MANIFEST, (json.dumps(manifest, indent=1) + "\n").encode())
            sync(draft)
        sync(self.folder)

    def _prune(self, newest: Path, spared: int) -> None:
        """Remove what precedes the ``keep`` newest whole checkpoints, and later ones from an abandoned attempt."""
        folders = self._list_folders()
        end = folders.index(newest) + 1
        whole = [newest, *islice(filter(_is_whole, reversed(folders[: end - 1])), self._keep - 1)]
        first = folders.index(whole[-1]) if len(whole) == self._keep else 0
        kept = next(filter(_is_whole, reversed(self._list_folders(spared))), None)
        for old in (*folders[end:], *(folder for folder in folders[:first] if folder not in self._pinned)):
            if old != kept:
                shutil.rmtree(old, ignore_errors=True)

    def latest(self, tell: Callable[[str], None]) -> Checkpoint | None:
        """Return the latest intact checkpoint, or None.

        Args:
            tell: callback that receives a message for each skipped checkpoint.

        Raises:
            InputError: if the checkpoint has an unknown format.
        """
        folder = None
        for folder in reversed(self._list_folders()):
            try:
                return self._read(folder)
            except (CorruptCheckpointError, OSError) as error:
                tell(f"skipping checkpoint {folder}: {error}")
        if folder is not None:
            tell("no usable checkpoint is left: restarting from step 1")
        return None

    def iter_earlier(self, step: int) -> Iterator[Checkpoint]:
        """Yield the intact checkpoints before ``step``, newest first."""
        for folder in reversed(self._list_folders(step - 1)):
            with suppress(CorruptCheckpointError, OSError):
                yield self._read(folder)

    def _list_folders(self, last: float = math.inf) -> list[Path]:
        """Return the checkpoint folders up to step ``last``, oldest first."""
        folders = (path for path in self.folder.glob("step-" + "[0-9]" * 8) if path.is_dir() and not path.is_symlink())
        return sorted(path for path in folders if int(path.name.removeprefix("step-")) <= last)

    def _read(self, folder: Path) -> Checkpoint:
        manifest = _read_manifest(folder)
        remote = find_remote_folder(folder)
        absent = [name for name in manifest["files"] if is_part(name) and not (folder / name).exists()]
        sizes = remote.list_sizes() if remote and absent else {}
        uploaded = {}
        for name, (size, digest) in manifest["files"].items():
            path = folder / name
            got = digest_file(path) if path.is_file() else None
            if got is None and is_part(name) and sizes.get(name, -1) in (size, None):
                uploaded[name] = FileDigest(size, digest)  # whoever reads it checks its hash
                continue
            if got != (size, digest):
                problem = "is missing" if got is None else f"has {got[0]} bytes and a different hash"
                raise CorruptCheckpointError(f"it is corrupt: {name} {problem}; expected {size} bytes")
        blocks = _list_blocks(folder, manifest)
        if remote and uploaded:
            contents = RemoteParts(remote, uploaded)
            blocks = [(workers, replace(block, contents=contents)) for workers, block in blocks]
        try:
            recorded = RunHistory(
                read_rows(folder / "steps.parquet"),
                read_rows(folder / "diagnostics.parquet"),
                read_program(folder / "program.json"),
            )
            for _, data in blocks:
                self._readable(data)
        except InputError as error:
            raise CorruptCheckpointError(f"its files are intact, but {error}") from error
        keys = ["step", "scenario", "code", "clock", "wall_seconds", "format", "needs_restacking", "timing_revision"]
        fields = {key: manifest[key] for key in keys}
        return Checkpoint(folder, blocks=blocks, recorded=recorded, **fields)


def has_padded_states(run: Path, replicas: int, shards: int) -> bool:
    """Return whether the states of a run's latest checkpoint keep their padded stacks on the given mesh.

    A schedule may keep stacks anywhere in its state, so they stay padded until another mesh has them resharded anyway.
    """
    for folder in sorted(run.glob(f"{FOLDER}/step-*"), reverse=True):
        with suppress(InputError, KeyError, TypeError):  # a damaged checkpoint is reported when it is loaded
            manifest = _read_manifest(folder)
            mesh = manifest["scenario"]["mesh"]
            is_resharded = (mesh["replicas"], mesh["shards"]) != (replicas, shards)
            return manifest["needs_restacking"] or (manifest["format"] <= PADDED_FORMAT and not is_resharded)
    return False


def _list_files(folder: Path) -> list[str]:
    """Return the names of all files of a checkpoint, as far as its manifest can be read."""
    return [_MANIFEST, *read_json_or_empty(folder / _MANIFEST).get("files", ())]


def _is_whole(folder: Path) -> bool:
    """Return whether all files of a checkpoint are on this disk, or are confirmed to be at the run's URL."""
    names = _list_files(folder)
    if all((folder / name).exists() for name in names):
        return True
    remote = find_remote_folder(folder)
    with suppress(RunError):
        return remote is not None and remote.accepts_parts and remote.list_sizes().keys() >= {*names}
    return False


def _damaged_manifest_error(error: Exception) -> CorruptCheckpointError:
    return CorruptCheckpointError(f"it is corrupt: {_MANIFEST} is damaged ({type(error).__name__}: {error})")


def _read_manifest(folder: Path) -> dict[str, Any]:
    """Read and validate a manifest, upgrading older formats.

    Raises:
        CorruptCheckpointError: if the manifest is missing or damaged.
        InputError: if its format is unknown to this version.
    """
    path = folder / _MANIFEST
    if not path.is_file():
        raise CorruptCheckpointError(f"it is corrupt: {_MANIFEST} is missing")
    try:
        manifest: dict[str, Any] = json.loads(path.read_text(encoding="utf-8"))
        if (format := manifest["format"]) in _READABLE_FORMATS:
            manifest = upgrade_manifest(manifest, folder)
            for key, kind in _MANIFEST_TYPES.items():
                if not isinstance(manifest[key], kind):
                    raise TypeError(f"{key} is {type(manifest[key]).__name__}, expected {kind.__name__}")
    except InputError:
        raise
    except (ValueError, KeyError, TypeError) as error:
        raise _damaged_manifest_error(error) from error
    if format not in _READABLE_FORMATS:
        raise InputError(
            f"got the checkpoint {str(folder)!r} of format {format!r}, expected {FORMAT}: another version of simdist "
            "wrote it. Nothing was changed; resume with the version in environment.json, or rerun the scenario"
        )
    return manifest


_MANIFEST_TYPES: dict[str, type] = {"step": int, "timing_revision": int, "wall_seconds": float, "workers": list}
_MANIFEST_TYPES |= dict.fromkeys(("scenario", "code", "clock", "files"), dict)


def _list_blocks(folder: Path, manifest: dict[str, Any]) -> list[tuple[range, StoredBlock]]:
    """Return each range of workers with its block, or raise CorruptCheckpointError if the manifest lacks its files."""
    blocks = []
    try:
        for number, (first, end) in enumerate(manifest["workers"]):
            name = BLOCK_FILE.format(number)
            parts = [(int(offset), part) for offset, part in manifest["parts"][number]] if "parts" in manifest else []
            files = {file: FileDigest(*manifest["files"][file]) for file in (name, *(part for _, part in parts))}
            offsets = [0, *(offset for offset, _ in parts), files[name].size]
            if offsets != sorted(offsets) or any(Path(file).name != file for file in files):
                raise ValueError(f"the parts of {name} are out of order or outside the folder")
            blocks.append((range(first, end), StoredBlock(folder, name, parts, files)))
    except (ValueError, LookupError, TypeError) as error:
        raise _damaged_manifest_error(error) from error
    return blocks
