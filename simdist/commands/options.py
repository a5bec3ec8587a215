"""The arguments and options that several commands have, and those that answer in place of a command."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from simdist import __version__
from simdist.commands.answering import report_error
from simdist.errors import InputError


def example(*commands: str) -> str:
    """Return what a command's help ends with: commands as they are, line by line."""
    return "\b\n" + "\n".join(["Examples:" if len(commands) > 1 else "Example:", *(f"  {one}" for one in commands)])


SCENARIO = Annotated[
    str, typer.Argument(metavar="SCENARIO", help="A Python file with scenario(), a scenario.yaml, or a run folder.")
]


def local_folder(text: str) -> Path:
    """Read the name of a folder; a URL would make a folder of a strange name."""
    from simdist.files.remote import is_url

    if is_url(text):
        raise typer.BadParameter(f"got {text!r}, a URL; expected a folder of this machine")
    return Path(text)


OUT = Annotated[
    Path | None, typer.Option("--out", metavar="DIR", parser=local_folder, help="A new folder for the results.")
]
OUT_OR_URL = Annotated[
    str | None,
    typer.Option("--out", metavar="DIR|URL", help="A new folder for the results, or s3://BUCKET/FOLDER etc."),
]
PARALLEL = Annotated[int | None, typer.Option("--parallel", min=1, metavar="N", help="At most N points at a time.")]
SET = Annotated[list[str] | None, typer.Option("--set", metavar="KEY=VALUE", help="Change a key; may be repeated.")]
OVER = Annotated[
    list[str] | None, typer.Option("--over", metavar="KEY=V1,V2,...", help="Every one of these values; repeatable.")
]
ENGINE = Annotated[str | None, typer.Option("--engine", metavar="NAME", help="inline, stacked or ray.")]
RAY = Annotated[str | None, typer.Option("--ray-address", metavar="ADDR", help="Attach to this Ray cluster.")]
TRACK = Annotated[
    list[str] | None,
    typer.Option("--track", metavar="NAME", help="Watch in tensorboard, wandb, mlflow or trackio; repeatable."),
]
QUIET = Annotated[bool, typer.Option("--quiet", help="No progress bar, no table of a run.")]
JSON = Annotated[bool, typer.Option("--json", help="Print the same as JSON, and nothing else on stdout.")]
TRUST = Annotated[bool, typer.Option("--trust", help="Run code that a saved scenario brings along.")]


def _print_version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"simdist {__version__}")
        raise typer.Exit


def _print_completion(context: typer.Context, shell: str | None) -> None:
    if shell is not None:
        from simdist.commands.completing import completion

        try:
            typer.echo(completion(shell, context.command))
        except InputError as error:
            raise typer.Exit(report_error(error)) from None
        raise typer.Exit


VERSION = Annotated[bool, typer.Option("--version", help="Print the version.", callback=_print_version, is_eager=True)]
COMPLETION = Annotated[
    str | None,
    typer.Option(
        "--completion",
        metavar="SHELL",
        help="Print what completes words in bash, zsh or fish.",
        callback=_print_completion,
        is_eager=True,
    ),
]
