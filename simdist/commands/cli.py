"""The command line: reads arguments, calls the functions behind, and turns errors into one message and a status.

Exit status: 0 done, 2 bad input, 3 the run failed, 130 interrupted. torch, ray and matplotlib are imported inside the
commands, so that ``simdist --help`` answers at once.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from simdist.commands import looking
from simdist.commands.answering import answers, options, report_error
from simdist.commands.options import (
    COMPLETION,
    ENGINE,
    JSON,
    OUT,
    OUT_OR_URL,
    OVER,
    PARALLEL,
    QUIET,
    RAY,
    SCENARIO,
    SET,
    TRACK,
    TRUST,
    VERSION,
    example,
    local_folder,
)
from simdist.errors import InputError
from simdist.machine.interrupting import hear, hear_no_more, leave
from simdist.machine.own_folders import remove_abandoned
from simdist.machine.printing import print_patiently

if TYPE_CHECKING:
    from simdist.scenario import Scenario

app = typer.Typer(
    name="simdist",
    help="A testbed for distributed training without a cluster: real training, counted bytes, simulated network time.",
    epilog=example("simdist init && simdist run scenario.py", "simdist COMMAND -h"),
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,  # boxes take a screen and say nothing
    context_settings={"help_option_names": ["-h", "--help"]},
)


def _check_names() -> None:
    """Refuse names that could not be written down at the end of a run of hours: in tables, YAML and messages.

    Raises:
        InputError: for a working directory that is gone, and for names that are no text.
    """
    try:
        here = os.getcwd()
    except OSError as error:
        raise InputError(
            f"the working directory is gone ({error.strerror}); expected an existing one: go to another folder"
        ) from None
    for name in (*sys.argv[1:], here):
        try:
            name.encode()
        except UnicodeEncodeError:
            raise InputError(
                f"got the name {name!a}, whose bytes are no text in {sys.getfilesystemencoding()}; expected names "
                "in UTF-8: rename what is called so, or set LC_ALL=C.UTF-8 if they are"
            ) from None


@app.callback()
@answers
def common(
    version: VERSION = False,
    completion: COMPLETION = None,
    debug: Annotated[bool, typer.Option("--debug", help="Show tracebacks (also: SIMDIST_DEBUG=1).")] = False,
) -> None:
    """Run, re-time and compare distributed training without a cluster."""
    options["debug"] = debug or os.environ.get("SIMDIST_DEBUG", "") not in ("", "0")
    _check_names()
    remove_abandoned()


def _overrides(changes: list[str] | None, engine: str | None) -> list[str]:
    return [*(changes or []), *([f"engine.name={engine}"] if engine else [])]


def _news(text: str) -> None:
    typer.echo(f"simdist: {text}", err=True)


def _ended(folder: Path, shown: str) -> dict[str, Any]:
    """Return what ``summary.json`` says of a run, and where it is."""
    from simdist.results.reading import Summary, read_json

    return {"folder": shown, **read_json(folder / "summary.json", Summary)}


def _uses_ray(scenario: Scenario, ray_address: str | None) -> None:
    if ray_address is not None and scenario.engine.name != "ray":
        raise InputError(
            f"--ray-address: got {ray_address!r} with engine {scenario.engine.name!r}; expected --engine ray with it"
        )


@app.command(epilog=example("simdist run scenario.py --set optimizer.lr=0.01 --out runs/first"))
@answers
def run(
    scenario: SCENARIO,
    out: OUT_OR_URL = None,
    changes: SET = None,
    engine: ENGINE = None,
    ray_address: RAY = None,
    track: TRACK = None,
    quiet: QUIET = False,
    as_json: JSON = False,
    trust: TRUST = False,
) -> dict[str, Any]:
    """Train once: real values, counted bytes, simulated seconds."""
    from simdist.files.trust import running_from
    from simdist.scenario.loading import load_scenario, parse_set

    overrides = _overrides(changes, engine)
    with running_from(scenario, [parse_set(overrides), track], trust):
        resolved = load_scenario(scenario, overrides)
        _uses_ray(resolved, ray_address)
        from simdist.results.landing import landing
        from simdist.runs import running
        from simdist.runs.hooks import Hooks

        with landing(out, "run", _news) as place:
            folder = running.run(
                resolved,
                out=place.folder,
                progress=not quiet,
                ray_address=ray_address,
                publish=place.publish,
                shown=place.shown,
                hooks=Hooks(track=track or ()),
            )
            found = _ended(folder, place.shown(folder))
    typer.echo(f"Run folder: {place.shown(folder)}")
    return found


@app.command(epilog=example("simdist resume runs/first"))
@answers
def resume(
    run: Annotated[str, typer.Argument(metavar="RUN", help="Folder or URL of a run that did not get to its end.")],
    changes: SET = None,
    engine: ENGINE = None,
    ray_address: RAY = None,
    track: TRACK = None,
    quiet: QUIET = False,
    as_json: JSON = False,
    trust: TRUST = False,
) -> dict[str, Any]:
    """Go on with a run from its last checkpoint.

    On one kind of processor it comes to the bits of a run that never stopped.
    """
    from simdist.files.trust import running_from
    from simdist.results.landing import fetched
    from simdist.runs import resuming
    from simdist.runs.hooks import Hooks
    from simdist.scenario.loading import parse_set

    with fetched(run, _news, checkpoints=True) as place, running_from(place.here, trusted=trust):
        went_on = resuming.resume(
            place.here,
            parse_set(_overrides(changes, engine)),
            progress=not quiet,
            ray_address=ray_address,
            publish=place.publish,
            shown=place.shown,
            hooks=Hooks(track=track or ()),
        )
        found = _ended(place.here, run)
    typer.echo(f"Run folder: {run}" if went_on else f"Finished before, nothing to do: {run}")
    return found


@app.command(epilog=example("simdist sweep scenario.py --over optimizer.lr=0.01,0.03 --over seed=0,1"))
@answers
def sweep(
    scenario: SCENARIO,
    over: OVER = None,
    out: OUT_OR_URL = None,
    changes: SET = None,
    engine: ENGINE = None,
    parallel: PARALLEL = None,
    ray_address: RAY = None,
    track: TRACK = None,
    quiet: QUIET = False,
    as_json: JSON = False,
    trust: TRUST = False,
) -> dict[str, Any]:
    """Run every combination of some values.

    Finished points are skipped, so the same command takes a sweep up again. Points run one after the other, or side by
    side: with --parallel on this machine, with --ray-address on a cluster.
    """
    from simdist.files.trust import running_from
    from simdist.scenario.loading import load_sweep, parse_over, parse_set

    overrides = _overrides(changes, engine)
    with running_from(scenario, [parse_set(overrides), parse_over(over or []), track], trust):
        wanted = load_sweep(scenario, overrides, over or [])
        from simdist.commands.sweep_command import sweep_command

        return sweep_command(
            wanted,
            out,
            parallel=parallel,
            ray_address=ray_address,
            track=track or (),
            progress=not quiet,
            apart=as_json,
        )


@app.command(epilog=example("simdist tune scenario.py --over optimizer.lr=0.003,0.01,0.03"))
@answers
def tune(
    scenario: SCENARIO,
    over: OVER = None,
    seeds: Annotated[str, typer.Option("--seeds", metavar="S1,S2,...", help="To tune on; report others.")] = "100,101",
    trials: Annotated[int, typer.Option("--trials", min=1, metavar="N", help="Settings for a method, at most.")] = 24,
    metric: Annotated[str, typer.Option("--metric", metavar="NAME", help="Or final_train_loss.")] = "final_val_loss",
    out: OUT = None,
    changes: SET = None,
    engine: ENGINE = None,
    parallel: PARALLEL = None,
    ray_address: RAY = None,
    track: TRACK = None,
    quiet: QUIET = False,
    as_json: JSON = False,
    trust: TRUST = False,
) -> dict[str, Any]:
    """Choose settings on tuning seeds.

    --over has the first values, the most important key first; grids widen until the best is bracketed. Every trial is
    kept, and the same command goes on where it was left.
    """
    from simdist.commands.tune_command import tune_command
    from simdist.files.trust import running_from
    from simdist.scenario.loading import load, parse_over, parse_set

    overrides = _overrides(changes, engine)
    with running_from(scenario, [parse_set(overrides), parse_over(over or []), track], trust):
        return tune_command(
            load(scenario, overrides),
            {"over": parse_over(over or []), "seeds": seeds.split(","), "trials": trials, "metric": metric},
            out,
            parallel=parallel,
            ray_address=ray_address,
            track=track,
            progress=not quiet,
            apart=as_json,
        )


@app.command(epilog=example("simdist study scenarios/codecs_study.py --quick"))
@answers
def study(
    file: Annotated[str, typer.Argument(metavar="FILE", help="A Python file with study(), or a study's folder.")],
    out: OUT = None,
    quick: Annotated[bool, typer.Option("--quick", help="The small form that the study describes.")] = False,
    parallel: PARALLEL = None,
    ray_address: RAY = None,
    track: TRACK = None,
    quiet: QUIET = False,
    as_json: JSON = False,
    trust: TRUST = False,
) -> dict[str, Any]:
    """Tune methods alike, compare them on fresh seeds, and report.

    The chosen settings are priced under all networks that the study names. The same command goes on where it was left.
    """
    from simdist.commands.study_command import study_command
    from simdist.files.trust import running_from
    from simdist.studies.reading import home_of, load_study

    with running_from(file, [track], trust):
        wanted = load_study(file, quick=quick)
        home = out or home_of(file, quick=quick)
        return study_command(
            wanted, home, parallel=parallel, ray_address=ray_address, track=track, progress=not quiet, apart=as_json
        )


@app.command(epilog=example("simdist retime runs/first --over network.bandwidth=10Mbit/s,1Gbit/s"))
@answers
def retime(
    run: Annotated[str, typer.Argument(metavar="RUN", help="Folder or URL of a run, or of a sweep, for all in it.")],
    changes: SET = None,
    over: OVER = None,
    out: OUT = None,
    as_json: JSON = False,
) -> dict[str, Any]:
    """Price a recorded run under other networks, without training."""
    from simdist.commands.retime_command import retime_command
    from simdist.results.landing import fetched

    with fetched(run, _news) as place:
        return retime_command(place.here, changes or [], over or [], out, place.shown)


@app.command(epilog=example("simdist plan llama3-8b --set mesh.shards=64 --over wire.grads=fp32,bf16"))
@answers
def plan(
    model: Annotated[
        str,
        typer.Argument(metavar="MODEL", help="Of `simdist list models`, a scenario or study, or FILE.py:FUNCTION."),
    ],
    over: OVER = None,
    out: OUT = None,
    changes: SET = None,
    as_json: JSON = False,
    trust: TRUST = False,
) -> dict[str, Any]:
    """Bytes, step time and memory of a big model, from shapes alone."""
    from simdist.commands.plan_command import plan_command
    from simdist.files.trust import running_from
    from simdist.scenario.loading import parse_over, parse_set

    with running_from(model, [parse_set(changes or []), parse_over(over or [])], trust):
        return plan_command(model, changes or [], over or [], out)


@app.command(epilog=example("simdist report runs/first runs/second"))
@answers
def report(
    paths: Annotated[list[str], typer.Argument(metavar="PATH...", help="Folders or URLs of runs or sweeps.")],
    out: OUT = None,
    changes: SET = None,
    target: Annotated[float | None, typer.Option("--target", metavar="LOSS", help="Time methods to this loss.")] = None,
    group_by: Annotated[
        str | None, typer.Option("--group-by", metavar="KEY,...", help="Scenario keys that make a method.")
    ] = None,
    csv: Annotated[
        Path | None, typer.Option("--csv", metavar="DIR", parser=local_folder, help="All tables as CSV, too.")
    ] = None,
    latex: Annotated[bool, typer.Option("--latex", help="Print a table for a paper's column (booktabs).")] = False,
    table: Annotated[
        str | None,
        typer.Option("--table", metavar="NAME,...", help="Print these tables, or 'all' (also with --latex)."),
    ] = None,
    as_json: JSON = False,
) -> dict[str, Any]:
    """Compare methods over seeds: who wins where, with figures.

    Runs that differ in their seed and in tuned numbers (learning rates, ...) are one method. With --set
    network.KEY=VALUE, overlap.KEY=VALUE or compute.KEY=VALUE the table of bandwidths is for that.
    """
    from simdist.commands.report_command import report_command
    from simdist.results.landing import all_fetched

    if as_json and (latex or table is not None):
        raise InputError(f"got both {'--latex' if latex else '--table'} and --json, which has all tables; expected one")
    with all_fetched(paths, out, _news) as (folders, shown):
        return report_command(folders, out, changes or [], shown, target, group_by, csv, latex, table)


looking.add_to(app)


def main() -> None:
    """Entry point of the ``simdist`` command."""
    print_patiently()
    hear()
    try:
        app()
        status: Any = 0
    except KeyboardInterrupt as error:
        status = report_error(error)
    except SystemExit as end:
        status = end.code
        if isinstance(interrupted := getattr(end.__context__, "__cause__", None), KeyboardInterrupt):
            report_error(interrupted)  # typer, which caught it before a command began, says nothing
    hear_no_more()
    if "ray" in sys.modules or status == 130:
        leave(status if isinstance(status, int) else int(status is not None))
    sys.exit(status)


if __name__ == "__main__":
    main()
