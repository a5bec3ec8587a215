"""Commands for writing a scenario and checking the installation."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from simdist.commands import options
from simdist.commands.options import collect_overrides, example, local_folder, prepend_network
from simdist.commands.output import handle_output
from simdist.errors import InputError

app = typer.Typer()


@app.command(epilog=example("simdist init hsdp", "simdist init --method compression"))
@handle_output
def init(
    kind: Annotated[
        str | None,
        typer.Argument(metavar="KIND", help="ddp, fsdp (default), hsdp, model (your own nn.Module), examples or docs."),
    ] = None,
    method: Annotated[
        str | None,
        typer.Option(metavar="KIND", help="Write method.py instead: a compression, codec, optimizer or schedule."),
    ] = None,
) -> None:
    """Write a commented scenario.py into this folder.

    "examples" copies the example scenarios and "docs" the documentation. Existing files are never overwritten.
    """
    from simdist.commands.init_command import init_command, init_method

    if method is None:
        init_command("fsdp" if kind is None else kind)
    elif kind is None:
        init_method(method)
    else:
        raise InputError(f"--method: got it together with {kind!r}; expected only one of them")


@app.command(epilog=example("simdist check scenario.py --set mesh.shards=8"))
@handle_output
def check(
    scenario: options.SCENARIO,
    changes: options.SET = None,
    network: options.NETWORK = None,
    engine: options.ENGINE = None,
    as_json: options.JSON = False,
    trust: Annotated[bool, typer.Option("--trust", help="Load code stored with a saved scenario.")] = False,
) -> dict[str, Any]:
    """Validate a scenario and print it with defaults filled in.

    Without --set, the file's sweep() and study() are validated too. Code named by a YAML file or run folder is loaded
    only with --trust; otherwise the saved settings are printed.
    """
    from simdist.commands.check_command import check_command
    from simdist.files.yaml_io import parse_yaml

    text = check_command(scenario, collect_overrides(prepend_network(network, changes), engine), trust)
    typer.echo(text)
    found: dict[str, Any] = parse_yaml(text, "the scenario")
    return found


@app.command(epilog=example("simdist calibrate iperf3.txt ping.txt --out network.yaml"))
@handle_output
def calibrate(
    files: Annotated[
        list[Path], typer.Argument(metavar="FILE...", help="Output of iperf3, iperf 2, ping or nccl-tests.")
    ],
    out: Annotated[
        Path | None, typer.Option("--out", metavar="FILE", parser=local_folder, help="Save the settings for --network.")
    ] = None,
    changes: Annotated[
        list[str] | None, typer.Option("--set", metavar="KEY=VALUE", help="Keep a known network key; repeatable.")
    ] = None,
    operation: Annotated[
        str | None, typer.Option("--operation", metavar="NAME", help="The collective, if nccl-tests omits it.")
    ] = None,
    verbose: options.VERBOSE = False,
    as_json: options.JSON = False,
) -> dict[str, Any]:
    """Fit network settings to iperf3, ping or nccl-tests.

    Prints the settings, and each measurement beside its prediction. --out replaces only files that calibrate wrote.
    """
    from simdist.commands.calibrate_command import calibrate_command

    return calibrate_command(files, changes or [], operation, out, verbose=verbose)


@app.command("list", epilog=example("simdist list optimizers", "simdist list muon"))
@handle_output
def list_things(
    what: Annotated[
        str | None,
        typer.Argument(
            metavar="WHAT",
            help="keys, optimizers, codecs, compressions, topologies, collectives, overlap, workloads, models, "
            "schedules, devices, stragglers, trackers, attacks, noises, privacy, or the name of one of them.",
        ),
    ] = None,
    as_json: options.JSON = False,
) -> dict[str, Any]:
    """List available components, or the settings of one."""
    from simdist.commands.list_command import list_command

    return list_command(what)


@app.command(epilog=example("simdist doctor"))
@handle_output
def doctor(
    as_json: options.JSON = False,
    gpu: Annotated[
        str | None, typer.Option("--gpu", metavar="DEVICE", help="Also test this machine's GPU, such as h100.")
    ] = None,
) -> dict[str, Any]:
    """Check the installation and train for a few seconds.

    Reports versions, cores, memory, GPU, Ray and extras, then checks the byte counts of a small run against FSDP's
    formula. Exits with status 2 and a remedy if a check fails.

    --gpu takes a name from `simdist list devices`. It trains on the GPU for about five minutes, compares the results
    with the CPU's and the speed with a plan, and writes a file for a bug report.
    """
    from simdist.commands.doctor_command import doctor_command

    return doctor_command(gpu)
