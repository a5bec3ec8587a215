"""Benchmark cases: the implementations to compare ("sides"), their metrics and their targets.

To add a case, put a file that defines ``case(size: Size) -> Case`` in ``cases/``. :func:`all_cases` discovers it.
"""

from __future__ import annotations

import importlib
import statistics
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
SIDES = "analysis.benchmarks.sides"

#: One side's result in one round: its JSON output, plus process statistics measured by the parent.
Sample = Mapping[str, Any]
#: One sample per side, taken consecutively.
Round = Mapping[str, Sample]
#: ``x`` is a ratio, ``%`` a fraction, ``s`` seconds and ``B`` bytes.
Unit = Literal["x", "%", "s", "B"]


@dataclass(frozen=True)
class Size:
    """Problem sizes for the full benchmark, or for a smoke test whose timings are meaningless.

    Attributes:
        quick: whether this is a smoke test.
        rounds: number of samples per side.
        peer_rounds: number of samples per side in slow cases.
        threads: total torch threads per side, shared among its processes.
        width, depth, context: decoder dimensions.
        batch: sequences per worker in cases with few workers.
        few: worker count of the step-time cases.
        many: ascending worker counts of the scaling cases, which use one sequence per worker.
        steps: steps in the step-time cases, including ``WARM_UP``.
        flower_python: interpreter of the environment that contains Flower.
    """

    quick: bool
    rounds: int
    peer_rounds: int
    threads: int
    width: int
    depth: int
    context: int
    batch: int
    few: int
    many: tuple[int, ...]
    steps: int
    flower_python: Path


FULL = Size(False, 5, 5, 2, 128, 5, 64, 8, 16, (256, 1024), 8, ROOT / "build" / "flower" / "bin" / "python")
QUICK = Size(True, 2, 1, 1, 16, 1, 8, 1, 4, (8,), 4, FULL.flower_python)

#: Untimed steps. The first includes engine and clock setup, and the second still has a cold allocator.
WARM_UP = 2


@dataclass(frozen=True)
class Side:
    """One implementation under comparison, run as a command in a fresh process.

    Attributes:
        name: label in tables and figures.
        argv: arguments after the interpreter. ``{scratch}`` expands to an empty temporary directory.
        says: description of the setup, so that readers can check that the comparison is fair.
        python: interpreter to use; defaults to the current one.
        tuned: command that runs once in advance and prints extra ``argv`` entries as JSON.
        before: untimed setup command, run with the current interpreter in the same directory before each sample.
        reports: whether the last output line is JSON.
        threads: threads per process; defaults to ``Size.threads``.
        source: returns the source tree in which the commands run; defaults to this one.
        once: whether the side is so slow that its sample from the first round serves all rounds.
    """

    name: str
    argv: tuple[str, ...]
    says: str
    python: Path | None = None
    tuned: tuple[str, ...] | None = None
    before: tuple[str, ...] | None = None
    reports: bool = True
    threads: int | None = None
    source: Callable[[], Path] = field(default=lambda: ROOT)
    once: bool = False


@dataclass(frozen=True)
class Question:
    """A metric computed for each round and reported as the median over rounds.

    Attributes:
        what: label in the table.
        of: computes the metric from one round, so that ratios compare samples taken close together.
        limit: upper bound to meet, or None if there is no target.
        note: extra explanation, such as the cause of a missed target.
    """

    what: str
    of: Callable[[Round], float]
    unit: Unit
    limit: float | None = None
    note: str = ""


@dataclass(frozen=True)
class Case:
    """A comparison of several implementations on the same workload.

    Attributes:
        name: name accepted by ``--only``.
        says: one-line description of the workload.
        agree: groups of sides whose losses must match at every step, within the relative ``tolerance``.
        missing: why the case cannot run on this machine, or None if it can.
        limit_seconds: timeout per sample.
    """

    name: str
    says: str
    sides: tuple[Side, ...]
    questions: tuple[Question, ...]
    rounds: int
    agree: tuple[tuple[str, ...], ...] = ()
    tolerance: float = 2e-3
    missing: str | None = None
    limit_seconds: float = 600.0
    details: Mapping[str, Any] = field(default_factory=dict)


def step_seconds(sample: Sample) -> float:
    """Return the median step time after warm-up."""
    return float(statistics.median(sample["step_seconds"][WARM_UP:]))


def one_time_seconds(sample: Sample) -> float:
    """Return a side's one-time cost: startup plus the extra time of its first steps."""
    first = sample["step_seconds"][:WARM_UP]
    return float(sample["start_seconds"] + sum(first) - len(first) * step_seconds(sample))


def step_ratio(side: str, base: str) -> Callable[[Round], float]:
    """Return a metric function for the ratio of two sides' steady-state step times."""
    return lambda found: step_seconds(found[side]) / step_seconds(found[base])


def more_memory(side: str, base: str, besides: float = 0.0) -> Callable[[Round], float]:
    """Return a metric function for the difference in two sides' peak RSS in bytes, minus ``besides``."""
    return lambda found: float(found[side]["peak_rss_bytes"] - found[base]["peak_rss_bytes"] - besides)


def one_time(*sides: str) -> tuple[Question, ...]:
    """Return metrics for the one-time costs of the given sides."""

    def asked(side: str) -> Question:
        return Question(f"once: {side}", lambda found: one_time_seconds(found[side]), "s")

    return tuple(map(asked, sides))


def side_command(module: str, *arguments: object) -> tuple[str, ...]:
    """Return the argv of a script in ``sides/``."""
    return ("-m", f"{SIDES}.{module}", *map(str, arguments))


def all_cases(size: Size) -> dict[str, Case]:
    """Return every case of ``cases/`` by name, in the order of the file names."""
    modules = sorted(path.stem for path in (HERE / "cases").glob("[a-z]*.py"))
    found = [importlib.import_module(f"analysis.benchmarks.cases.{module}").case(size) for module in modules]
    return {case.name: case for case in found}
