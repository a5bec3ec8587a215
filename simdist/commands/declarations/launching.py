"""The command that runs a user's own training script."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from simdist.commands.options import (
    ENGINE,
    JSON,
    MEASURED,
    MEASURED_ON,
    NETWORK,
    OUT,
    OVER,
    QUIET,
    RAY,
    SET,
    collect_overrides,
    example,
    prepend_network,
)
from simdist.commands.output import handle_output

app = typer.Typer()


@app.command(
    # As with torchrun, everything after the script belongs to the script.
    context_settings={"allow_interspersed_args": False},
    epilog=example("simdist launch --workers 8 --set network.bandwidth=1Gbit/s train.py --lr 0.1"),
)
@handle_output
def launch(
    script: Annotated[str, typer.Argument(metavar="SCRIPT", help="A Python file that runs under torchrun.")],
    args: Annotated[list[str] | None, typer.Argument(metavar="[ARGS]...", help="The script's arguments.")] = None,
    workers: Annotated[int | None, typer.Option("--workers", min=1, metavar="N", help="Number of ranks.")] = None,
    per_node: Annotated[
        int | None,
        typer.Option(
            "--nproc-per-node", "--nproc_per_node", min=1, metavar="N", help="Ranks per node, as for torchrun."
        ),
    ] = None,
    nodes: Annotated[int | None, typer.Option("--nnodes", min=1, metavar="N", help="Nodes, as for torchrun.")] = None,
    module: Annotated[bool, typer.Option("--module", "-m", help="SCRIPT is a module, as with python -m.")] = False,
    standalone: Annotated[bool, typer.Option("--standalone", hidden=True)] = False,
    shapes_only: Annotated[bool, typer.Option("--shapes-only", help="Run without data, at any size.")] = False,
    max_steps: Annotated[
        int | None, typer.Option("--max-steps", min=1, metavar="N", help="End the script after N steps.")
    ] = None,
    losses: Annotated[
        str | None, typer.Option("--losses", metavar="FILE", help="Measured loss curve, as for `simdist plan`.")
    ] = None,
    # The error for a file that needs one of the next five options names it.
    loss_run: Annotated[str | None, typer.Option("--loss-run", metavar="NAME", hidden=True)] = None,
    loss_column: Annotated[str | None, typer.Option("--loss-column", metavar="NAME", hidden=True)] = None,
    train_loss_column: Annotated[str | None, typer.Option("--train-loss-column", metavar="NAME", hidden=True)] = None,
    step_column: Annotated[str | None, typer.Option("--step-column", metavar="NAME", hidden=True)] = None,
    token_column: Annotated[str | None, typer.Option("--token-column", metavar="NAME", hidden=True)] = None,
    wire: Annotated[
        list[str] | None,
        typer.Option("--wire", metavar="OP=CODEC", help="Lossy codec, as all_gather=int8; repeatable."),
    ] = None,
    loss_pattern: Annotated[
        str | None,
        typer.Option("--loss-pattern", metavar="REGEX", help="Its first group finds losses in the output."),
    ] = None,
    measured: MEASURED = None,
    measured_on: MEASURED_ON = None,
    out: OUT = None,
    changes: SET = None,
    over: OVER = None,
    network: NETWORK = None,
    engine: ENGINE = None,
    ray_address: RAY = None,
    quiet: QUIET = False,
    as_json: JSON = False,
) -> dict[str, Any]:
    """Run a torch.distributed script under a simulated network."""
    from simdist.commands.launch_command import count_workers, parse_wire, run_launch
    from simdist.runs.measured_step import parse_measured_step
    from simdist.scenario.launch_settings import configure_launch
    from simdist.scenario.overrides import parse_over, parse_set

    workers, per_node = count_workers(workers, per_node, nodes, standalone)
    section = {
        "script": script,
        "args": args or [],
        "module": module,
        "workers_per_node": per_node,
        "wire": parse_wire(wire or []),
        "loss_pattern": loss_pattern,
        "shapes_only": shapes_only,
        "max_steps": max_steps,
    }
    columns = {"column": loss_column, "train_column": train_loss_column, "step_column": step_column}
    curve = {"file": losses, "run": loss_run, **columns, "token_column": token_column}
    overrides = parse_set(collect_overrides(prepend_network(network, changes), engine))
    overrides |= {f"losses.{key}": value for key, value in curve.items() if value is not None}
    settings = configure_launch(section, workers, overrides)
    step = parse_measured_step(measured, parse_set(measured_on or []))
    varied = parse_over(over or [])
    return run_launch(settings, out, ray_address, quiet=quiet, as_json=as_json, over=varied, measured=step)
