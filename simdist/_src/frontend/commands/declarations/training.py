"""Commands that train."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from simdist._src.base.errors import InputError
from simdist._src.base.machine.gc_control import freeze_imports
from simdist._src.base.machine.terminal import print_notice
from simdist._src.frontend.commands import options
from simdist._src.frontend.commands.options import (
    SweepOptions,
    collect_overrides,
    example,
    parse_sites,
    prepend_network,
)
from simdist._src.frontend.commands.output import handle_output

if TYPE_CHECKING:
    from simdist._src.runs.scenario import Scenario
    from simdist._src.runs.scenario.launch_settings import LaunchSettings

app = typer.Typer()


@app.command(epilog=example("simdist demo", "simdist demo --set steps=20 --out runs/short-demo"))
@handle_output
def demo(
    out: options.OUT_OR_URL = None,
    changes: options.SET = None,
    over: options.OVER = None,
    engine: options.ENGINE = None,
    parallel: options.PARALLEL = None,
    ray_address: options.RAY = None,
    track: options.TRACK = None,
    quiet: options.QUIET = False,
    verbose: options.VERBOSE = False,
    as_json: options.JSON = False,
) -> dict[str, Any]:
    """Compare Orth-Dion's ranks with four peers at ten bandwidths.

    Trains AdamW, Muon, Dion, Orth-Dion at two ranks and MuLoCo on eight emulated workers and three seeds (a few
    minutes), simulates each bandwidth, plans the same methods for a 1B model, and writes a report to
    runs/bandwidth_vs_convergence, or beside it if that holds an older demo. Finished runs are reused.
    """
    _preload_ray_workers(["engine.name=ray", *(changes or [])], engine, ray_address, parallel)
    with freeze_imports():
        from simdist._src.base.machine.limits import count_cores
        from simdist._src.base.settings.registry import load_file
        from simdist._src.extras.planner.cache_entries import caching_recordings
        from simdist._src.frontend.commands.init_command import find_examples
        from simdist._src.frontend.commands.sweep_command import sweep_command
        from simdist._src.runs.scenario.loading import load_sweep

    file = find_examples() / "bandwidth_vs_convergence.py"
    script = load_file(file)
    resolved = load_sweep(str(file), collect_overrides(changes, engine), over or [])
    if parallel is None and ray_address is None and engine is None and resolved.over.keys() == {"seed"}:
        parallel = min(script.PARALLEL, count_cores())
    execution = SweepOptions(parallel, ray_address, track or (), quiet, as_json, verbose)
    with caching_recordings():
        return sweep_command(resolved, out or script.choose_folder(), execution, retime=script.NETWORKS, report=True)


@app.command(epilog=example("simdist run scenario.py --set optimizer.lr=0.01 --out runs/first"))
@handle_output
def run(
    scenario: options.SCENARIO,
    out: options.OUT_OR_URL = None,
    resumes: Annotated[bool, typer.Option("--resume", help="Continue the run in --out, if it holds one.")] = False,
    changes: options.SET = None,
    sites: options.SITES = None,
    gpus_per_site: options.GPUS_PER_SITE = None,
    site: options.SITE = None,
    cluster: options.CLUSTER = None,
    link: options.LINK = None,
    retime: options.RETIME = None,
    network: options.NETWORK = None,
    engine: options.ENGINE = None,
    ray_address: options.RAY = None,
    track: options.TRACK = None,
    quiet: options.QUIET = False,
    as_json: options.JSON = False,
    trust: options.TRUST = False,
) -> dict[str, Any]:
    """Train once, counting bytes and simulating time.

    The folder of a launched script repeats that launch.
    """
    _preload_ray_workers(changes, engine, ray_address)
    with freeze_imports():
        from simdist._src.runs import runner
        from simdist._src.runs.callbacks import RunCallbacks
        from simdist._src.runs.retime.grids import check_retiming, count_networks
        from simdist._src.runs.scenario.launch_loading import load_launch
        from simdist._src.runs.storage.staging import open_run
    from simdist._src.runs.scenario.loading import load_scenario, parse_over, parse_set

    if resumes and out is None:
        raise InputError("--resume: got no --out; expected the folder or URL in which to start or continue the run")
    placement = parse_sites(sites, gpus_per_site, link, site, cluster)
    overrides = collect_overrides(prepend_network(network, changes), engine)
    fixed = parse_set(overrides)
    networks = parse_over(retime or [], "--retime")
    with _open_source(scenario, [fixed, networks, track], trust):
        if (launch := load_launch(scenario, {})) is not None:
            if resumes:
                raise InputError("--resume: got a launched script, which saves its own state; expected a scenario")
            from simdist._src.frontend.commands.relaunch_command import repeat_launch

            launch = placement.place(launch, fixed)
            count_networks([launch], networks)
            result = repeat_launch(
                scenario, launch, out, ray_address, track or (), trust=trust, quiet=quiet, as_json=as_json
            )
            return _add_retimings(result, out, retime, launch)
        resolved = placement.place(load_scenario(scenario), fixed) if placement else load_scenario(scenario, overrides)
        check_retiming(resolved, networks)
        if ray_address is not None and (name := resolved.engine.name) != "ray":
            raise InputError(f"--ray-address: got {ray_address!r} with engine {name!r}; expected --engine ray with it")
        with open_run(out, print_notice, resumes=resumes, parts=ray_address is None) as place:
            hooks = RunCallbacks(
                track=track or (), on_accepted=place.begin_writing, publish=place.publish, display_name=place.display
            )
            if resumes:
                from simdist._src.runs.resume import start_or_resume

                folder = place.local_folder
                has_trained = start_or_resume(
                    resolved, folder, progress=not quiet, ray_address=ray_address, hooks=hooks
                )
            else:
                folder = runner.run(
                    resolved, out=place.folder, progress=not quiet, ray_address=ray_address, hooks=hooks
                )
                has_trained = True
            result = _read_result(folder, place.display(folder))
    if "network.bandwidth" in fixed:
        _print_uncrossed_bandwidth([result])
    typer.echo(f"{'Run folder' if has_trained else 'Already finished, nothing to do'}: {place.display(folder)}")
    return _add_retimings(result, out, retime, resolved)


@app.command(epilog=example("simdist resume runs/first"))
@handle_output
def resume(
    run: Annotated[str, typer.Argument(metavar="RUN", help="Folder or URL of an unfinished run.")],
    changes: options.SET = None,
    engine: options.ENGINE = None,
    ray_address: options.RAY = None,
    track: options.TRACK = None,
    quiet: options.QUIET = False,
    as_json: options.JSON = False,
    trust: options.TRUST = False,
) -> dict[str, Any]:
    """Resume a run from its last checkpoint.

    On the same mesh and kind of processor, the result is bitwise identical to an uninterrupted run.
    """
    _preload_ray_workers(changes, engine, ray_address)
    from simdist._src.base.files.import_trust import block_bundled_imports
    from simdist._src.runs.callbacks import RunCallbacks
    from simdist._src.runs.resume import resume as resume_run
    from simdist._src.runs.scenario.loading import parse_set
    from simdist._src.runs.storage.staging import open_results

    with (
        open_results(run, print_notice, checkpoints=True, parts=ray_address is None) as place,
        block_bundled_imports(place.local_folder, trusted=trust),
    ):
        overrides = parse_set(collect_overrides(changes, engine))
        hooks = RunCallbacks(
            track=track or (), on_accepted=place.begin_writing, publish=place.publish, display_name=place.display
        )
        resumed = resume_run(place.local_folder, overrides, progress=not quiet, ray_address=ray_address, hooks=hooks)
        result = _read_result(place.local_folder, run)
    typer.echo(f"Run folder: {run}" if resumed else f"Already finished, nothing to do: {run}")
    return result


@app.command(epilog=example("simdist sweep scenario.py --over optimizer.lr=0.01,0.03 --over seed=0,1"))
@handle_output
def sweep(
    scenario: options.SCENARIO,
    over: options.OVER = None,
    global_batch: Annotated[
        int | None, typer.Option("--global-batch", min=1, metavar="N", help="Train on N examples per step on any mesh.")
    ] = None,
    out: options.OUT_OR_URL = None,
    changes: options.SET = None,
    sites: options.SITES = None,
    gpus_per_site: options.GPUS_PER_SITE = None,
    site: options.SITE = None,
    cluster: options.CLUSTER = None,
    link: options.LINK = None,
    network: options.NETWORK = None,
    engine: options.ENGINE = None,
    parallel: options.PARALLEL = None,
    ray_address: options.RAY = None,
    track: options.TRACK = None,
    retime: options.RETIME = None,
    report: Annotated[
        bool, typer.Option("--report/--no-report", help="Then write and summarize the report.", show_default=False)
    ] = False,
    quiet: options.QUIET = False,
    verbose: options.VERBOSE = False,
    as_json: options.JSON = False,
    trust: options.TRUST = False,
) -> dict[str, Any]:
    """Train every combination of the given values. Rerunning the command skips finished runs."""
    _preload_ray_workers(changes, engine, ray_address, parallel)
    with freeze_imports():
        from simdist._src.frontend.commands.sweep_command import sweep_command
        from simdist._src.runs.scenario.loading import load_sweep, parse_over, parse_set

    placement = parse_sites(sites, gpus_per_site, link, site, cluster)
    overrides = collect_overrides(prepend_network(network, changes, over), engine)
    networks = parse_over(retime or [], "--retime")
    with _open_source(scenario, [parse_set(overrides), parse_over(over or []), networks, track], trust):
        resolved = load_sweep(scenario, overrides, over or [], placement.place_sweep, global_batch)
        execution = SweepOptions(parallel, ray_address, track or (), quiet, as_json, verbose)
        result = sweep_command(resolved, out, execution, retime=networks, report=report)
    if "network.bandwidth" in parse_set(overrides).keys() | resolved.over.keys():
        _print_uncrossed_bandwidth([point["summary"] for point in result["points"]])
    return result


def _print_uncrossed_bandwidth(summaries: list[dict[str, Any]]) -> None:
    from simdist._src.runs.scenario.link_rates import describe_uncrossed_bandwidth

    # The runs of early releases did not count these bytes.
    for note in describe_uncrossed_bandwidth(
        summary.get("bottleneck_bytes_per_step", math.inf) for summary in summaries
    ):
        print_notice(note)


@app.command(epilog=example("simdist tune scenario.py --over optimizer.lr=0.003,0.01,0.03"))
@handle_output
def tune(
    scenario: options.SCENARIO,
    over: options.OVER = None,
    seeds: Annotated[str, typer.Option("--seeds", metavar="S1,S2,...", help="Seeds to tune on.")] = "100,101",
    trials: Annotated[int, typer.Option("--trials", min=1, metavar="N", help="Maximum trials per method.")] = 24,
    metric: Annotated[
        str, typer.Option("--metric", metavar="NAME", help="Loss to minimize: final_val_loss or final_train_loss.")
    ] = "final_val_loss",
    out: options.OUT = None,
    changes: options.SET = None,
    engine: options.ENGINE = None,
    parallel: options.PARALLEL = None,
    ray_address: options.RAY = None,
    track: options.TRACK = None,
    quiet: options.QUIET = False,
    as_json: options.JSON = False,
    trust: options.TRUST = False,
) -> dict[str, Any]:
    """Tune hyperparameters with a growing grid search.

    It tunes all learning rates and momenta, or the grids of --over, most important key first. A grid grows until its
    best value is bracketed. Report final results on other seeds. Rerunning the command resumes the search.
    """
    _preload_ray_workers(changes, engine, ray_address, parallel)
    from simdist._src.frontend.commands.tune_command import tune_command
    from simdist._src.runs.scenario.loading import load, parse_over, parse_set

    overrides = collect_overrides(changes, engine)
    with _open_source(scenario, [parse_set(overrides), parse_over(over or []), track], trust):
        found = load(scenario, overrides)
        settings = {"over": parse_over(over or []), "seeds": seeds.split(","), "trials": trials, "metric": metric}
        return tune_command(found, settings, out, SweepOptions(parallel, ray_address, track or (), quiet, as_json))


@app.command(epilog=example("simdist study scenarios/codecs_study.py --quick"))
@handle_output
def study(
    file: Annotated[str, typer.Argument(metavar="FILE", help="A Python file with study(), or its results.")],
    out: options.OUT = None,
    quick: Annotated[bool, typer.Option("--quick", help="Run the study's reduced version.")] = False,
    rungs: Annotated[
        list[str] | None,
        typer.Option("--rungs", metavar="KEY=V1,V2,...", help="Repeat at each value, such as workload.width."),
    ] = None,
    changes: options.SET = None,
    sites: options.SITES = None,
    gpus_per_site: options.GPUS_PER_SITE = None,
    site: options.SITE = None,
    cluster: options.CLUSTER = None,
    link: options.LINK = None,
    retime: options.RETIME = None,
    engine: options.ENGINE = None,
    parallel: options.PARALLEL = None,
    ray_address: options.RAY = None,
    track: options.TRACK = None,
    quiet: options.QUIET = False,
    verbose: options.VERBOSE = False,
    as_json: options.JSON = False,
    trust: options.TRUST = False,
    figure_width: options.FIGURE_WIDTH = None,
) -> dict[str, Any]:
    """Tune methods, compare them on fresh seeds, and report.

    Rerun it to resume. --set also takes study keys, such as tuning.trials=5.
    """
    _preload_ray_workers(changes, engine, ray_address, parallel)
    from simdist._src.extras.studies.loading import find_study_folder, load_study
    from simdist._src.extras.studies.overrides import override_study
    from simdist._src.frontend.commands.study_command import study_command
    from simdist._src.runs.scenario.loading import parse_over, parse_set

    placement = parse_sites(sites, gpus_per_site, link, site, cluster)
    overrides = parse_set(collect_overrides(changes, engine))
    if rungs:
        overrides["rungs"] = parse_over(rungs, "--rungs")
    networks = parse_over(retime or [], "--retime")
    with _open_source(file, [overrides, networks, track], trust):
        resolved = override_study(load_study(file, quick=quick), overrides, placement, networks)
        folder = out or find_study_folder(file, quick=quick)
        execution = SweepOptions(parallel, ray_address, track or (), quiet, as_json, verbose)
        return study_command(resolved, folder, execution, figure_width)


@contextmanager
def _open_source(source: str, given: list[Any], trust: bool) -> Iterator[None]:
    """Block code stored with ``source`` unless it is trusted or ``given`` names it, and warn of changed numerics."""
    from simdist._src.base.files.import_trust import block_bundled_imports
    from simdist._src.runs.reruns import warn_of_rerun

    with block_bundled_imports(source, given, trust):
        warn_of_rerun(source)
        yield


def _preload_ray_workers(
    changes: list[str] | None, engine: str | None, ray_address: str | None, parallel: int | None = None
) -> None:
    """If the options ask for an embedded Ray, let its workers import torch at the same time as this process."""
    engines = [text for text in collect_overrides(changes, engine) if text.startswith("engine.name=")]
    if ray_address in (None, "local") and (engines[-1:] == ["engine.name=ray"] or (parallel or 1) > 1):
        from simdist._src.engines.ray.embedded import preload_workers

        preload_workers()


def _add_retimings(
    result: dict[str, Any], out: str | None, retime: list[str] | None, trained: Scenario | LaunchSettings
) -> dict[str, Any]:
    """Retime the run that has just finished, print the table, and return ``result`` with the retimings."""
    if not retime:
        return result
    from simdist._src.base.settings.named_config import to_plain_data
    from simdist._src.frontend.commands.retime_command import retime_command
    from simdist._src.runs.storage.staging import open_results

    trusted = to_plain_data(trained, trained.kinds)
    with open_results(out or result["folder"], print_notice) as place:
        [run] = retime_command(place.local_folder, [], retime, None, place.display, trusted=trusted)["runs"]
    rows = [
        {"changes": timing["changes"], **timing["summary"], "bottleneck": timing["bottleneck"]}
        for timing in run["networks"]
    ]
    return {**result, "retimed": rows}


def _read_result(folder: Path, shown: str) -> dict[str, Any]:
    """Return a run's location and the contents of its ``summary.json``."""
    from simdist._src.runs.storage.schemas import Summary, read_json

    return {"folder": shown, **read_json(folder / "summary.json", Summary)}
