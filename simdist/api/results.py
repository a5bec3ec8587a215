"""What runs have come to, as objects: one run, and several that are looked at together."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from html import escape
from pathlib import Path
from typing import TYPE_CHECKING, Any, overload

from simdist.api.dataframes import frame_of, read_frame, stacked
from simdist.api.plots import Plots
from simdist.compat.deprecation import warn_caller
from simdist.compat.numerics import NumericsWarning
from simdist.errors import InputError
from simdist.files.import_trust import reading, running_from
from simdist.named_config import plain
from simdist.results.compare.grouping import labels, places
from simdist.results.compare.labels import settings_that_differ
from simdist.results.compare.warnings import describe_revisions
from simdist.results.io.run_reader import Run as Record
from simdist.results.io.run_reader import align_runs, find_runs, read_retimed_run
from simdist.results.summary_tables.comparison import method_table
from simdist.runs.resume_validation import SECONDS
from simdist.scenario import KINDS, Scenario
from simdist.units import format_size, format_time, parse_rate, parse_time

if TYPE_CHECKING:
    from pandas import DataFrame
    from torch import Tensor


class Run:
    """One run, as its folder has it. Tables are read when they are first asked for.

    A run that was priced under another network is one, too: its seconds and bytes are those there, all else is that of
    the run which trained.

    Args:
        record: what was read of the folder.
        parameters: those that the run has just ended with; None: looked for in the folder.
        trained: the folder of the run that trained; None: the same.
        asked: whether this process was asked to run it, with the code that it names.
    """

    def __init__(
        self,
        record: Record,
        parameters: Mapping[str, Tensor] | None = None,
        trained: Path | None = None,
        *,
        asked: bool = False,
    ) -> None:
        self.record = record
        self.folder = record.path
        self._parameters = parameters
        self._trained = trained or record.path
        self._asked = asked

    @cached_property
    def steps(self) -> DataFrame:
        """A row for each step: ``steps.parquet``, with the columns that ``on_step`` has added."""
        return read_frame(self.folder / "steps.parquet")

    @cached_property
    def ledger(self) -> DataFrame:
        """A row for each collective or message: ``ledger.parquet``."""
        return read_frame(self.folder / "ledger.parquet")

    @cached_property
    def diagnostics(self) -> DataFrame:
        """A row for each step and matrix, as far as ``diagnostics.every`` asked for them: ``diagnostics.parquet``."""
        return read_frame(self._trained / "diagnostics.parquet")

    @property
    def summary(self) -> Mapping[str, Any]:
        """What the run came to: ``summary.json``."""
        return self.record.summary

    @cached_property
    def scenario(self) -> Scenario:
        """The whole scenario, which :func:`simdist.run` takes to run it again. What it names is loaded for it.

        Raises:
            InputError: where that is code which came along with the folder (SECURITY.md).
        """
        with running_from(self._trained, trusted=self._asked):
            return Scenario.from_dict(self.record.saved)

    @property
    def parameters(self) -> Mapping[str, Tensor]:
        """The parameters that the run ended with, by name.

        Raises:
            InputError: when another process ran it, and its folder does not keep them, with what to set.
        """
        if self._parameters is None:
            from simdist.runs.final_parameters import kept_parameters

            self._parameters = kept_parameters(self._trained, self.scenario)
        return self._parameters

    @property
    def folders(self) -> list[Path]:
        """Of the run that trained."""
        return [self._trained]

    @property
    def plot(self) -> Plots:
        """The figures of a report, as matplotlib axes."""
        return Study([self]).plot

    def retime(self, settings: Mapping[str, Any] | None = None, **network: Any) -> Study:
        """Price the run under other networks, without training; see :func:`simdist.retime`."""
        return retime(self, settings, **network)

    @property
    def _facts(self) -> dict[str, str]:
        summary, unit = self.summary, self.summary.get("loss_unit", "")
        losses = {kind: summary.get(f"final_{kind}_loss") for kind in ("train", "val")}
        return {
            "steps": f"{summary.get('steps', 0)}" + ("" if self.record.finished else f" ({self.record.status})"),
            **{f"{kind} loss": f"{loss:.4f} {unit}".strip() for kind, loss in losses.items() if loss is not None},
            "simulated": format_time(summary.get("simulated_seconds", 0.0)),
            "sent": format_size(summary.get("sent_bytes_total", 0)),
        }

    def __repr__(self) -> str:
        return f"<Run {str(self.folder)!r}: {', '.join(f'{key} {text}' for key, text in self._facts.items())}>"

    def _repr_html_(self) -> str:
        return _html([{"run": str(self.folder), **self._facts}])


class Study(Sequence[Run]):
    """Runs that are looked at together: those of a sweep, or any others.

    Frames have the rows of all runs behind columns that tell them apart: ``run``, ``method`` (what was trained, but for
    seeds and tuned numbers), ``seed``, and each setting that differs by its dotted key, rates in bit/s.

    Args:
        runs: at least one.

    Raises:
        InputError: for none.
    """

    def __init__(self, runs: Sequence[Run]) -> None:
        if not runs:
            raise InputError("got no runs; expected at least one")
        records = align_runs([run.record for run in runs])
        scenarios = [record.scenario for record in records]
        names = labels(scenarios, [run.folder.resolve().name for run in runs])
        for notice in describe_revisions([replace(one, label=name) for one, name in zip(records, names, strict=True)]):
            warn_caller(notice, NumericsWarning)
        self._runs = tuple(runs)
        # the network that a run was priced under is no part of what trained; it has columns of its own
        trained = places([{key: one[key] for key in one if key not in SECONDS} for one in scenarios])
        # a setting that only some have belongs to what they have chosen, which the method's name says
        differ = {key: row for key, row in settings_that_differ(scenarios).items() if None not in row}
        self._marks: list[dict[str, Any]] = [
            {"run": name, "method": place.method, "seed": place.seed}
            | {key: _number(key, row[at]) for key, row in differ.items()}
            for at, (name, place) in enumerate(zip(names, trained, strict=True))
        ]

    @cached_property
    def steps(self) -> DataFrame:
        """A row for each run and step; see :attr:`Run.steps`."""
        return self._stacked("steps")

    @cached_property
    def ledger(self) -> DataFrame:
        """A row for each run and collective or message; see :attr:`Run.ledger`."""
        return self._stacked("ledger")

    @cached_property
    def diagnostics(self) -> DataFrame:
        """A row for each run, step and matrix; see :attr:`Run.diagnostics`."""
        return self._stacked("diagnostics")

    @cached_property
    def summary(self) -> DataFrame:
        """A row for each run: what it came to."""
        plain_ones = (str, int, float, type(None))
        return frame_of(
            [
                marks | {key: value for key, value in run.summary.items() if isinstance(value, plain_ones)}
                for marks, run in zip(self._marks, self._runs, strict=True)
            ]
        )

    @cached_property
    def methods(self) -> DataFrame:
        """A row for each method at its best setting, or for each setting of the only one: means over seeds.

        The ends of their 95 % intervals are beside them.
        """
        return frame_of(method_table(self.plot.comparison).records())

    @property
    def folders(self) -> list[Path]:
        """Of the runs that trained."""
        return list(dict.fromkeys(run._trained for run in self))

    @property
    def plot(self) -> Plots:
        """The figures of a report, as matplotlib axes."""
        records = [replace(run.record, label=mark["run"]) for run, mark in zip(self, self._marks, strict=True)]
        return Plots(records, self.folders)

    def retime(self, settings: Mapping[str, Any] | None = None, **network: Any) -> Study:
        """Price all runs under other networks, without training; see :func:`simdist.retime`."""
        return retime(self, settings, **network)

    @overload
    def __getitem__(self, index: int) -> Run: ...

    @overload
    def __getitem__(self, index: slice) -> Study: ...

    def __getitem__(self, index: int | slice) -> Run | Study:
        return self._runs[index] if isinstance(index, int) else Study(self._runs[index])

    def __len__(self) -> int:
        return len(self._runs)

    def __iter__(self) -> Iterator[Run]:
        return iter(self._runs)

    def __repr__(self) -> str:
        methods = dict.fromkeys(mark["method"] for mark in self._marks)
        return f"<Study of {len(self)} runs: {', '.join(methods)}>"

    def _repr_html_(self) -> str:
        return _html([{"run": mark["run"], **run._facts} for run, mark in zip(self, self._marks, strict=True)])

    def _stacked(self, table: str) -> DataFrame:
        return stacked((marks, getattr(run, table)) for marks, run in zip(self._marks, self._runs, strict=True))


def retime(runs: Run | Study | str | Path, settings: Mapping[str, Any] | None = None, **network: Any) -> Study:
    """Price recorded runs under every combination of some settings, without training; times are those of full runs.

    ``simdist.retime(run, bandwidth=["10Mbit/s", "1Gbit/s"], topology="ring")``

    Args:
        runs: runs, or a folder with some.
        settings: dotted keys of ``network``, ``compute`` and ``overlap`` to a value, or a list of them.
        network: the same for keys of ``network``, without that in front.

    Returns:
        the runs as they would have been there, by run, then by combination; also in ``RUN/retimed``.

    Raises:
        InputError: for settings that change more than time, and for runs that recorded nothing to price.
    """
    from simdist.runs.retime.runner import finished_runs, reprice

    given = {**(settings or {}), **{f"network.{key}": value for key, value in network.items()}}
    if not given:
        raise InputError("got nothing to change; expected a setting such as bandwidth=['10Mbit/s', '1Gbit/s']")
    over = {key: list(value) if isinstance(value, list | tuple) else [value] for key, value in given.items()}
    if isinstance(runs, str | Path):
        runs = Study([Run(record) for record in find_runs([Path(runs)])])
    found = []
    for run in [runs] if isinstance(runs, Run) else runs:
        [folder] = finished_runs(run._trained)
        with reading([plain(over, KINDS), run.record.scenario if run._asked else None]):
            found += [_priced(run, place) for place in reprice(folder, over).folders]
    return Study(found)


def _priced(run: Run, folder: Path) -> Run:
    """Return a run as it was priced in a folder."""
    record = read_retimed_run(run.record, folder)
    return Run(record, run._parameters, run._trained, asked=run._asked)


def _number(key: str, value: Any) -> Any:
    """Return a setting that decides seconds as a number, in bit/s or seconds; any other as it is."""
    if isinstance(value, str) and key.partition(".")[0] in SECONDS:
        for parse in (parse_rate, parse_time):
            try:
                return parse(value)
            except ValueError:
                continue
    return value


def _html(rows: Sequence[Mapping[str, str]]) -> str:
    """Return a small table; whatever stands in it is text."""
    titles = dict.fromkeys(title for row in rows for title in row)
    head = "".join(f"<th>{escape(title)}</th>" for title in titles)
    body = "".join(
        "<tr>" + "".join(f"<td>{escape(row.get(title, ''))}</td>" for title in titles) + "</tr>" for row in rows
    )
    return f"<table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>"
