"""``simdist retime``: price a recorded run under other networks, without training."""

from __future__ import annotations

import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from simdist.compat.recordings import MISSING_COSTS_NOTE
from simdist.errors import InputError
from simdist.files.yaml_io import dump
from simdist.results.io.atomic import WRITING, folder_aside
from simdist.results.io.output_folder import held, kind_of, unusable, vacant
from simdist.results.io.recorder import write_json
from simdist.results.io.schemas import Summary, read_json
from simdist.runs.resume_validation import SECONDS, check_keys
from simdist.runs.retime.inputs import conditions_of, finite
from simdist.runs.retime.replay import Priced, RecordedRun, read_recorded
from simdist.runs.sweep.grid import combined, in_place
from simdist.scenario.link_rates import check_delays, check_followed, other_rates, unmoved, without_unit

#: networks in one command that get a time line each: drawing one takes longer than pricing the run
TRACED = 10
#: files of a re-timing; whatever else lies in its folder is somebody's own
_WRITTEN = frozenset({"network.yaml", "steps.parquet", "ledger.parquet", "trace.json", "summary.json"})
#: seconds to wait while another command writes its re-timing beside ours
PATIENCE = 60.0


def _write_priced(recorded: RecordedRun, priced: Priced, folder: Path) -> dict[str, Any]:
    """Write a retiming to a folder and return its summary.

    Raises:
        InputError: when ``folder`` holds something else.
    """
    summary = recorded.summary_of(priced)
    resolved = priced.conditions.to_dict()
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        with held(folder.parent, PATIENCE):  # two commands at once may well write the same
            _check(folder)
            with folder_aside(folder) as draft:
                network = dump({key: resolved[key] for key in SECONDS})
                (draft / "network.yaml").write_text(network, encoding="utf-8")
                recorded.steps.write(draft / "steps.parquet", priced.columns)
                priced.table.write(draft / "ledger.parquet", *priced.times)
                if priced.trace is not None:
                    priced.trace.write(draft / "trace.json")
                write_json(draft / "summary.json", summary)
                _keep_notes(folder, draft)
    except OSError as error:
        raise unusable(folder, error) from error
    return summary


@dataclass(frozen=True)
class Repriced:
    """A run priced under some networks.

    Attributes:
        run: its folder.
        rows: what was changed for each network, and the summary there.
        folders: of each network.
        notes: lines on what decides these seconds.
        link_bytes: for each network, bytes per step on the links of each changed rate other than ``network.bandwidth``.
    """

    run: Path
    rows: Sequence[tuple[Mapping[str, Any], Mapping[str, Any]]]
    folders: Sequence[Path]
    notes: Sequence[str] = ()
    link_bytes: Sequence[Mapping[str, float | None]] = ()


def reprice(
    run: Path, over: Mapping[str, list[Any]], target: Path | None = None, *, explained: bool = False
) -> Repriced:
    """Price a finished run under every combination of some values, and write a folder for each.

    Args:
        over: keys of what decides seconds (:data:`simdist.runs.resume_validation.SECONDS`) to values, one where it is fixed.
        target: where the folders go; None: ``RUN/retimed``.
        explained: also say where more bandwidth changes nothing, and why. That takes a few more pricings.

    Raises:
        InputError: for keys or values that change more than time, or nothing; or a folder that is no finished run.
    """
    check_keys(over)
    with finite(run):
        saved = conditions_of(run, over)
        recorded = read_recorded(run, saved)
        target = target or run / "retimed"
        todo = in_place(combined(saved, over), target)
        moves = "network.bandwidth" in over
        if moves:
            check_followed([point.scenario for point in todo], saved.network.bandwidth)
        if "network.latency" in over:
            check_delays([point.scenario for point in todo], saved.network.latency)
        traced = len(todo) <= TRACED
        rows, link_bytes = [], []
        for point in todo:
            priced = recorded.price(point.scenario, traced)
            rows.append((point.changes, _write_priced(recorded, priced, target / point.name)))
            rates = other_rates(point.scenario.network)
            changed = [key for key, rate in rates.items() if isinstance(rate, float) and f"network.{key}" in over]
            link_bytes.append({f"network.{key}": priced.count_link_bytes(key) for key in changed})
        notes = []
        if moves and explained:
            taken = [(point.scenario, row["simulated_seconds"]) for point, (_, row) in zip(todo, rows, strict=True)]
            notes += unmoved([(saved, recorded.own_seconds), *taken], recorded.seconds)
    notes += [line for point in todo for line in without_unit(point.scenario.network)]
    if saved.compute.compresses_free and "compute.codec" not in over:
        notes.append("Encoding, decoding and compressing are taken as free (compute.codec)")
    if recorded.without_prices:
        notes.append(f"{run.name}: {MISSING_COSTS_NOTE}")
    if not traced:
        notes.append(f"No trace.json: {len(todo)} networks at once; up to {TRACED} get one each")
    return Repriced(run, rows, [target / point.name for point in todo], tuple(dict.fromkeys(notes)), link_bytes)


def finished_runs(path: Path) -> list[Path]:
    """Return the run folder itself, or those of a sweep, or of what a study reports.

    Raises:
        InputError: when there is none, or one is not finished.
    """
    kind = kind_of(path)
    if kind == "study":
        path = path / "runs"
    if kind is None:
        runs = []
    elif (path / "scenario.yaml").is_file():
        runs = [path]
    else:
        runs = sorted(file.parent for file in path.glob("[!.]*/scenario.yaml"))
    if not runs:
        raise InputError(
            f"got {str(path)!r}, which is no run folder; expected one that `simdist run` or `simdist sweep` wrote"
        )
    found = []
    for run in runs:
        file = run / "summary.json"
        status = (
            read_json(file, Summary).get("status", "no status in summary.json") if file.exists() else "no summary.json"
        )
        if status == "diverged" and len(runs) > 1:
            continue  # an end, but none that has a time
        if status not in ("done", "stopped"):  # by the user's own function: a whole record, as far as it goes
            raise InputError(f"got {str(run)!r}, which is not finished ({status}); expected a finished run")
        found.append(run)
    return found


def _check(folder: Path) -> None:
    """Raise InputError where a re-timing's folder, or the one around it, holds anything but re-timings."""
    if folder.parent.is_symlink() and kind_of(folder.parent.parent) is not None:
        raise InputError(f"got {str(folder.parent)!r}, a link in a run folder; expected a folder, or --out DIR")
    for path, is_ours in ((folder.parent, _holds_retimings), (folder, _is_retiming)):
        try:
            foreign = path.exists() and not vacant(path) and not is_ours(path)
        except OSError as error:
            raise unusable(path, error) from None
        if foreign:
            raise InputError(
                f"--out: got {str(path)!r}, which holds something else; expected a new folder, or that of an earlier "
                "re-timing: choose another --out"
            )


def _keep_notes(folder: Path, draft: Path) -> None:
    """Copy what others have put into a re-timing's folder to what takes its place."""
    for entry in () if vacant(folder) else folder.iterdir():
        if entry.name in _WRITTEN:
            continue
        if entry.is_dir() and not entry.is_symlink():
            shutil.copytree(entry, draft / entry.name, symlinks=True)
        else:
            shutil.copy2(entry, draft / entry.name, follow_symlinks=False)


def _is_retiming(path: Path) -> bool:
    return kind_of(path) is None and (path / "network.yaml").is_file()


def _holds_retimings(path: Path) -> bool:
    inside = (entry for entry in path.iterdir() if not entry.name.endswith(WRITING))
    return kind_of(path) is None and all(map(_is_retiming, inside))
