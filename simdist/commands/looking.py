"""The commands that train nothing of yours: how runs go, how two differ, what a scenario means, what there is."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from simdist.commands.answering import answers
from simdist.commands.options import ENGINE, JSON, SCENARIO, SET, example, local_folder


@answers
def watch(
    path: Annotated[
        Path, typer.Argument(metavar="RUN", parser=local_folder, help="A run, a sweep or a study; it may begin later.")
    ],
    as_json: JSON = False,
) -> list[dict[str, Any]]:
    """Look on while runs go: loss, time, bytes, time left.

    It only reads their folders.
    """
    from simdist.commands.watch_command import watch_command

    return watch_command(path, once=as_json)


@answers
def export(
    paths: Annotated[list[str], typer.Argument(metavar="PATH...", help="Folders or URLs of runs, sweeps or studies.")],
    to: Annotated[list[str], typer.Option("--to", metavar="NAME", help="tensorboard, wandb, mlflow or trackio.")],
    as_json: JSON = False,
) -> dict[str, Any]:
    """Bring runs that have ended to a tool in which you watch others.

    `run --track NAME` does so while they go.
    """
    from simdist.commands.export_command import export_command

    return export_command(paths, to)


@answers
def check(
    scenario: SCENARIO,
    changes: SET = None,
    engine: ENGINE = None,
    as_json: JSON = False,
    trust: Annotated[bool, typer.Option("--trust", help="Load code that a saved scenario brings along.")] = False,
) -> dict[str, Any]:
    """Validate a scenario and print it with every default.

    Without --set a file's sweep() and study() are checked, too. Nothing is trained. Code that a YAML file or a run
    folder names is not loaded: what was saved is printed then.
    """
    from simdist.commands.check_command import check_command
    from simdist.files.yaml_text import parse

    text = check_command(scenario, [*(changes or []), *([f"engine.name={engine}"] if engine else [])], trust)
    typer.echo(text)
    found: dict[str, Any] = parse(text, "the scenario")
    return found


@answers
def list_things(
    what: Annotated[
        str | None,
        typer.Argument(
            metavar="WHAT",
            help="keys, optimizers, codecs, compressions, topologies, collectives, overlap, workloads, models, "
            "schedules, devices, stragglers, trackers, attacks, or the name of one of them.",
        ),
    ] = None,
    as_json: JSON = False,
) -> dict[str, Any]:
    """Show what there is, or the settings of one method."""
    from simdist.commands.listing import list_command

    return list_command(what)


@answers
def compare(
    one: Annotated[str, typer.Argument(metavar="A", help="Folder or URL of a run, or of one of its re-timings.")],
    other: Annotated[str, typer.Argument(metavar="B", help="The same of another one.")],
    as_json: JSON = False,
) -> dict[str, Any]:
    """Say in what two runs differ: settings, bytes, times, losses."""
    from simdist.commands.compare_command import compare_command
    from simdist.results.landing import fetched

    with fetched(one) as first, fetched(other) as second:
        return compare_command(first.here, second.here, (one, other))


@answers
def init(
    kind: Annotated[
        str, typer.Argument(metavar="KIND", help="ddp, fsdp, hsdp, model (a module of yours), examples or docs.")
    ] = "fsdp",
) -> None:
    """Write a commented scenario.py into this folder.

    With "examples" a folder of the documentation's scenarios, with "docs" of its pages. What is there stays as it is.
    """
    from simdist.commands.init_command import init_command

    init_command(kind)


@answers
def doctor(as_json: JSON = False) -> dict[str, Any]:
    """Check the installation, and train for a few seconds.

    Versions, cores, memory, GPU, Ray and extras; then a small run whose bytes are held against their formula. Exit
    status 2 says what to do.
    """
    from simdist.commands.doctor_command import doctor_command

    return doctor_command()


def add_to(app: typer.Typer) -> None:
    """Register these commands."""
    app.command(epilog=example("simdist watch runs/first"))(watch)
    app.command(epilog=example("simdist export runs/first --to tensorboard"))(export)
    app.command(epilog=example("simdist compare runs/first runs/second"))(compare)
    app.command(epilog=example("simdist check scenario.py --set mesh.shards=8"))(check)
    app.command("list", epilog=example("simdist list optimizers", "simdist list muon"))(list_things)
    app.command(epilog=example("simdist init hsdp", "simdist init examples"))(init)
    app.command(epilog=example("simdist doctor"))(doctor)
