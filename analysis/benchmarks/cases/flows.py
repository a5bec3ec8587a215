"""Compare the CPU time per message of the flow simulator with SimGrid's, from 10 to 10,000 concurrent flows."""

from __future__ import annotations

from analysis.benchmarks.baseline import read_metric
from analysis.benchmarks.case import Case, Question, Round, Side, Size, side_command
from analysis.fidelity.simgrid.compare import why_not

LOADS = (
    *(f"{topology}:16:{count}" for count in (10, 100, 1000) for topology in ("star", "two-level", "fat-tree")),
    "star:16:10000",
    "star:256:10000",
)
SIMULATORS = {
    "events": "FlowSimulator, driven event by event from Python",
    "drain": "drain, one call per burst",
    "simgrid": "SimGrid's fluid model, driven through its Python bindings",
}


def compare_with_simgrid(side: str, load: str) -> Question:
    """Return the metric for a side's CPU time on one load, as a fraction of SimGrid's."""

    def divide(found: Round) -> float:
        return float(found[side]["seconds_per_message"][load] / found["simgrid"]["seconds_per_message"][load])

    topology, workers, count = load.split(":")
    return Question(f"{side}, {count} flows, {topology} of {workers}: CPU time over SimGrid's", divide, "%", 0.1)


def case(size: Size) -> Case:
    loads, messages = (LOADS[:1], 20) if size.quick else (LOADS, 5000)
    return Case(
        name="flows",
        says="bursts of messages of 10 kB to 10 MB between random workers",
        sides=tuple(
            Side(name, side_command("flows", name, *loads, "--messages", messages), says, threads=1)
            for name, says in SIMULATORS.items()
        ),
        questions=(
            *(compare_with_simgrid(side, load) for side in ("events", "drain") for load in loads),
            Question("once: loading the compiled kernel", read_metric("drain", "load_seconds"), "s"),
        ),
        rounds=min(3, size.peer_rounds),
        agree=(("simgrid", "events", "drain"),),
        tolerance=1e-6,
        missing=why_not(),
    )
