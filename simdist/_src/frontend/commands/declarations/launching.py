"""The command that runs a user's own training script."""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated, Any, ClassVar

import typer

from simdist._src.base.errors import InputError
from simdist._src.base.machine.terminal import print_notice
from simdist._src.frontend.commands import options
from simdist._src.frontend.commands.declarations.torchrun_options import (
    PER_DEVICE,
    Program,
    TorchrunCommand,
    find_python_program,
    parse_nodes,
    parse_ranks_per_node,
)
from simdist._src.frontend.commands.options import GroupedCommand, collect_overrides, example, prepend_network
from simdist._src.frontend.commands.output import handle_output

app = typer.Typer()


class _LaunchCommand(TorchrunCommand, GroupedCommand):
    groups: ClassVar = {
        "Ranks and nodes": "--workers --nnodes --nproc-per-node --standalone",
        "Script": "--module --no-python --shapes-only --max-steps",
        "Cluster": "--sites --gpus-per-site --site --cluster --link --network",
        "Simulation": "--set --wire --retime --over --engine --ray-address",
        "Measured speed": "--measured --measured-on",
        "Losses": "--loss-pattern --losses --loss-run --loss-column --train-loss-column --step-column --token-column "
        "--step-scale --token-scale",
        "Output": "--out --quiet --json",
    }


@app.command(
    cls=_LaunchCommand,
    # As with torchrun, everything after the script belongs to the script.
    context_settings={"allow_interspersed_args": False},
    epilog=example("simdist launch --nnodes 2 --nproc-per-node 4 --link 1Gbit/s train.py --lr 1"),
)
@handle_output
def launch(
    script: Annotated[str, typer.Argument(metavar="SCRIPT", help="A Python file, followed by its arguments.")],
    args: Annotated[list[str] | None, typer.Argument(metavar="[ARGS]...", hidden=True)] = None,
    workers: Annotated[int | None, typer.Option("--workers", min=1, metavar="N", help="Number of ranks.")] = None,
    sites: Annotated[int | None, typer.Option("--sites", metavar="N", help="Number of equal sites.")] = None,
    gpus_per_site: Annotated[
        int | None,
        typer.Option(
            "--gpus-per-site", metavar="N", help="GPUs at each site; by default an equal share of the ranks, or 8."
        ),
    ] = None,
    site: options.SITE = None,
    cluster: options.CLUSTER = None,
    link: options.LINK = None,
    per_node: Annotated[
        str | None,
        typer.Option(
            "--nproc-per-node", "--nproc_per_node", metavar="N", help="Ranks in each node, or auto for one per GPU."
        ),
    ] = None,
    nodes: Annotated[
        str | None, typer.Option("--nnodes", metavar="N", help="Number of nodes; MIN:MAX runs at MAX.")
    ] = None,
    module: Annotated[bool, typer.Option("--module", "-m", help="Run SCRIPT as a module, like python -m.")] = False,
    no_python: Annotated[
        bool, typer.Option("--no-python", help="SCRIPT is an executable in Python, or the command python.")
    ] = False,
    standalone: Annotated[bool, typer.Option("--standalone", help="Require a single node.")] = False,
    shapes_only: Annotated[bool, typer.Option("--shapes-only", help="Run without data, at any size.")] = False,
    max_steps: Annotated[
        int | None, typer.Option("--max-steps", min=1, metavar="N", help="End the script after N steps.")
    ] = None,
    losses: options.LOSSES = None,
    loss_run: options.LOSS_RUN = None,
    loss_column: options.LOSS_COLUMN = None,
    train_loss_column: options.TRAIN_LOSS_COLUMN = None,
    step_column: options.STEP_COLUMN = None,
    token_column: options.TOKEN_COLUMN = None,
    step_scale: options.STEP_SCALE = None,
    token_scale: options.TOKEN_SCALE = None,
    wire: Annotated[
        list[str] | None,
        typer.Option("--wire", metavar="OP=CODEC", help="Lossy codec, as all_gather=int8; repeatable."),
    ] = None,
    loss_pattern: Annotated[
        str | None,
        typer.Option("--loss-pattern", metavar="REGEX", help="Its first group finds the loss in the script's output."),
    ] = None,
    measured: options.MEASURED = None,
    measured_on: options.MEASURED_ON = None,
    out: options.OUT = None,
    changes: options.SET = None,
    retime: options.RETIME = None,
    over: Annotated[
        list[str] | None, typer.Option("--over", metavar="KEY=V1,V2,...", help="The same as --retime.")
    ] = None,
    network: options.NETWORK = None,
    engine: options.ENGINE = None,
    ray_address: options.RAY = None,
    quiet: options.QUIET = False,
    as_json: options.JSON = False,
) -> dict[str, Any]:
    """Run a script on a simulated network, with torchrun's options.

    torchrun's options for rendezvous, restarts and logs are accepted but unused.
    """
    from simdist._src.extras.launcher.driver.layout import SERVER_SIZE, LaunchLayout
    from simdist._src.frontend.commands.launch_command import parse_wire, run_launch
    from simdist._src.runs.measured_step import parse_measured_step
    from simdist._src.runs.scenario.overrides import parse_over, parse_set
    from simdist._src.runs.site_specs import parse_cluster

    if site and cluster:
        raise InputError(f"--site: got it with --cluster {cluster}; expected only one of them")
    ranks = workers, parse_nodes(nodes, standalone), parse_ranks_per_node(per_node)
    layout = LaunchLayout(*ranks, sites, gpus_per_site, link, parse_cluster(cluster or site))
    if per_node in PER_DEVICE and not (workers or layout.has_sites):
        layout = replace(layout, per_node=SERVER_SIZE)
    program = Program(script, args or [], module)
    section = {
        **(find_python_program(program) if no_python else program)._asdict(),
        "wire": parse_wire(wire or []),
        "loss_pattern": loss_pattern,
        "shapes_only": shapes_only,
        "max_steps": max_steps,
    }
    columns = {"column": loss_column, "train_column": train_loss_column, "step_column": step_column}
    curve: dict[str, Any] = {"file": losses, "run": loss_run, **columns, "token_column": token_column}
    curve |= {"step_scale": step_scale, "token_scale": token_scale}
    overrides = parse_set(collect_overrides(prepend_network(network, changes), engine))
    overrides |= {f"losses.{key}": value for key, value in curve.items() if value is not None}
    step = parse_measured_step(measured, parse_set(measured_on or []))
    varied = parse_over([*(retime or []), *(over or [])], "--retime")
    settings = layout.configure(section, overrides, varied)
    is_one_node = (per_node or nodes) and settings.launch.workers_per_node is None and settings.workers > 1
    if is_one_node and not (layout.has_sites or "network.topology" in overrides | varied):
        print_notice(
            "the ranks of a single node are joined by the simulated network; for its fast links, add --sites 1"
        )
    return run_launch(settings, out, ray_address, quiet=quiet, as_json=as_json, over=varied, measured=step)
