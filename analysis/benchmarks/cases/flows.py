"""Compare the CPU time per message of the flow simulator with SimGrid's, from 10 to 10,000 concurrent flows."""

from __future__ import annotations

from collections.abc import Sequence

from analysis.benchmarks.case import (
    Case,
    Metric,
    Question,
    Side,
    Size,
    side_command,
)
from analysis.fidelity.simgrid.compare import why_not

LOADS = (
    *(f"{topology}:16:{count}" for count in (10, 100, 1000) for topology in ("star", "two-level", "fat-tree")),
    "star:16:10000",
    "star:256:10000",
)
INTERFACES = {"events": "event by event", "drain": "in one call"}
SIMULATORS = {
    "events": "FlowSimulator, driven event by event from Python",
    "drain": "drain, one call per burst",
    "simgrid": "SimGrid's fluid model, driven through its Python bindings",
}


def compare_with_simgrid(side: str, count: int, loads: Sequence[str]) -> Question:
    """Return a side's CPU time per message with ``count`` concurrent flows, in one column per network."""

    def read_load(load: str) -> Metric:
        topology, workers, _ = load.split(":")
        return Metric(f"{topology.capitalize()} of {workers}", lambda sample: sample["seconds_per_message"][load])

    metrics = tuple(read_load(load) for load in loads if load.endswith(f":{count}"))
    return Question(f"{count:,} flows, {INTERFACES[side]}", side, "simgrid", metrics)


def case(size: Size) -> Case:
    loads, messages = (LOADS[:1], 20) if size.quick else (LOADS, 5000)
    counts = sorted({int(load.rpartition(":")[2]) for load in loads})
    return Case(
        name="flows",
        says="bursts of messages of 10 kB to 10 MB between random workers, against SimGrid",
        sides=tuple(
            Side(name, side_command("flows", name, *loads, "--messages", messages), says, threads=1)
            for name, says in SIMULATORS.items()
        ),
        questions=tuple(compare_with_simgrid(side, count, loads) for side in INTERFACES for count in counts),
        rounds=1,
        agree=(("simgrid", "events", "drain"),),
        tolerance=1e-6,
        missing="needs Debian's python3-simgrid" if why_not() else None,
    )
