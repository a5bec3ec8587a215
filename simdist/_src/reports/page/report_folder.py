"""The folder of a report: its choice, its lock, and the replacement of the earlier report as a whole."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path
from urllib.parse import unquote

from simdist._src.base.errors import InputError
from simdist._src.base.files.folder_format import RUNGS_FOLDER
from simdist._src.base.machine.locks import holds_lock
from simdist._src.reports.figures.comparison import FIGURE_BUILDERS
from simdist._src.reports.figures.style import FORMATS
from simdist._src.runs.storage.atomic import TEMP_SUFFIX, replace_files, was_replacing
from simdist._src.runs.storage.output_folder import lock_folder

PAGE = "report.html"
FIGURES = "figures"
#: The table that ``--latex`` prints, which every report keeps beside its figures.
LATEX_FILE = "paper_table.tex"
#: Seconds to wait for the folder's lock. Another report holds it for less; a command that trains, for much longer.
LOCK_SECONDS = 5.0

_GENERATOR_TAG = '<meta name="generator" content="simdist report">'
#: The page of a folder that has only some figures, which marks them as simdist's.
_PLACEHOLDER = (
    f"<!doctype html>{_GENERATOR_TAG}<p>This report was not finished. <code>simdist report</code> writes all of it."
)
#: The figures that ``--figure`` or an earlier release may have written, and that a new report makes stale.
_USUAL_FIGURES = (*FIGURE_BUILDERS, "shared_time_vs_bandwidth", "computing_vs_bandwidth")
_TABLE_FILES = (LATEX_FILE, "tables.md", "bandwidths.md", "utilisation.csv", "step_vs_bandwidth.csv")


def choose_report_folder(paths: Sequence[Path], out: Path | None) -> Path:
    """Return the report's folder: ``out`` if given, else the only path, else the paths' nearest common parent.

    Raises:
        InputError: if that is a file or the file system root, or the report would overwrite a symlink or a file that
            simdist did not write.
    """
    folder = out or (paths[0] if len(paths) == 1 else Path(os.path.commonpath([path.resolve() for path in paths])))
    if folder.exists() and not folder.is_dir():
        raise InputError(f"{folder} is a file; expected a folder for the report: choose another --out")
    if folder.resolve() == Path(folder.anchor or "/").resolve():
        raise InputError(
            "the only folder that these runs share is the file system root; choose a folder with --out DIR"
        )
    page = folder / PAGE
    figures = [path for path in folder.glob(f"{FIGURES}/*") if not path.name.endswith(TEMP_SUFFIX)]
    for place in (page, folder / FIGURES, *figures):
        if place.is_symlink():  # a folder from someone else could link to the user's files
            raise InputError(f"{place} is a symlink, and its target would be overwritten; choose another --out")
    others = [page] if page.exists() else [] if was_replacing(page) else figures
    if others and not _read_page(folder):
        raise InputError(f"{others[0]} was not written by `simdist report`; move it away, or choose another --out")
    return folder


def choose_rung_folder(folder: Path, name: str) -> Path:
    """Return the folder for the report of one rung. Raise InputError as :func:`choose_report_folder` does."""
    own = folder / RUNGS_FOLDER / name
    if own.is_symlink() or own.parent.is_symlink():  # a folder from someone else could link to the user's files
        raise InputError(f"{own} is behind a symlink, and its target would be overwritten; choose another --out")
    return choose_report_folder([], own)


@contextmanager
def lock_report_folder(folder: Path) -> Iterator[None]:
    """Create and lock a report's folder, unless this thread holds its lock already.

    Raises:
        InputError: if it cannot be created, or another process keeps it locked.
    """
    with _translate_errors(folder):
        folder.mkdir(parents=True, exist_ok=True)
    with nullcontext() if holds_lock(folder) else lock_folder(folder, LOCK_SECONDS):
        yield


def replace_report(folder: Path, files: Mapping[Path, bytes], exports: Mapping[Path, bytes] = {}) -> Path:
    """Replace the report in ``folder``, and return its page. The user's own files stay.

    Args:
        files: the contents of the page, tables and figures, including those of the rungs.
        exports: further files that belong to the report, in any folder.

    Raises:
        InputError: if that fails. The earlier report is then unchanged.
    """
    with _translate_errors(folder), ExitStack() as locks:
        locks.enter_context(lock_report_folder(folder))
        rungs = {path.parent for path in files if path.name == PAGE} - {folder}
        folders = [*sorted(rungs | _find_linked_rungs(folder)), folder]
        for report in folders:
            locks.enter_context(lock_report_folder(report))
        earlier = dict.fromkeys(path for report in folders for path in _list_report_files(report))
        # The pages come last, so that none is ever beside the tables of another.
        ranks = {report / PAGE: rank for rank, report in enumerate(folders, 1)}
        changes = sorted({**earlier, **files, **exports}.items(), key=lambda item: ranks.get(item[0], 0))
        replace_files({path.parent.resolve() / path.name: data for path, data in changes})  # --csv may be figures/
    return folder / PAGE


def add_figures(folder: Path, files: Mapping[Path, bytes]) -> None:
    """Write some figures to a report's folder, all or none. Raise InputError if that fails."""
    with _translate_errors(folder), lock_report_folder(folder):
        page = folder / PAGE
        replace_files(files if page.exists() else {**files, page: _PLACEHOLDER.encode()})


@contextmanager
def _translate_errors(folder: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise InputError(f"cannot write the report to {folder}: {error}; choose another folder with --out") from error


def _read_page(folder: Path) -> str:
    """Return the page in ``folder``, or an empty string unless simdist wrote one."""
    try:
        text = (folder / PAGE).read_text(encoding="utf-8", errors="replace")
    except FileNotFoundError, NotADirectoryError, IsADirectoryError:
        return ""
    return text if _GENERATOR_TAG in text else ""


def _find_linked_rungs(folder: Path) -> set[Path]:
    """Return the folders of the rungs' reports that the page in ``folder`` links to, other than through symlinks."""
    names = {*map(unquote, re.findall(rf'href="{RUNGS_FOLDER}/([^"/]+)/{PAGE}"', _read_page(folder)))}
    return {
        report
        for report in folder.glob(f"{RUNGS_FOLDER}/*")
        if report.name in names
        and _read_page(report)
        and not any(path.is_symlink() for path in (report.parent, report, report / PAGE, report / FIGURES))
    }


def _list_report_files(folder: Path) -> list[Path]:
    """Return the page in ``folder``, its tables, and the figures that it has saved or that ``--figure`` has added."""
    if not (page := _read_page(folder)):
        return []
    figures = folder / FIGURES
    known = dict.fromkeys([*re.findall(r'<figure id="(\w+)"', page), *_USUAL_FIGURES])
    added = [f"{name}.{suffix}" for name in known if _is_own_figure(figures / f"{name}.svg") for suffix in FORMATS]
    files = [*_TABLE_FILES, *re.findall(r'<figure id="\w+" data-saved="(\w+\.\w+)"', page), *added]
    return [folder / PAGE, *(figures / name for name in files if (figures / name).is_file())]


def _is_own_figure(svg: Path) -> bool:
    return svg.is_file() and b"<dc:title>simdist</dc:title>" in svg.read_bytes()
