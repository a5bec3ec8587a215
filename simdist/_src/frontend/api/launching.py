"""Python API for running a ``torch.distributed`` script under a simulated network."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from simdist._src.base.machine.terminal import print_notice
from simdist._src.extras.launcher.driver.execution import launch_script
from simdist._src.extras.launcher.driver.layout import LaunchLayout
from simdist._src.frontend.api.results import Run
from simdist._src.runs.measured_step import parse_measured_step
from simdist._src.runs.site_specs import Cluster, parse_cluster
from simdist._src.runs.storage.run_reader import read_run


def launch(
    script: str | Path,
    args: Sequence[object] = (),
    *,
    workers: int | None = None,
    nodes: int | None = None,
    sites: int | None = None,
    gpus_per_site: int | None = None,
    link: str | None = None,
    cluster: Cluster | None = None,
    out: str | Path | None = None,
    settings: Mapping[str, Any] | None = None,
    wire: Mapping[str, str] | None = None,
    loss_pattern: str | None = None,
    ray_address: str | None = None,
    shapes_only: bool = False,
    max_steps: int | None = None,
    losses: str | Path | Mapping[str, Any] | None = None,
    measured: str | float | None = None,
    measured_on: Mapping[str, Any] | None = None,
) -> Run:
    """Run an unmodified ``torch.distributed`` script, as torchrun would, counting its bytes and simulating its time.

    ``simdist.launch("train.py", ["--steps", 10], workers=8, settings={"network.bandwidth": "100Mbit/s"})``

    Args:
        script, args: the Python file and its command-line arguments.
        workers: the number of ranks. Defaults to the GPUs of the sites.
        nodes: the number of servers. With several, the ranks of each share its fast links and one link to the others.
        sites, gpus_per_site, link, cluster: the sites that the ranks fill in order, as for :func:`simdist.plan`.
        out: a new folder for the results. Defaults to ``runs/NAME`` for the script ``NAME.py``.
        settings: overrides by dotted key, under ``network``, ``compute``, ``overlap``, ``engine`` and ``launch``.
        wire: a lossy codec for each operation that is to be encoded, such as ``{"all_gather": "int8"}``.
        loss_pattern: a regular expression whose first group finds the loss in the script's output.
        ray_address: address of the Ray cluster to attach to when the engine is ``ray``.
        shapes_only: whether to run on tensors without data, for the bytes, time and memory of a script of any size.
        max_steps: the number of steps after which to end the script.
        losses: with ``shapes_only``, a measured loss curve, as for :func:`simdist.plan`.
        measured, measured_on: the script's speed on as many real GPUs, as for :func:`simdist.plan`.

    Raises:
        InputError: if a setting is invalid or the script does not exist. Nothing has run in that case.
        RunError: if the script fails. The steps that all ranks finished remain in the folder.
    """
    section = {
        "script": str(script),
        "args": list(map(str, args)),
        "wire": dict(wire or {}),
        "loss_pattern": loss_pattern,
        "shapes_only": shapes_only,
        "max_steps": max_steps,
    }
    layout = LaunchLayout(workers, nodes, None, sites, gpus_per_site, link, parse_cluster(cluster))
    resolved = layout.configure(section, {**({} if losses is None else {"losses": losses}), **(settings or {})})
    step = parse_measured_step(measured, measured_on)
    path = None if out is None else Path(out)
    folder = launch_script(resolved, path, ray_address=ray_address, log=print_notice, measured=step)
    return Run(read_run(folder), None, asked=True)
