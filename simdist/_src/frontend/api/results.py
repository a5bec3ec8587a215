"""Result objects of the Python API: :class:`Run` for one run and :class:`Study` for a collection of runs.

Every run returns a :class:`Run`, so the code that compares or draws runs is imported only by the methods that use it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from html import escape
from pathlib import Path
from typing import TYPE_CHECKING, Any, overload

from simdist._src.base.errors import InputError, suggest, warn_caller
from simdist._src.base.files.import_trust import block_bundled_imports, block_scenario_imports
from simdist._src.base.settings.named_config import to_plain_data
from simdist._src.base.settings.units import format_size, format_time, parse_rate, parse_time
from simdist._src.base.url_redaction import redact_data
from simdist._src.frontend.api.dataframes import concat_frames, frame_from_rows, read_frame
from simdist._src.runs.resume_validation import TIMING_SECTIONS
from simdist._src.runs.scenario import KINDS, Scenario
from simdist._src.runs.scenario.stored_models import restore_model
from simdist._src.runs.site_options import SiteOptions
from simdist._src.runs.site_specs import Cluster, parse_cluster
from simdist._src.runs.sites import SiteLayout
from simdist._src.runs.storage.numerics import NumericsWarning
from simdist._src.runs.storage.run_reader import Run as Record
from simdist._src.runs.storage.run_reader import align_runs, find_runs, read_retimed_run, read_run

if TYPE_CHECKING:
    from pandas import DataFrame
    from torch import Tensor

    from simdist._src.frontend.api.plots import Plots
    from simdist._src.reports.compare.comparison import Comparison
    from simdist._src.reports.compare.real_size import RealSizeComparison


class _UnknownMethodError(InputError, KeyError):
    """A method that no run has. It is also the error that Python code expects of a missing key."""


class Run:
    """The results of one run, backed by its folder. Tables are loaded on first access.

    A run retimed on another network (:meth:`retime`) is also a ``Run``: its times and bytes are those under the
    new network, and everything else comes from the original training run.

    Args:
        record: the metadata read from the folder.
        parameters: the final parameters, if they are still in memory. Otherwise they are loaded from the folder.
        trained: the folder of the original training run. Defaults to this run's folder.
        asked: whether this process started the run, in which case the user code that it refers to is trusted.
        retime: the timing keys and values at which the run was retimed when it was trained. Reports and the plots
            against bandwidth use these retimings.
    """

    def __init__(
        self,
        record: Record,
        parameters: Mapping[str, Tensor] | InputError | None = None,
        trained: Path | None = None,
        *,
        asked: bool = False,
        retime: Mapping[str, list[Any]] | None = None,
    ) -> None:
        self.record = record
        self.folder = record.path
        self._parameters = parameters
        self._training_folder = trained or record.path
        self._trusted = asked
        self._retime = retime or {}
        #: The keys that the user has asked to retime, whose values a comparison keeps.
        self._given = [*self._retime]

    @cached_property
    def steps(self) -> DataFrame:
        """One row per training step (``steps.parquet``), including any columns added by an ``on_step`` callback."""
        return read_frame(self.folder / "steps.parquet")

    @cached_property
    def ledger(self) -> DataFrame:
        """One row per collective or point-to-point message (``ledger.parquet``)."""
        return read_frame(self.folder / "ledger.parquet")

    @cached_property
    def diagnostics(self) -> DataFrame:
        """Optimizer diagnostics, one row per matrix every ``diagnostics.every`` steps (``diagnostics.parquet``)."""
        return read_frame(self._training_folder / "diagnostics.parquet")

    @property
    def summary(self) -> Mapping[str, Any]:
        """The status, final losses and totals of the run (``summary.json``)."""
        return self.record.summary

    @property
    def settings(self) -> Mapping[str, Any]:
        """The contents of ``scenario.yaml`` as plain data, for a scenario or a launched script. Nothing is imported."""
        return dict(redact_data(self.record.saved))

    @cached_property
    def scenario(self) -> Scenario:
        """The resolved scenario, which :func:`simdist.run` accepts. Accessing it imports any user code it names.

        Raises:
            InputError: if the scenario refers to untrusted code stored with the folder (SECURITY.md), or the
                run is a launched script's.
        """
        if self.record.launched:
            raise InputError(
                f"got {str(self.folder)!r}, the run of a launched script, which has no Scenario; its settings are in "
                "run.settings, and simdist.run(run.folder) repeats it"
            )
        with block_bundled_imports(self._training_folder, trusted=self._trusted):
            return restore_model(Scenario.from_dict(self.record.saved), self._training_folder)

    @property
    def parameters(self) -> Mapping[str, Tensor]:
        """The final model's state dict: its parameters and buffers under its own names and shapes.

        Raises:
            InputError: if another process ran the training and the folder has no final parameters, or the run is
                a launched script's.
        """
        if self.record.launched:
            raise InputError(
                f"got {str(self.folder)!r}, the run of a launched script, whose parameters simdist does not store; "
                "expected the script to save them"
            )
        if self.record.imported:
            raise InputError(f"got {str(self.folder)!r}, a plan with imported losses; expected a run that trained")
        if isinstance(self._parameters, InputError):
            raise self._parameters
        if self._parameters is None:
            from simdist._src.runs.final_parameters import load_state_dict

            self._parameters = load_state_dict(self._training_folder, self.settings, lambda: self.scenario)
        return self._parameters

    @property
    def folders(self) -> list[Path]:
        """A one-element list with the folder of the original training run, for symmetry with :attr:`Study.folders`."""
        return [self._training_folder]

    @property
    def plot(self) -> Plots:
        """Plotting methods for the figures of a report."""
        return Study([self]).plot

    def retime(self, settings: Mapping[str, Any] | None = None, **network: Any) -> Study:
        """Simulate the run's timing under other networks, without training. See :func:`simdist.retime`."""
        return retime(self, settings, **network)

    def time_to_target(self, target: float | str | Iterable[float | str] | None = None) -> DataFrame:
        """Return the simulated time to a target loss at each bandwidth. See :meth:`Study.time_to_target`."""
        return Study([self]).time_to_target(target)

    @property
    def _display_fields(self) -> dict[str, str]:
        from simdist._src.runs.storage.imported_losses import describe_files

        summary = self.summary
        unit = "" if summary.get("loss_unit", "loss") == "loss" else summary["loss_unit"]
        losses = {kind: summary.get(f"final_{kind}_loss") for kind in ("train", "val")}
        return {
            "steps": f"{summary.get('steps', 0)}" + ("" if self.record.finished else f" ({self.record.status})"),
            **{f"{kind} loss": f"{loss:.4f} {unit}".strip() for kind, loss in losses.items() if loss is not None},
            **({"losses": describe_files([summary])} if self.record.imported else {}),
            "simulated": format_time(summary.get("simulated_seconds", 0.0)),
            "sent": format_size(summary.get("sent_bytes_total", 0)),
        }

    def __repr__(self) -> str:
        return f"<Run {str(self.folder)!r}: {', '.join(f'{key} {text}' for key, text in self._display_fields.items())}>"

    def _repr_html_(self) -> str:
        return _html_table([{"run": str(self.folder), **self._display_fields}])


class Study(Sequence[Run]):
    """A sequence of runs that are analyzed together, such as those of a sweep.

    Each DataFrame contains the rows of all runs. The leading columns identify the run: ``run``, ``method`` (the
    training configuration apart from the seed and tuned hyperparameters), ``seed``, and one column per setting that
    differs, named by its dotted key and empty for runs without it. Rates are in bit/s. ``results["Muon"]`` selects the
    runs of one method.

    Args:
        runs: one or more runs.

    Raises:
        InputError: if ``runs`` is empty.
    """

    def __init__(self, runs: Sequence[Run]) -> None:
        from simdist._src.reports.compare.warnings import describe_revisions
        from simdist._src.runs.storage.grouping import identify_runs, label_runs
        from simdist._src.runs.storage.labels import find_differing_settings

        if not runs:
            raise InputError("got no runs; expected at least one")
        records = align_runs([run.record for run in runs])
        scenarios = [record.scenario for record in records]
        names = label_runs(scenarios, [run.folder.resolve().name for run in runs])
        for notice in describe_revisions(
            [replace(entry, label=name) for entry, name in zip(records, names, strict=True)]
        ):
            warn_caller(notice, NumericsWarning)
        self._runs = tuple(runs)
        # Timing settings do not define the method; they get their own columns.
        groups = identify_runs(
            [{key: entry[key] for key in entry if key not in TIMING_SECTIONS} for entry in scenarios]
        )
        varying = find_differing_settings(scenarios)
        self._identifiers: list[dict[str, Any]] = [
            {"run": name, "method": place.method, "seed": place.seed}
            | {key: _parse_timing_value(key, row[index]) for key, row in varying.items()}
            for index, (name, place) in enumerate(zip(names, groups, strict=True))
        ]

    @cached_property
    def steps(self) -> DataFrame:
        """One row per run and step. See :attr:`Run.steps`."""
        return self._concat_tables("steps")

    @cached_property
    def ledger(self) -> DataFrame:
        """One row per run and collective or message. See :attr:`Run.ledger`."""
        return self._concat_tables("ledger")

    @cached_property
    def diagnostics(self) -> DataFrame:
        """Optimizer diagnostics, one row per run, step and matrix. See :attr:`Run.diagnostics`."""
        return self._concat_tables("diagnostics")

    @cached_property
    def summary(self) -> DataFrame:
        """One row per run, with the scalar entries of its ``summary.json``."""
        scalar_types = (str, int, float, type(None))
        return frame_from_rows(
            [
                identifiers | {key: value for key, value in run.summary.items() if isinstance(value, scalar_types)}
                for identifiers, run in zip(self._identifiers, self._runs, strict=True)
            ]
        )

    @cached_property
    def methods(self) -> DataFrame:
        """Means over seeds with 95% confidence intervals, one row per training method at its best hyperparameters.

        If there is only one method, each of its hyperparameter settings gets a row.
        """
        from simdist._src.reports.summary_tables.comparison import method_table

        return frame_from_rows(method_table(self.plot.comparison).records())

    def time_to_target(self, target: float | str | Iterable[float | str] | None = None) -> DataFrame:
        """Return one row per method, seed, bandwidth and target, with each method at its best hyperparameters.

        The columns are ``method``, ``seed``, ``bandwidth`` (bit/s; the run's own and its retimings'), ``target`` and
        the simulated ``seconds``, which are NaN unless the run's losses enclose the target. A run that ends before it
        has its time in ``at_least``, and one whose first evaluation or smallest budget is beyond it, in ``at_most``.
        One site alone may be faster than any of these runs; see :meth:`fastest`. Each size or rung has its own default
        target, and a column ``rung``.

        Args:
            target: a loss, a metric as in ``"accuracy=0.9"``, or several. Defaults to the target of a report.
        """
        from simdist._src.frontend.api.target_times import tabulate_target_times

        # A folder may have been retimed since it was read.
        fresh = (read_run(run.folder) if run.folder == run._training_folder else run.record for run in self)
        records = [replace(record, label=mark["run"]) for record, mark in zip(fresh, self._identifiers, strict=True)]
        targets = [target] if isinstance(target, str) or not isinstance(target, Iterable) else list(target)
        return tabulate_target_times(records, targets, self[0]._retime, self[0]._given)

    def fastest(self, target: float | str | None = None) -> DataFrame:
        """Return the conclusion of a report: what reaches the target first in each range of bandwidth.

        The columns are ``from`` and ``to`` (bit/s), ``method`` and ``target``. The method may be one on one site alone,
        and methods that tie have a row each. ``lead`` is its largest speedup in the range over the next best,
        ``runner_up``. The ``challenger`` would win the range with ``byte_factor`` times fewer bytes. Runs of several
        sizes or rungs are concluded separately, and a column ``rung`` names them. ``range`` gives the limits with their
        units, ``note`` says whose losses one site alone borrows, and ``missed`` names the methods that do not reach the
        target. Where ``to`` is a crossover, ``to_low`` and ``to_high`` are its interval. In a tie, ``tie_cost`` is
        the largest fraction by which any of its methods may be slower than the best.

        Args:
            target: a loss, or a metric as in ``"accuracy=0.9"``. Defaults to the target of a report.
        """
        from simdist._src.frontend.api.target_times import tabulate_fastest

        return tabulate_fastest(self._compare_at(target))

    def report(self, out: str | Path | None = None, *, target: float | str | None = None) -> Path:
        """Write the HTML report of these runs, and return its path. :func:`simdist.report` has more options."""
        from simdist._src.extras.studies.planned_answer import find_study_plan
        from simdist._src.frontend.api.reporting import report_at_size, report_folders

        if planned := find_study_plan(self.folders):
            plan = {"settings": {}, "layout": SiteLayout(), "tokens": None, "target": target, "by": None}
            return report_at_size(self.folders, out, None, planned, **plan, trusted=all(run._trusted for run in self))
        return report_folders(self.folders, out, {}, None, target=target, **describe_request(self))

    def at_size(
        self,
        model: str,
        settings: Mapping[str, Any] | None = None,
        *,
        sites: int | None = None,
        gpus_per_site: int | None = None,
        link: str | None = None,
        cluster: Cluster | None = None,
        tokens: float | None = None,
        target: float | str | None = None,
        trust: bool = False,
    ) -> RealSizeComparison:
        """Plan each method on a real model and cluster, and weigh its time by its token multiplier (docs/studies.md).

        The result prints as the conclusion of ``simdist report --model``, and ``to_dict()`` returns that JSON.

        Args:
            model, settings, sites, gpus_per_site, link, cluster: as for :func:`simdist.plan`.
            tokens: the baseline's training tokens at real size; 100B by default.
            target: the study's loss at which the multipliers are measured.
            trust: whether to import the classes that the runs name, if another process has trained them.
        """
        from simdist._src.extras.studies.real_size import compare_folders_at_size

        layout = SiteLayout(sites, gpus_per_site, link, parse_cluster(cluster))
        trusted = trust or all(run._trusted for run in self)
        return compare_folders_at_size(self.folders, model, settings or {}, layout, tokens, target, None, trusted)

    def _compare_at(self, target: float | str | None) -> Comparison:
        from simdist._src.extras.studies.comparison import build_comparison

        return build_comparison(self.folders, target, **describe_request(self))

    @property
    def folders(self) -> list[Path]:
        """The folders of the original training runs, without duplicates."""
        return list(dict.fromkeys(run._training_folder for run in self))

    @property
    def plot(self) -> Plots:
        """Plotting methods for the figures of a report."""
        from simdist._src.frontend.api.plots import Plots

        records = [replace(run.record, label=mark["run"]) for run, mark in zip(self, self._identifiers, strict=True)]
        return Plots(records, self.folders, self._compare_at, self[0]._given)

    def retime(self, settings: Mapping[str, Any] | None = None, **network: Any) -> Study:
        """Simulate the timing of all runs under other networks, without training. See :func:`simdist.retime`."""
        return retime(self, settings, **network)

    @overload
    def __getitem__(self, index: int) -> Run: ...

    @overload
    def __getitem__(self, index: slice | str) -> Study: ...

    def __getitem__(self, index: int | slice | str) -> Run | Study:
        if isinstance(index, str):
            methods = [mark["method"] for mark in self._identifiers]
            if index not in methods:
                known = list(dict.fromkeys(methods))
                raise _UnknownMethodError(f"got the method {index!r}; expected one of {known}.{suggest(index, known)}")
            return Study([run for run, method in zip(self, methods, strict=True) if method == index])
        return self._runs[index] if isinstance(index, int) else Study(self._runs[index])

    def __contains__(self, value: object) -> bool:
        return value in self._runs or any(mark["method"] == value for mark in self._identifiers)

    def __len__(self) -> int:
        return len(self._runs)

    def __repr__(self) -> str:
        methods = dict.fromkeys(mark["method"] for mark in self._identifiers)
        return f"<Study of {len(self)} runs: {', '.join(methods)}>"

    def _repr_html_(self) -> str:
        return _html_table(
            [{"run": mark["run"], **run._display_fields} for run, mark in zip(self, self._identifiers, strict=True)]
        )

    def _concat_tables(self, table: str) -> DataFrame:
        return concat_frames(
            (marks, getattr(run, table)) for marks, run in zip(self._identifiers, self._runs, strict=True)
        )


def describe_request(runs: Sequence[Run]) -> dict[str, Any]:
    """Return the arguments of ``build_comparison`` that select the retimings which the user asked of these runs."""
    retimed = [run.folder for run in runs if run.folder != run._training_folder]
    return {"retime": runs[0]._retime, "requested": retimed, "given": runs[0]._given}


def retime(
    runs: Run | Study | str | Path, settings: Mapping[str, Any] | None = None, *, timeline: bool = False, **network: Any
) -> Study:
    """Simulate the timing of recorded runs under every combination of the given settings, without training.

    The times equal those of a full run with the same settings.

    ``simdist.retime(run, bandwidth=["10Mbit/s", "1Gbit/s"], topology="ring")``

    Args:
        runs: a run, a study, or a folder that contains runs.
        settings: dotted ``network``, ``compute`` and ``overlap`` keys, each with a value or a list of values.
        timeline: whether to write each network's ``trace.json``, for Perfetto.
        network: ``sites``, ``gpus_per_site``, ``link`` and ``cluster`` as for :func:`simdist.run`, and ``network`` keys
            without their prefix.

    Returns:
        The retimed runs, ordered by run and then by combination. They are also saved in ``RUN/retimed``.

    Raises:
        InputError: if a setting affects more than timing, or a run has no recorded trace of its compute and
            communication.
    """
    from simdist._src.runs.retime.runner import find_finished_runs, retime_run

    if isinstance(runs, str | Path):
        runs = Study([Run(record) for record in find_runs([Path(runs)])])
    selected = [runs] if isinstance(runs, Run) else runs
    given = {**(settings or {}), **{f"network.{key}": value for key, value in network.items()}}
    options: dict[str, Any] = dict.fromkeys(("sites", "gpus_per_site", "link", "cluster"))
    # A custom topology may have settings of these names.
    if given.get("network.topology", "sites") == "sites":
        for key in (options.keys() & network.keys()) - selected[0].settings.get("network", {}).keys():
            options[key] = given.pop(f"network.{key}")
    placement = SiteOptions.parse(**options)
    if not given and not placement:
        raise InputError("got no settings to change; expected one such as bandwidth=['10Mbit/s', '1Gbit/s']")
    over = {key: list(value) if isinstance(value, list | tuple) else [value] for key, value in given.items()}
    retimed = []
    for run in selected:
        # In a study, a run that diverged keeps its place, so that a comparison can name it.
        is_kept = run.record.diverged and len(selected) > 1
        [folder] = [run._training_folder] if is_kept else find_finished_runs(run._training_folder)
        with block_scenario_imports([to_plain_data(over, KINDS), run.record.scenario if run._trusted else None]):
            results = retime_run(folder, over, sites=placement, timeline=timeline)
            retimed += [_load_retimed(run, place, over) for place in results.folders]
    return Study(retimed)


def _load_retimed(run: Run, folder: Path, keys: Iterable[str]) -> Run:
    retimed = Run(read_retimed_run(run.record, folder), run._parameters, run._training_folder, asked=run._trusted)
    retimed._given = [*keys]
    return retimed


def _parse_timing_value(key: str, value: Any) -> Any:
    """Convert a timing setting with a unit to bit/s or seconds. Other values are returned unchanged."""
    if isinstance(value, str) and key.partition(".")[0] in TIMING_SECTIONS:
        for parse in (parse_rate, parse_time):
            try:
                return parse(value)
            except ValueError:
                continue
    return value


def _html_table(rows: Sequence[Mapping[str, str]]) -> str:
    """Render rows as an HTML table with escaped cells."""
    titles = dict.fromkeys(title for row in rows for title in row)
    head = "".join(f"<th>{escape(title)}</th>" for title in titles)
    body = "".join(
        "<tr>" + "".join(f"<td>{escape(row.get(title, ''))}</td>" for title in titles) + "</tr>" for row in rows
    )
    return f"<table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>"
