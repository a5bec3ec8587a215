"""Output locations: a local folder, or a remote URL with a local staging folder.

Commands always write locally. For a URL, completed files are uploaded after each checkpoint, after each run of a sweep,
and when the command ends, even on failure. A command becomes the URL's writer only with its first upload, so one that
is refused changes nothing there. Messages name the staging folder, which becomes the URL once the last upload succeeds.
"""

from __future__ import annotations

import re
import shlex
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Literal

from simdist._src.base.errors import InputError, RunError, SimdistError
from simdist._src.base.files.block_files import is_part
from simdist._src.base.files.remote import (
    check_ownership,
    claim_url,
    get_basename,
    get_owner_token,
    identify_contents,
    is_url,
    list_local_files,
    open_url_folder,
    pull,
    push,
    push_file,
    take_ownership,
    translate_errors,
)
from simdist._src.base.files.remote_parts import RemoteFolder, link_folder, list_remote_parts, update_link
from simdist._src.base.machine.tempdirs import keep_tempdir, locked_tempdir
from simdist._src.base.url_redaction import redact, restore_data
from simdist._src.runs.storage.model_files import WEIGHTS_PATH
from simdist._src.runs.storage.output_folder import detect_folder_kind
from simdist._src.runs.storage.schemas import read_summary

#: the files needed to determine which runs of a sweep are finished, and which token budgets their losses call for
_STATUS_FILES = ("sweep.yaml", "scenario.yaml", "environment.json", "summary.json", "steps.parquet")


class OutputLocation:
    """A local results folder and the optional URL that it is uploaded to.

    Created by :func:`open_output` and :func:`open_results`.

    Attributes:
        folder: the local folder to write to; None lets the command choose.
        url: the upload destination; None if the results stay local.
    """

    def __init__(
        self, folder: Path | None, url: str | None = None, tell: Callable[[str], None] = lambda text: None
    ) -> None:
        self.folder = folder
        self.url = url
        self._tell = tell
        # names that still need uploading: runs of a sweep, or "." for the whole folder
        self._pending: set[str] = set()
        #: Whether the command must become the URL's writer before it uploads, and whether it has.
        self._is_exclusive = False
        self._is_owner = False
        #: The modification time and size of each file right after its download.
        self._downloaded: dict[Path, tuple[int, int]] = {}

    @property
    def local_folder(self) -> Path:
        """The local results folder; asserts that it is set, as it is for downloaded results or a given ``--out``."""
        assert self.folder is not None
        return self.folder

    def display(self, text: str | Path) -> str:
        """Return ``text`` with paths in the staging folder replaced by their URLs, with credentials redacted."""
        if self.url is None:
            return str(text)
        path, mark, query = redact(self.url).partition("?")
        local_path = re.escape(str(self.folder)) + r"((?:/[\w.,=+/-]*\w)?)"

        def locate(below: str) -> str:
            return f"{path.rstrip('/')}{below}{mark}{query}"

        in_command = rf"(?<=simdist resume )('?){local_path}\1"
        quoted = re.sub(in_command, lambda match: shlex.quote(locate(match[2])), str(text))
        return re.sub(local_path, lambda match: locate(match[1]), quoted)

    def publish(self, changed: Path) -> None:
        """Upload a completed result while the command runs; on failure, warn and retry with the next upload.

        Args:
            changed: a completed file or folder inside :attr:`folder`.
        """
        if self.url is None or self.folder is None:
            return
        whole = detect_folder_kind(self.folder) != "sweep"
        self._pending.add("." if whole else changed.relative_to(self.folder).parts[0])
        self._push_or_warn(mirror=True)

    def begin_writing(self) -> None:
        """Become the URL's writer and upload the run's settings, once it can no longer be refused."""
        if self.url is not None:
            self._pending.add(".")
            self._push_or_warn(mirror=False)  # the previous writer may have added a checkpoint since the download

    def _push_or_warn(self, *, mirror: bool) -> None:
        try:
            self.push(mirror=mirror)
        except SimdistError as error:
            keep_tempdir(self.local_folder.parent)  # the staging folder holds the only copy
            self._tell(f"{error}. Continuing; the upload is retried with the next results and at the end")

    def push(self, *, mirror: bool = True) -> None:
        """Upload all pending files.

        Args:
            mirror: also delete remote files that no longer exist locally.

        Raises:
            RunError: if the upload fails.
        """
        if self.url is None or self.folder is None or not self._pending:
            return
        update_link(self.folder, accepts_parts=False)
        if self._is_exclusive and not self._is_owner:
            take_ownership(self.url)
            self._is_owner = True
        check_ownership(self.url)
        skipped = set() if mirror else {path for path, _ in self._downloaded.items() & self._describe_files().items()}
        for name in sorted(self._pending):
            here = self.folder / name
            if here.is_dir():
                push(here, self.url, mirror=mirror, below=name, uploaded=list_remote_parts(here), skipped=skipped)
            elif here.is_file() and here not in skipped:
                push_file(here, self.url, below=name)
            self._pending.discard(name)
        update_link(self.folder, token=get_owner_token(self.url), accepts_parts=self._is_owner)

    def _describe_files(self) -> dict[Path, tuple[int, int]]:
        paths = (self.local_folder / name for name in list_local_files(self.local_folder))
        return {path: (status.st_mtime_ns, status.st_size) for path in paths for status in [path.stat()]}

    def _finish(self, *, is_refused: bool, wholly: bool) -> str:
        """Upload what the command has changed; return an error message, or an empty string on success."""
        has_begun = self._is_owner or self._pending
        if has_begun or not (is_refused or self._describe_files() == self._downloaded):
            if wholly:
                self.mark_all_pending()
            try:
                self.push(mirror=self._is_exclusive)
            except SimdistError as error:
                keep_tempdir(self.local_folder.parent)
                return f"{error}. The results are kept in {self.local_folder}"
        # Explicitly, because an earlier failure may have exempted the folder from cleanup.
        shutil.rmtree(self.local_folder.parent, ignore_errors=True)
        return ""

    def mark_all_pending(self) -> None:
        """Mark the whole folder as pending upload."""
        if self.folder is None or not self.folder.is_dir():
            return
        if detect_folder_kind(self.folder) == "run":
            self._pending = {"."}
        else:
            self._pending = {path.name for path in self.folder.iterdir() if not path.name.startswith(".")}


@contextmanager
def open_output(
    out: str | None, kind: Literal["run", "sweep"], tell: Callable[[str], None] = lambda text: None
) -> Iterator[OutputLocation]:
    """Yield the output location for new results, and upload them on exit if ``out`` is a URL.

    Args:
        out: the folder or URL given by ``--out``; None lets the command choose.
        tell: callback for messages to the user.

    Raises:
        InputError: if the URL is unusable or already holds other results.
        RunError: if the upload fails; the results are then kept locally.
    """
    if out is None or not is_url(out):
        yield OutputLocation(None if out is None else Path(out))
        return
    if out.startswith("memory:"):
        raise InputError(
            f"--out: got {out!r}, whose results would be lost when this command exits; expected another URL"
        )
    resuming = claim_url(out, kind)

    def prepare(folder: Path) -> None:
        if not resuming:
            return
        # Download only the status files of finished runs, but all files of the runs to be resumed.
        pull(out, folder, lambda name: name.rpartition("/")[2] in _STATUS_FILES)
        for point in folder.glob("*/scenario.yaml"):
            if read_summary(point.parent).get("status") != "done":
                pull(out, point.parent, below=point.parent.name)

    with _staged(out, tell, prepare, exclusive=True, wholly=kind == "run") as location:
        yield location


@contextmanager
def open_results(
    where: str, tell: Callable[[str], None] = lambda text: None, *, checkpoints: bool = False, parts: bool = True
) -> Iterator[OutputLocation]:
    """Yield a local copy of existing results at a URL, and upload changes on exit; a folder is used in place.

    Args:
        where: a folder or a URL.
        tell: callback for messages to the user.
        checkpoints: also download checkpoints and model weights, and mirror local deletions to the URL.
        parts: whether that includes the large tensors of checkpoints, which are otherwise read from the URL on demand.

    Raises:
        InputError: if the URL is unreadable or empty.
        RunError: if the upload fails; the changes are then kept locally.
    """
    if not is_url(where):
        yield OutputLocation(Path(where))
        return

    def holds_weights(name: str) -> bool:
        return "checkpoints" in name.split("/") or f"/{name}".endswith(f"/{WEIGHTS_PATH}")

    def is_wanted(name: str) -> bool:
        return not holds_weights(name) or (checkpoints and (parts or not is_part(name.rpartition("/")[2])))

    prepare = partial(pull, where, wanted=is_wanted)
    with _staged(where, tell, prepare, exclusive=checkpoints, wholly=True) as location:
        yield location


def open_run(
    out: str | None, tell: Callable[[str], None], *, resumes: bool, parts: bool
) -> AbstractContextManager[OutputLocation]:
    """Return :func:`open_results` with checkpoints if ``resumes`` and a URL holds a run, else :func:`open_output`."""
    if resumes and out is not None and is_url(out) and identify_contents(out) == "run":
        return open_results(out, tell, checkpoints=True, parts=parts)
    return open_output(out, "run", tell)


@contextmanager
def open_all_results(
    where: Sequence[str], out: Path | None, tell: Callable[[str], None] = lambda text: None
) -> Iterator[tuple[list[Path], Callable[[str | Path], str]]]:
    """Open several result folders or URLs like :func:`open_results`.

    Yields their local folders, and a function that replaces local paths in a text by the URLs they came from.

    Args:
        out: the output folder; required if there are several locations and any is a URL.

    Raises:
        InputError: as :func:`open_results`, or if ``out`` is required but missing.
        RunError: as :func:`open_results`.
    """
    if len(where) > 1 and out is None and any(map(is_url, where)):
        raise InputError(f"got {len(where)} locations, some of them URLs, without --out; expected --out DIR")
    with ExitStack() as stack:
        locations = [stack.enter_context(open_results(each, tell)) for each in where]

        def shown(text: str | Path) -> str:
            for location in locations:
                text = location.display(text)
            return str(text)

        yield [location.local_folder for location in locations], shown


@contextmanager
def _staged(
    url: str, tell: Callable[[str], None], prepare: Callable[[Path], object], *, exclusive: bool, wholly: bool
) -> Iterator[OutputLocation]:
    """Yield a temporary staging folder for a URL and upload it on exit; keep the folder if the upload fails.

    Args:
        prepare: downloads what the command needs to the given folder.
        exclusive: whether the command trains, and so takes the URL over and removes what it has deleted locally.
        wholly: whether all of the folder is uploaded on exit, and not only what was published.
    """
    with locked_tempdir() as temp_dir:
        # keep the URL's base name, because tables name runs by their folder
        location = OutputLocation(temp_dir / (get_basename(url) or "results"), url, tell)
        location._is_exclusive = exclusive
        prepare(location.local_folder)
        location._downloaded = location._describe_files()
        remote = None
        if exclusive and wholly:  # a sweep copies checkpoints between its runs, so they must be whole on its disk
            with translate_errors(url, "read", InputError):
                remote = RemoteFolder(restore_data(url), open_url_folder(url).read_owner(), PurePosixPath())
        try:
            with link_folder(location.local_folder, remote):
                yield location
        except BaseException as error:
            failure = location._finish(is_refused=isinstance(error, InputError), wholly=wholly)
            if isinstance(error, (SimdistError, KeyboardInterrupt)):
                rebuild = error.with_message if isinstance(error, SimdistError) else type(error)
                message = f"{error}\n{failure}".strip() if failure else location.display(str(error))
                raise rebuild(message) from error
            if failure:
                tell(failure)
            raise
        if failure := location._finish(is_refused=False, wholly=wholly):
            raise RunError(failure)
