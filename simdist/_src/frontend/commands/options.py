"""Arguments, options and help formats shared by several commands."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, NamedTuple

import typer
from typer.core import TyperCommand

from simdist import __version__
from simdist._src.base.errors import InputError
from simdist._src.frontend.commands.output import report_error

if TYPE_CHECKING:
    from simdist._src.runs.site_options import SiteOptions


class GroupedCommand(TyperCommand):
    """A command with many options. Typer's own panels need Rich's formatting, which the plain help does not use."""

    #: Title -> the first name of each of its options, separated by spaces. The remaining options come last.
    groups: ClassVar[Mapping[str, str]]

    def format_options(self, ctx: Any, formatter: Any) -> None:
        records = {param.opts[0]: record for param in self.get_params(ctx) if (record := param.get_help_record(ctx))}
        sections = {"Arguments": [records.pop(name) for name in [*records] if not name.startswith("-")]}
        sections |= {title: [records.pop(name) for name in names.split()] for title, names in self.groups.items()}
        for title, rows in {**sections, "Other options": [*records.values()]}.items():
            with formatter.section(title):
                formatter.write_dl(rows)


class SweepOptions(NamedTuple):
    """The options of the commands that train several runs.

    Attributes:
        parallel: maximum number of concurrent runs; defaults to one, or to the capacity of a cluster.
        ray_address: address of a Ray cluster to run on.
        track: experiment trackers that receive each finished run.
        quiet: whether to hide the progress bars.
        as_json: whether to write progress to stderr instead of stdout.
        verbose: whether to print detailed tables too, and in a study a line for every run.
    """

    parallel: int | None
    ray_address: str | None
    track: Sequence[str]
    quiet: bool
    as_json: bool
    verbose: bool = False


def example(*commands: str) -> str:
    """Format example commands as a help epilog that is not rewrapped."""
    return "\b\n" + "\n".join(
        ["Examples:" if len(commands) > 1 else "Example:", *(f"  {command}" for command in commands)]
    )


def collect_overrides(changes: list[str] | None, engine: str | None) -> list[str]:
    """Merge ``--set`` and ``--engine`` into one list of ``KEY=VALUE`` strings."""
    return [*(changes or []), *([f"engine.name={engine}"] if engine else [])]


def prepend_network(network: Path | None, changes: list[str] | None, over: list[str] | None = None) -> list[str]:
    """Return the ``KEY=VALUE`` strings of a ``--network`` file, then those of ``--set``.

    Keys that ``--set`` or ``--over`` name are not taken from the file.
    """
    if network is None:
        return changes or []
    from simdist._src.base.machine.terminal import print_notice
    from simdist._src.runs.scenario.network_file import describe_unmeasured_links, read_network_file

    given = [text.partition("=")[0].strip() for text in (*(changes or []), *(over or []))]
    settings = read_network_file(network, given)
    if "network.bandwidth" not in given and (note := describe_unmeasured_links(network)):
        print_notice(note)
    return [*(f"{key}={json.dumps(value, ensure_ascii=False)}" for key, value in settings.items()), *(changes or [])]


def parse_sites(
    sites: int | None, gpus_per_site: int | None, link: str | None, site: list[str] | None, cluster: Path | None
) -> SiteOptions:
    """Parse the options that describe sites."""
    from simdist._src.runs.site_options import SiteOptions

    if site and cluster:
        raise InputError(f"--site: got {site[0]!r} with --cluster {cluster}; expected all sites in one of them")
    return SiteOptions.parse(sites, gpus_per_site, link, cluster or site)


def parse_tokens(text: str | None) -> float | None:
    """Parse ``--tokens``."""
    from simdist._src.base.settings.units import parse_count

    try:
        return None if text is None else parse_count(text)
    except ValueError as error:
        raise InputError(f"--tokens: {error}") from None


SCENARIO = Annotated[str, typer.Argument(metavar="SCENARIO", help="A Python or YAML file, or a run folder.")]


def local_folder(text: str) -> Path:
    """Parse a local path, rejecting URLs."""
    from simdist._src.base.files.remote import is_url

    if is_url(text):
        raise typer.BadParameter(f"got {text!r}, a URL; expected a local folder")
    return Path(text)


OUT = Annotated[
    Path | None, typer.Option("--out", metavar="DIR", parser=local_folder, help="A new folder for the results.")
]
OUT_OR_URL = Annotated[
    str | None,
    typer.Option("--out", metavar="DIR|URL", help="A new folder for the results, or s3://... etc."),
]
PARALLEL = Annotated[int | None, typer.Option("--parallel", min=1, metavar="N", help="Run at most N runs at a time.")]
SET = Annotated[list[str] | None, typer.Option("--set", metavar="KEY=VALUE", help="Override a key; repeatable.")]
NETWORK = Annotated[Path | None, typer.Option("--network", metavar="FILE", help="Settings from calibrate or measure.")]
MEASURED = Annotated[
    str | None,
    typer.Option("--measured", metavar="SPEED", help="Scale compute to your measured speed, such as 9000tokens/s."),
]
MEASURED_ON = Annotated[
    list[str] | None,
    typer.Option("--measured-on", metavar="KEY=VALUE", help="A setting that differed in that measurement; repeatable."),
]
LOSSES = Annotated[
    str | None, typer.Option("--losses", metavar="FILE", help="A measured loss curve to join with the times.")
]
LOSS_RUN = Annotated[str | None, typer.Option("--loss-run", metavar="NAME", help="The run, if the file has several.")]
LOSS_COLUMN = Annotated[
    str | None, typer.Option("--loss-column", metavar="NAME", help="The column of the loss to compare.")
]
TRAIN_LOSS_COLUMN = Annotated[
    str | None, typer.Option("--train-loss-column", metavar="NAME", help="The column of the training loss.")
]
STEP_COLUMN = Annotated[
    str | None, typer.Option("--step-column", metavar="NAME", help="The column of optimizer steps.")
]
TOKEN_COLUMN = Annotated[
    str | None, typer.Option("--token-column", metavar="NAME", help="The column of tokens trained on.")
]
STEP_SCALE = Annotated[
    int | None,
    typer.Option("--step-scale", metavar="N", help="Steps per logged step, as in a log of rounds."),
]
TOKEN_SCALE = Annotated[
    int | None, typer.Option("--token-scale", metavar="N", help="Tokens per logged token, as in one replica's log.")
]
OVER = Annotated[
    list[str] | None, typer.Option("--over", metavar="KEY=V1,V2,...", help="Train at each of these values; repeatable.")
]
RETIME = Annotated[
    list[str] | None,
    typer.Option("--retime", metavar="KEY=V1,V2,...", help="Retime at these values, without training again."),
]
SITES = Annotated[int | None, typer.Option("--sites", metavar="N", help="Divide the workers among N sites.")]
GPUS_PER_SITE = Annotated[int | None, typer.Option("--gpus-per-site", metavar="N", hidden=True)]
SITE = Annotated[
    list[str] | None, typer.Option("--site", metavar="GPUS[,LINK]", help="A site, such as 4xa100; repeatable.")
]
CLUSTER = Annotated[
    Path | None, typer.Option("--cluster", metavar="FILE", help="YAML file with each site's GPUs and link.")
]
LINK = Annotated[
    str | None, typer.Option("--link", metavar="RATE,LATENCY", help="Each site's link (one-way latency); also up=RATE.")
]
ENGINE = Annotated[str | None, typer.Option("--engine", metavar="NAME", help="auto, inline, stacked or ray.")]
RAY = Annotated[str | None, typer.Option("--ray-address", metavar="ADDR", help="Attach to this Ray cluster.")]
TRACK = Annotated[
    list[str] | None,
    typer.Option("--track", metavar="NAME", help="tensorboard, wandb, mlflow or trackio; repeatable."),
]
QUIET = Annotated[bool, typer.Option("--quiet", help="Hide the progress bar and run summary.")]
FIGURE_WIDTH = Annotated[
    str | None, typer.Option("--figure-width", metavar="W", help="Size figures for a paper: column, 5.5in, 84mm.")
]
VERBOSE = Annotated[bool, typer.Option("--verbose", "-v", help="Also print detailed tables and notes.")]
JSON = Annotated[bool, typer.Option("--json", help="Print only JSON on stdout.")]
TRUST = Annotated[bool, typer.Option("--trust", help="Run code stored with a saved scenario.")]


def _print_version(requested: bool) -> None:
    if requested:
        typer.echo(f"simdist {__version__}")
        raise typer.Exit


def _print_completion(context: typer.Context, shell: str | None) -> None:
    if shell is not None:
        from simdist._src.frontend.commands.shell_completion import build_completion_script

        try:
            typer.echo(build_completion_script(shell, context.command))
        except InputError as error:
            raise typer.Exit(report_error(error)) from None
        raise typer.Exit


VERSION = Annotated[bool, typer.Option("--version", help="Print the version.", callback=_print_version, is_eager=True)]
COMPLETION = Annotated[
    str | None,
    typer.Option(
        "--completion",
        metavar="SHELL",
        help="Print a completion script for bash, zsh or fish.",
        callback=_print_completion,
        is_eager=True,
    ),
]
