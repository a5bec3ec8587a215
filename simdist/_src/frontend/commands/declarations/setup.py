"""Commands for writing a scenario and checking the installation."""

from __future__ import annotations

import sys
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any

import typer
from typer.core import TyperCommand

from simdist._src.base.errors import InputError
from simdist._src.frontend.commands import options
from simdist._src.frontend.commands.options import collect_overrides, example, local_folder, prepend_network
from simdist._src.frontend.commands.output import handle_output

app = typer.Typer()


@app.command(epilog=example("simdist init", "simdist init gpu --size 30M", "simdist init --method compression"))
@handle_output
def init(
    kind: Annotated[
        str | None,
        typer.Argument(
            metavar="KIND", help="hsdp (default), ddp, fsdp, model (your own nn.Module), gpu, examples or docs."
        ),
    ] = None,
    size: Annotated[
        str | None, typer.Option("--size", metavar="N", help="With gpu, the number of parameters; 124M by default.")
    ] = None,
    method: Annotated[
        str | None,
        typer.Option(metavar="KIND", help="Write method.py instead: a compression, codec, optimizer or schedule."),
    ] = None,
) -> None:
    """Write a commented scenario.py into this folder.

    "gpu" is a study at real scale on one GPU. "examples" copies the example scenarios and "docs" the documentation.
    Existing files are never overwritten.
    """
    from simdist._src.frontend.commands.init_command import init_command, init_gpu, init_method

    if kind == "gpu" and method is None:
        init_gpu("124M" if size is None else size)
    elif size is not None:
        raise InputError(f"--size: got {size!r}, which applies only to `simdist init gpu`; expected no --size")
    elif method is None:
        init_command("hsdp" if kind is None else kind)
    elif kind is None:
        init_method(method)
    else:
        raise InputError(f"--method: got it together with {kind!r}; expected only one of them")


@app.command(epilog=example("simdist check scenario.py --set mesh.shards=8", "simdist check scenario.py --gpu h100"))
@handle_output
def check(
    scenario: options.SCENARIO,
    changes: options.SET = None,
    network: options.NETWORK = None,
    engine: options.ENGINE = None,
    gpu: Annotated[
        str | None, typer.Option("--gpu", metavar="NAME", help="Estimate the wall hours and memory on this GPU.")
    ] = None,
    verbose: Annotated[bool, typer.Option("--verbose", "-v", help="Print all settings in a terminal too.")] = False,
    as_json: options.JSON = False,
    trust: Annotated[bool, typer.Option("--trust", help="Load code stored with a saved scenario.")] = False,
) -> dict[str, Any]:
    """Validate a scenario and summarize it. A file or pipe also gets all settings.

    It needs no GPU, and checks a large model from its shapes. Without --set, the file's sweep() and study() are
    validated too. Code named by a YAML file or run folder is loaded only with --trust; otherwise the saved settings are
    printed.
    """
    from simdist._src.base.files.yaml_io import parse_yaml
    from simdist._src.frontend.commands.check_command import check_command, shorten_for_terminal
    from simdist._src.frontend.commands.check_gpu import GpuEstimates

    estimates = None if gpu is None else GpuEstimates(gpu)
    text = check_command(scenario, collect_overrides(prepend_network(network, changes), engine), trust, estimates)
    typer.echo(shorten_for_terminal(text) if sys.stdout.isatty() and not verbose else text)
    found: dict[str, Any] = parse_yaml(text, "the scenario")
    return found if estimates is None else {"estimates": estimates.rows, **found}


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
    from simdist._src.frontend.commands.calibrate_command import calibrate_command

    return calibrate_command(files, changes or [], operation, out, verbose=verbose)


@app.command(epilog=example("simdist measure scenario.py", "simdist measure scenario.py --profile-only"))
@handle_output
def measure(
    scenario: options.SCENARIO,
    changes: options.SET = None,
    out: Annotated[
        Path | None, typer.Option("--out", metavar="FILE", parser=local_folder, help="A new file for the result.")
    ] = None,
    periods: Annotated[int, typer.Option("--periods", min=1, metavar="N", help="Steps or rounds to time.")] = 5,
    profile_only: Annotated[
        bool, typer.Option("--profile-only", help="Time only the computation, in one process.")
    ] = False,
    model: Annotated[
        str | None, typer.Option("--model", metavar="NAME", help="Replace the workload, as plan does.")
    ] = None,
    as_json: options.JSON = False,
    trust: options.TRUST = False,
) -> dict[str, Any]:
    """Run a scenario as a real job, beside its prediction.

    Starts a rank for each worker on this machine, or uses those of `torchrun ... -m simdist measure`. Saves the fitted
    link and each method's compute times for --network.
    """
    from simdist._src.frontend.commands.measure_command import measure_command

    result = measure_command(scenario, changes or [], out, periods, model, profile_only=profile_only, trust=trust)
    if result is None:  # only rank 0 prints
        raise typer.Exit
    return result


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
    from simdist._src.frontend.commands.list_command import list_command

    return list_command(what)


class _DoctorCommand(TyperCommand):
    """Accepts ``--gpu`` without a name, which Typer cannot declare."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        pairs = pairwise([*args, "--"])
        return super().parse_args(ctx, ["--gpu=" if x == "--gpu" and after[:1] == "-" else x for x, after in pairs])


@app.command(cls=_DoctorCommand, epilog=example("simdist doctor"))
@handle_output
def doctor(
    as_json: options.JSON = False,
    gpu: Annotated[
        str | None, typer.Option("--gpu", metavar="[NAME]", help="Also test this machine's GPU, such as h100.")
    ] = None,
) -> dict[str, Any]:
    """Check the installation and train for a few seconds.

    Reports versions, cores, memory, GPU, Ray and extras, then checks the byte counts of a small run against FSDP's
    formula. Exits with status 2 and a remedy if a check fails.

    --gpu trains on the GPU for several minutes, compares the results with the CPU's, and writes a file for a bug
    report. With a name from `simdist list devices`, it also compares the speed with a plan.
    """
    from simdist._src.frontend.commands.doctor_command import doctor_command

    return doctor_command(gpu)
