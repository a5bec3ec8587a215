"""Commands that analyze recorded runs or estimate costs, without training."""

from __future__ import annotations

import json
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated, Any, ClassVar

import typer

from simdist._src.base.errors import InputError
from simdist._src.base.machine.gc_control import freeze_imports
from simdist._src.base.machine.progress_bars import show_progress_bars
from simdist._src.base.machine.terminal import print_notice
from simdist._src.frontend.commands import options
from simdist._src.frontend.commands.options import (
    GroupedCommand,
    collect_overrides,
    example,
    local_folder,
    parse_sites,
    parse_tokens,
    prepend_network,
)
from simdist._src.frontend.commands.output import handle_output

app = typer.Typer()


@app.command(epilog=example("simdist retime runs/first network.bandwidth=10Mbit/s,1Gbit/s"))
@handle_output
def retime(
    run: Annotated[str, typer.Argument(metavar="RUN", help="Folder or URL of a run, sweep or study.")],
    values: Annotated[
        list[str] | None, typer.Argument(metavar="KEY=V1,V2", help="Network, compute or overlap values.")
    ] = None,
    changes: options.SET = None,
    sites: options.SITES = None,
    gpus_per_site: options.GPUS_PER_SITE = None,
    site: options.SITE = None,
    cluster: options.CLUSTER = None,
    link: options.LINK = None,
    network: options.NETWORK = None,
    over: Annotated[list[str] | None, typer.Option("--over", "--retime", metavar="KEY=V1,V2,...", hidden=True)] = None,
    timeline: Annotated[bool, typer.Option("--timeline", help="Also write each network's trace.json.")] = False,
    out: options.OUT = None,
    as_json: options.JSON = False,
) -> dict[str, Any]:
    """Time a run on other networks, without training."""
    with freeze_imports():
        from simdist._src.frontend.commands.retime_command import retime_command
        from simdist._src.runs.storage.staging import open_results

    placement = parse_sites(sites, gpus_per_site, link, site, cluster)
    over = [*(values or []), *(over or [])]
    changes = prepend_network(network, changes, over)
    with open_results(run, print_notice) as place:
        return retime_command(place.local_folder, changes, over, out, place.display, placement, timeline=timeline)


class _PlanCommand(GroupedCommand):
    groups: ClassVar = {
        "Model and training": "--model --tokens --set --over --best-layout",
        "Cluster": "--sites --gpus-per-site --site --cluster --link --network",
        "Measured speed": "--measured --measured-on",
        "Ranking of methods": "--compare --utilization --multiplier --study --size",
        "Loss curve": "--losses --loss-run --loss-column --train-loss-column --step-column --token-column "
        "--step-scale --token-scale --loss-pattern",
        "Output": "--out --engine --verbose --json",
    }


@app.command(cls=_PlanCommand, epilog=example("simdist plan llama3.2-1b --sites 2 --link 1Gbit/s,30ms --compare"))
@handle_output
def plan(
    model: Annotated[
        str,
        typer.Argument(metavar="MODEL", help="A preset, Hugging Face model, FILE.py:FUNCTION or scenario."),
    ],
    other_model: Annotated[
        str | None, typer.Option("--model", metavar="NAME", help="If MODEL is a scenario, plan it on this model.")
    ] = None,
    sites: Annotated[
        int | None, typer.Option("--sites", metavar="N", help="Number of equal sites, one replica each.")
    ] = None,
    gpus_per_site: Annotated[
        int | None, typer.Option("--gpus-per-site", metavar="N", help="GPUs at each site; 8 by default.")
    ] = None,
    site: options.SITE = None,
    cluster: options.CLUSTER = None,
    link: options.LINK = None,
    tokens: Annotated[str | None, typer.Option("--tokens", metavar="N", help="Token budget, such as 20B.")] = None,
    measured: options.MEASURED = None,
    measured_on: options.MEASURED_ON = None,
    compare: Annotated[bool, typer.Option("--compare", help="Rank the methods that apply.")] = False,
    multiplier: Annotated[
        list[str] | None,
        typer.Option(
            "--multiplier",
            metavar="STUDY|NAME=X",
            help="The tokens that methods need relative to the baseline, from a study or as Muon=0.8; repeatable.",
        ),
    ] = None,
    best_layout: Annotated[
        bool, typer.Option("--best-layout", help="Search for the fastest layout that fits.")
    ] = False,
    utilization: Annotated[
        float | None, typer.Option("--utilization", metavar="X", help="Stop compressing at this compute utilization.")
    ] = None,
    study: Annotated[
        Path | None, typer.Option("--study", metavar="FILE", help="Write a small study of the methods' convergence.")
    ] = None,
    size: Annotated[
        str | None, typer.Option("--size", metavar="N", help="The parameters of the study's model, such as 30M.")
    ] = None,
    over: Annotated[
        list[str] | None,
        typer.Option("--over", metavar="KEY=V1,V2,...", help="Plan each value, without training; repeatable."),
    ] = None,
    out: options.OUT = None,
    changes: options.SET = None,
    network: options.NETWORK = None,
    engine: Annotated[
        str | None, typer.Option("--engine", metavar="NAME", help="Engine to record in the saved scenarios.")
    ] = None,
    verbose: options.VERBOSE = False,
    as_json: options.JSON = False,
    trust: options.TRUST = False,
    losses: options.LOSSES = None,
    loss_run: options.LOSS_RUN = None,
    loss_column: options.LOSS_COLUMN = None,
    train_loss_column: options.TRAIN_LOSS_COLUMN = None,
    step_column: options.STEP_COLUMN = None,
    token_column: options.TOKEN_COLUMN = None,
    step_scale: options.STEP_SCALE = None,
    token_scale: options.TOKEN_SCALE = None,
    loss_pattern: Annotated[
        str | None, typer.Option("--loss-pattern", metavar="REGEX", help="Finds the step and the loss in a text log.")
    ] = None,
) -> dict[str, Any]:
    """Estimate bytes, step time and memory from shapes alone."""
    if size is not None and study is None:
        raise InputError(f"--size: got {size!r}, which sets the model of a study; expected --study FILE with it")
    placement = parse_sites(sites, gpus_per_site, link, site, cluster)
    changes = prepend_network(network, changes, over)
    if other_model is not None:
        changes += [f"workload={json.dumps(other_model, ensure_ascii=False)}"]
    with freeze_imports():
        from simdist._src.base.files.import_trust import block_bundled_imports
        from simdist._src.extras.planner.cache_entries import caching_recordings
        from simdist._src.extras.planner.model_argument import is_bare_model
        from simdist._src.frontend.commands.plan_command import calibrate_command, plan_command, resolve_plan_scenarios
        from simdist._src.runs.measured_step import parse_measured_step
        from simdist._src.runs.scenario.loading import parse_over, parse_set
        from simdist._src.runs.sites import SiteLayout

    budget = parse_tokens(tokens)
    step = parse_measured_step(measured, parse_set(measured_on or []))
    layout = SiteLayout(sites, gpus_per_site, link, placement.specs)
    curve = {
        "file": losses,
        "run": loss_run,
        "column": loss_column,
        "train_column": train_loss_column,
        "step_column": step_column,
        "token_column": token_column,
        "step_scale": step_scale,
        "token_scale": token_scale,
        "pattern": loss_pattern,
    }
    changes += [f"losses.{key}={json.dumps(x, ensure_ascii=False)}" for key, x in curve.items() if x is not None]
    asked = [parse_set(changes), parse_over(over or [])]
    with block_bundled_imports(model, asked, trust), caching_recordings(is_bare_model(model)):
        changes = collect_overrides(changes, engine)
        if step is not None:
            changes = [*changes, calibrate_command(model, changes, layout, step)]
        if not (compare or multiplier or study is not None or utilization is not None):
            return plan_command(model, changes, over or [], out, layout, budget, verbose, as_json, best_layout)
        from simdist._src.extras.studies.real_size import list_report_options
        from simdist._src.frontend.commands.plan_compare import compare_command

        points = resolve_plan_scenarios(model, changes, over or [], layout)
        if any(scenario.losses for scenario in points.values()):
            raise InputError(
                "got --losses with --compare, but a curve belongs to one method; expected one plan for each curve, and "
                "`simdist report` to compare them"
            )
        repeated = {"--sites": sites, "--gpus-per-site": gpus_per_site, "--cluster": cluster, "--link": link}
        pairs = [*repeated.items(), *(("--site", site_spec) for site_spec in site or ()), ("--tokens", tokens)]
        again = list_report_options(model, pairs, changes)
        given = parse_set(changes)
        return compare_command(
            points, budget, utilization, out, study, layout.names, verbose, given, multiplier or (), again, size
        )


class _ReportCommand(GroupedCommand):
    groups: ClassVar = {
        "Comparison": "--target --time --group-by --retime --set",
        "Cluster": "--sites --gpus-per-site --site --cluster --link",
        "At real size (with --model)": "--model --tokens --network --measured --measured-on --trust",
        "Output": "--out --table --latex --csv --figure --figure-width --verbose --json",
    }


@app.command(cls=_ReportCommand, epilog=example("simdist report runs/first runs/second"))
@handle_output
def report(
    paths: Annotated[list[str], typer.Argument(metavar="PATH...", help="Folders or URLs of runs or sweeps.")],
    out: options.OUT = None,
    changes: options.SET = None,
    sites: options.SITES = None,
    gpus_per_site: Annotated[int | None, typer.Option("--gpus-per-site", metavar="N", help="GPUs per site.")] = None,
    site: options.SITE = None,
    cluster: options.CLUSTER = None,
    link: options.LINK = None,
    retime: options.RETIME = None,
    target: Annotated[
        str | None, typer.Option("--target", metavar="LOSS", help="Target loss, or accuracy=0.9.")
    ] = None,
    group_by: Annotated[
        str | None, typer.Option("--group-by", metavar="KEY,...", help="Scenario keys that define a method.")
    ] = None,
    csv: Annotated[
        Path | None, typer.Option("--csv", metavar="DIR", parser=local_folder, help="Also write all tables as CSV.")
    ] = None,
    latex: Annotated[bool, typer.Option("--latex", help="Print a one-column LaTeX table (booktabs).")] = False,
    table: Annotated[
        str | None,
        typer.Option("--table", metavar="NAME,...", help="Print these tables, or 'all' (also with --latex)."),
    ] = None,
    verbose: options.VERBOSE = False,
    as_json: options.JSON = False,
    figure_width: options.FIGURE_WIDTH = None,
    figure: Annotated[
        str | None, typer.Option("--figure", metavar="NAME,...", help="Write only these figures.")
    ] = None,
    model: Annotated[
        str | None, typer.Option("--model", metavar="NAME", help="Plan the methods on this model, as plan does.")
    ] = None,
    tokens: Annotated[
        str | None, typer.Option("--tokens", metavar="N", help="The baseline's token budget; 100B by default.")
    ] = None,
    network: options.NETWORK = None,
    measured: options.MEASURED = None,
    measured_on: options.MEASURED_ON = None,
    trust: options.TRUST = False,
    time: Annotated[
        str | None, typer.Option("--time", metavar="T", help="Time limit of the figure loss_vs_bandwidth, as in 30s.")
    ] = None,
) -> dict[str, Any]:
    """Compare methods and write an HTML report with figures.

    With --model, --set changes the plans, and -v, --retime, --figure and --time do not apply. Without --model,
    --set retimes the runs. The study of a plan is reported for that plan's model.
    """
    from simdist._src.extras.planner.cache_entries import caching_recordings
    from simdist._src.extras.studies.planned_answer import find_study_plan
    from simdist._src.frontend.commands.report_command import check_table_names, is_real_size_table, report_command
    from simdist._src.reports.page.report_folder import choose_report_folder, lock_report_folder
    from simdist._src.reports.simulation.report_runs import prepare_report_runs
    from simdist._src.runs.scenario.overrides import parse_over, parse_set
    from simdist._src.runs.storage.staging import open_all_results

    if as_json and (latex or table is not None):
        raise InputError(
            f"got both {'--latex' if latex else '--table'} and --json; expected only one (--json includes all tables)"
        )
    if table is not None:
        check_table_names(table, with_model=model is not None or is_real_size_table(table))
    placement = parse_sites(sites, gpus_per_site, link, site, cluster)
    networks = parse_over(retime or [], "--retime")
    planning = {"--tokens": tokens, "--measured": measured or measured_on, "--trust": trust}
    recorded = {"--retime": retime, "--figure": figure, "--time": time, "--verbose": verbose}
    asks_for_runs = retime or figure or time or (table is not None and not is_real_size_table(table))
    with (
        open_all_results(paths, out, print_notice) as (sources, shown),
        show_progress_bars(),
        caching_recordings(),
        ExitStack() as stack,
    ):
        planned = None if model or asks_for_runs else find_study_plan(sources)
        unused = {"--measured": planning["--measured"]} if planned else recorded if model else planning
        for option in (option for option, value in unused.items() if value):
            raise InputError(f"got {option}, which applies only {'with' if model is None else 'without'} --model NAME")
        if (real_size := planned or model) is not None:
            from simdist._src.frontend.commands.report_real_size import real_size_command
            from simdist._src.runs.measured_step import parse_measured_step
            from simdist._src.runs.sites import SiteLayout

            return real_size_command(
                sources,
                out,
                real_size,
                prepend_network(network, changes),
                SiteLayout(sites, gpus_per_site, link, placement.specs),
                measured=parse_measured_step(measured, parse_set(measured_on or [])),
                tokens=parse_tokens(tokens),
                trusted=trust,
                target=target,
                group_by=group_by,
                shown=shown,
                csv=csv,
                latex=latex,
                chosen=table,
                figure_width=figure_width,
            )
        folders = sources
        if not (placement or network):
            networks = {key: [value] for key, value in parse_set(changes or []).items()} | networks
        if placement or networks or network:
            out = choose_report_folder(sources, out)
            stack.enter_context(lock_report_folder(out))  # another report would replace the copies of the runs
            fixed = parse_set(prepend_network(network, changes))
            folders = prepare_report_runs(sources, out, placement, fixed, networks, print_notice, copies=bool(network))
        return report_command(
            folders,
            out,
            changes or [],
            shown,
            target,
            group_by,
            csv,
            latex,
            table,
            verbose=verbose,
            figure_width=figure_width,
            figures=figure,
            retime=networks,
            originals=sources,
            time=time,
        )


@app.command(epilog=example("simdist compare runs/first runs/second"))
@handle_output
def compare(
    one: Annotated[str, typer.Argument(metavar="A", help="Folder or URL of a run, or of one of its retimings.")],
    other: Annotated[str, typer.Argument(metavar="B", help="The run to compare it with.")],
    as_json: options.JSON = False,
) -> dict[str, Any]:
    """Show how two runs differ in settings, bytes, time and loss."""
    from simdist._src.frontend.commands.compare_command import compare_command
    from simdist._src.runs.storage.staging import open_results

    with open_results(one) as first, open_results(other) as second:
        return compare_command(first.local_folder, second.local_folder, (one, other))


@app.command(epilog=example("simdist watch runs/first"))
@handle_output
def watch(
    path: Annotated[
        Path,
        typer.Argument(metavar="RUN", parser=local_folder, help="Folder of a run, sweep or study; need not exist yet."),
    ],
    as_json: options.JSON = False,
) -> list[dict[str, Any]]:
    """Monitor the loss, time and bytes of runs in progress."""
    from simdist._src.frontend.commands.watch_command import watch_command

    return watch_command(path, once=as_json)


@app.command(epilog=example("simdist export runs/first --to tensorboard"))
@handle_output
def export(
    paths: Annotated[list[str], typer.Argument(metavar="PATH...", help="Folders or URLs of runs, sweeps or studies.")],
    to: Annotated[list[str], typer.Option("--to", metavar="NAME", help="tensorboard, wandb, mlflow or trackio.")],
    as_json: options.JSON = False,
) -> dict[str, Any]:
    """Export finished runs to an experiment tracker.

    Use `run --track NAME` to log during training.
    """
    from simdist._src.frontend.commands.export_command import export_command

    return export_command(paths, to)
