"""The points of a sweep side by side, as Ray tasks on the free resources of this machine or a cluster.

A point with a local engine is a task with ``engine.threads`` CPUs (one by default). A point with engine ``ray`` is a
task without any, whose actors take places on the same cluster; as many such points run at a time as there are CPUs for
all their actors. Values, bytes and simulated seconds are those of points that run one after the other.
"""

from __future__ import annotations

import functools
import math
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import torch

from simdist.errors import InputError, contained
from simdist.machine.numerics_fingerprint import OF_MACHINE, Arithmetic, told_apart
from simdist.ray.node_checks import survey
from simdist.results.io.output_folder import kind_of
from simdist.results.io.recorder import Recorder
from simdist.results.io.schemas import Environment, read_json
from simdist.runs.builders import blocks_of, build_task
from simdist.runs.input_consistency import Inputs
from simdist.runs.observers import Board
from simdist.runs.sweep.runner import CarryOut, GoOn, Point, Rule, Runner, fill, message_of

if TYPE_CHECKING:
    from simdist.scenario import Scenario


def side_by_side(
    run: Runner,
    go_on: GoOn,
    *,
    at_once: int | None = None,
    ray_address: str | None = None,
    rule: Rule | None = None,
) -> CarryOut:
    """Run points at the same time on the Ray that this process is connected to.

    Args:
        run: carries out one point; can be imported on the cluster's nodes, as can ``go_on``.
        go_on: goes on with one that an earlier try left unfinished.
        at_once: at most so many points; None: as many as the cluster has room for.
        ray_address: of that cluster; None for an embedded Ray.
        rule: may end a point early; can be imported there, too.
    """
    kinds = _Kinds()
    hashes: dict[str, str | None] = {}

    def inputs(scenario: Scenario) -> Inputs:
        # on this machine a task reads the driver's own files, and a sweep's end tells if they changed meanwhile
        key = repr((scenario.to_dict()["workload"], scenario.seed, scenario.dtype))
        if ray_address is not None and key not in hashes:
            hashes[key] = _data_hash(scenario)
        return Inputs.of(scenario, hashes.get(key))

    def carry_out(todo: Sequence[Point], out: Path, board: Board) -> Iterator[tuple[Point, str]]:
        from simdist.ray.tasks import Call, fill_folders

        for text in advice([point.scenario for point in todo]):
            board.say(text)
        refuse = any(point.scenario.engine.other_arithmetic == "refuse" for point in todo)
        if refuse and ray_address is not None:
            kinds.add([(node.name, node.arithmetic) for node in survey()], board, refuse)
        by_name = {point.name: point for point in todo}
        # paths lead to each node's own copy of the files; attached actors find the cluster that they are on
        attach = "auto" if ray_address else None
        fill_one = functools.partial(_fill, run, go_on, rule, attach, sys.argv)
        calls = [
            Call(
                name=point.name,
                fill=functools.partial(fill_one, inputs(point.scenario), str(out / point.name)),
                cpus=point.scenario.engine.threads or 1,
                cuda=point.scenario.engine.device == "cuda" and not _actors(point.scenario),
                actors=_actors(point.scenario),
            )
            for point in todo
        ]
        for name, message in fill_folders(calls, out, at_once, board.say, here=ray_address is None):
            point, folder = by_name[name], out / name
            if ray_address is not None and kind_of(folder) == "run":
                # with the paths of this machine, not those of the node's copies
                Recorder(folder).write_scenario(point.scenario.to_yaml())
                nodes = read_json(folder / "environment.json", Environment).get("nodes") or []
                kinds.add([(node["name"], node["arithmetic"]) for node in nodes], board, refuse)
            yield point, message

    return carry_out


class _Kinds:
    """The arithmetic of the nodes that points run on: each point by itself sees nothing amiss."""

    def __init__(self) -> None:
        self._seen: list[tuple[str, Arithmetic]] = []
        self._told = False

    def add(self, nodes: Sequence[tuple[str, Arithmetic]], board: Board, refuse: bool) -> None:
        """Hear of more nodes; where they differ, warn once, or raise InputError."""
        self._seen += [node for node in nodes if node not in self._seen]
        if self._told or not (mixed := told_apart(self._seen, OF_MACHINE)):
            return
        news = f"nodes compute by different arithmetic ({mixed}): losses of points differ by rounding, too"
        if refuse:
            raise InputError(
                f"engine.other_arithmetic: got 'refuse', and {news}; expected nodes of one kind, or 'warn'"
            )
        self._told = True
        board.say(f"warning: {news}")


def _data_hash(scenario: Scenario) -> str | None:
    """Return the hash of a point's data as this machine has them; None where they cannot be read here."""
    try:
        with contained(InputError):
            return scenario.workload.build(scenario.seed, scenario.torch_dtype, torch.device("cpu")).data_hash
    except Exception:  # they may be on the nodes alone; else the point fails there, and says why
        return None


def cpus_of(scenario: Scenario) -> int:
    """Return how many CPUs a point takes: of its task, or of its actors."""
    actors = len(blocks_of(scenario)) if scenario.engine.name == "ray" else 0
    return (scenario.engine.threads or 1) * max(1, actors)


def advice(scenarios: Sequence[Scenario]) -> list[str]:
    """Return what a user should know before points run side by side."""
    # Ray sets OMP_NUM_THREADS to the CPUs of a task
    stacked = [one for one in scenarios if one.engine.name == "stacked" and one.engine.threads is None]
    if not stacked:
        return []
    news = (
        f"engine.threads: {len(stacked)} points of engine 'stacked' run on one core each, where one alone would take "
        "all, so that sums may round otherwise; --set engine.threads=N gives each N cores"
    )
    return [news]


def _actors(scenario: Scenario) -> float:
    if scenario.engine.name != "ray":
        return 0
    # actors share out all GPUs of the cluster among themselves
    return math.inf if scenario.engine.device == "cuda" else cpus_of(scenario)


def _fill(
    run: Runner,
    go_on: GoOn,
    rule: Rule | None,
    attach: str | None,
    command: list[str],
    inputs: Inputs,
    shown: str,
    folder: Path,
) -> str:
    """Run in a task: carry out a point and return what went wrong, or nothing."""
    sys.argv = list(command)  # for environment.json: what the user called
    try:
        scenario = inputs.scenario()
        inputs.check(scenario, None if inputs.data is None else build_task(scenario))
        address = attach if scenario.engine.name == "ray" else None
        fill(scenario, folder, run, go_on, progress=False, ray_address=address, saved=inputs.luggage.data, rule=rule)
    except Exception as error:  # one bad point must not cost the others, as in one_by_one
        return message_of(error).replace(str(folder), shown)
    return ""
