"""Compare a one-step command-line run with ``import torch``, and the same run on Ray with the one in process."""

from __future__ import annotations

from collections.abc import Callable

from analysis.benchmarks.baseline import compare_with_baseline, read_metric
from analysis.benchmarks.case import Case, Question, Round, Side, Size


def run_one_step(engine: str) -> Side:
    """Return a side that runs one step of the quickstart."""
    words = ("run", "scenarios/quickstart.py", "--engine", engine, "--set", "steps=1")
    argv = ("-m", "simdist", *words, "--out", "{scratch}/run", "--quiet")
    return Side(engine, argv, "simdist " + " ".join(words), reports=False, threads=1)


def subtract(side: str, base: str) -> Callable[[Round], float]:
    """Return a metric function for the wall seconds that a side takes longer than another."""
    return lambda found: float(found[side]["wall_seconds"] - found[base]["wall_seconds"])


def case(size: Size) -> Case:
    ray_sides, ray_questions = compare_with_baseline(size, run_one_step("ray"))
    return Case(
        name="start_up",
        says="scenarios/quickstart.py with steps=1",
        sides=(
            Side("import torch", ("-c", "import torch"), 'python -c "import torch"', reports=False, threads=1),
            run_one_step("inline"),
            *ray_sides,
        ),
        questions=(
            Question(
                "simdist run of one step, inline, over import torch", subtract("inline", "import torch"), "s", 2.0
            ),
            Question("the same on embedded Ray, over inline", subtract("ray", "inline"), "s", 4.0),
            *ray_questions,
            Question("once: import torch", read_metric("import torch"), "s"),
        ),
        rounds=size.rounds,
    )
