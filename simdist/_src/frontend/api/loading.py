"""Python API for loading saved results, writing reports and exporting runs to experiment trackers."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.machine.terminal import print_notice
from simdist._src.extras.studies.planned_answer import find_study_plan
from simdist._src.frontend.api.reporting import report_at_size, report_folders
from simdist._src.frontend.api.results import Run, Study, describe_request
from simdist._src.frontend.api.training import normalize_grid
from simdist._src.reports.figures.print_width import parse_figure_width
from simdist._src.reports.page.report_folder import choose_report_folder, lock_report_folder
from simdist._src.reports.simulation.report_runs import prepare_report_runs
from simdist._src.runs.site_options import SiteOptions
from simdist._src.runs.site_specs import Cluster, parse_cluster
from simdist._src.runs.sites import SiteLayout
from simdist._src.runs.storage.run_reader import find_runs


def load(*places: str | Path) -> Run | Study:
    """Load the run in a folder, or all runs below one or more folders. No user code is imported.

    Returns:
        A :class:`Run` if the only argument is a run folder, otherwise a :class:`Study` (a sequence of runs).

    Raises:
        InputError: if a folder contains no runs or a corrupt run.
    """
    folders = [Path(place) for place in places]
    records = find_runs(folders)
    if [record.path for record in records] == folders and len(folders) == 1:
        return Run(records[0])
    return Study([Run(record) for record in records])


def export(runs: Run | Study | str | Path | Sequence[str | Path], to: str | Sequence[str]) -> None:
    """Export finished runs to experiment trackers (docs/run_folder.md).

    Args:
        runs: a run, a study, or folders that contain runs.
        to: ``"tensorboard"``, ``"wandb"``, ``"mlflow"``, ``"trackio"``, or a list of these.

    Raises:
        InputError: if a folder contains no runs, or a tracker's package is not installed.
        RunError: if a tracker fails.
    """
    from simdist._src.runs.tracking import exporter

    exporter.export(_run_folders(runs), to)


def report(
    runs: Run | Study | str | Path | Sequence[str | Path],
    out: str | Path | None = None,
    *,
    target: float | str | None = None,
    by: Sequence[str] | None = None,
    settings: Mapping[str, Any] | None = None,
    sites: int | None = None,
    gpus_per_site: int | None = None,
    link: str | None = None,
    cluster: Cluster | None = None,
    retime: Mapping[str, Iterable[Any]] | None = None,
    figure_width: float | str | None = None,
    model: str | None = None,
    tokens: float | None = None,
    trust: bool = False,
) -> Path:
    """Write a self-contained HTML report that compares runs, and return its path.

    Args:
        runs: a run, a study, or folders that contain runs.
        out: folder for ``report.html`` and ``figures/``. Defaults to the closest folder that contains all runs.
        target: the loss to reach, or a metric as in ``"accuracy=0.9"``. Defaults to the final loss of the first method
            or, if only one method or a minority reaches that, to the lowest loss that they share.
        by: dotted config keys by which runs are grouped into the compared methods. Defaults to all keys except the seed
            and tuned hyperparameters.
        settings: overrides of ``network``, ``compute`` and ``overlap`` keys, under which the runs are retimed.
        sites, gpus_per_site, link, cluster: other sites on which to show the runs; see :func:`simdist.run`.
        retime: dotted timing keys and the values at which to retime and show the runs.
        figure_width: the printed width of the figures: ``"column"``, inches, or a length such as ``"84mm"``.
        model, tokens, trust: report at real size, in a subfolder named after the model. ``settings`` and the sites then
            describe its cluster; see :meth:`simdist.Study.at_size`. The study of a plan defaults to that plan's.

    Raises:
        InputError: if a folder contains no runs, or the report would overwrite a file that simdist did not write.
    """
    inches = parse_figure_width(figure_width, "figure_width")
    folders = _run_folders(runs)
    study_plan = None if model or retime else find_study_plan(folders)
    if (not (model or study_plan) and (tokens is not None or trust)) or (model is not None and retime):
        raise InputError(f"got model={model!r}; expected tokens and trust only with a model, and retime only without")
    if (real_size := study_plan or model) is not None:
        layout = SiteLayout(sites, gpus_per_site, link, parse_cluster(cluster))
        trusted = trust or (isinstance(runs, Study) and all(run._trusted for run in runs))
        plan = {"settings": settings or {}, "layout": layout, "tokens": tokens, "target": target, "by": by}
        return report_at_size(folders, out, inches, real_size, **plan, trusted=trusted)
    placement = SiteOptions.parse(sites, gpus_per_site, link, cluster)
    networks = normalize_grid(retime or {}, "retime")
    if settings and not placement:
        if isinstance(runs, Run | Study) and describe_request([runs] if isinstance(runs, Run) else runs)["requested"]:
            raise InputError("settings: got them for retimed runs; expected them in the call of retime()")
        networks = {key: [value] for key, value in settings.items()} | networks
    request: dict[str, Any] = {"retime": networks}
    with ExitStack() as stack:
        if placement or networks:
            out = choose_report_folder(folders, None if out is None else Path(out))
            stack.enter_context(lock_report_folder(out))  # another report would replace the copies of the runs
            folders = prepare_report_runs(folders, out, placement, settings or {}, networks, print_notice)
        elif isinstance(runs, Run | Study):
            request = describe_request([runs] if isinstance(runs, Run) else runs)
        return report_folders(folders, out, settings or {}, inches, target=target, by=by, **request)


def _run_folders(runs: Run | Study | str | Path | Sequence[str | Path]) -> list[Path]:
    if isinstance(runs, Run | Study):
        return runs.folders
    folders = [Path(runs)] if isinstance(runs, str | Path) else [Path(place) for place in runs]
    if not folders:
        raise InputError("got no runs; expected runs, or folders that contain runs")
    return folders
