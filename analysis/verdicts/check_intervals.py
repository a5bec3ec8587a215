"""How often the intervals from three seeds, or from one, contain the result of all seeds. README.md has the design.

python -m analysis.verdicts.check_intervals runs/coverage
"""

from __future__ import annotations

import argparse
import math
import random
from collections.abc import Collection, Iterator
from dataclasses import replace
from itertools import combinations
from pathlib import Path
from statistics import median

import numpy as np
import pandas as pd

from simdist._src.reports.compare.budgets import find_unit_budget
from simdist._src.reports.compare.comparison import Comparison, compare
from simdist._src.reports.compare.loss_metrics import final_loss
from simdist._src.reports.compare.methods import Method

DRAWS = 500


def select_seeds(whole: Comparison, seeds: Collection[int]) -> Comparison:
    """Return the comparison of some seeds, at the same target."""

    def select(method: Method) -> Method:
        runs = tuple(run for run in method.runs if run.seed in seeds)
        return replace(method, settings=(replace(method.settings[0], runs=runs),))

    methods = [*map(select, whole.shown)]
    return replace(whole, methods=methods, shown=methods, baseline=methods[0])


def check_draw(whole: Comparison, seeds: Collection[int]) -> Iterator[tuple[str, bool]]:
    """Yield the name and the outcome of each check of one set of seeds."""
    drawn = select_seeds(whole, seeds)
    others = select_seeds(whole, {run.seed for run in whole.shown_runs} - {*seeds})
    for first, second in combinations(whole.reaching, 2):
        half_width = drawn.uncertainty.between(first, second)
        own, *truths = (one.mean_log_times[first] - one.mean_log_times[second] for one in (drawn, whole, others))
        for name, truth in zip(("all seeds", "the other seeds"), truths, strict=True):
            yield from ((f"ratio covers that of {name}", bool(error <= half_width)) for error in np.abs(own - truth))
        pair = drawn.race.select([first, second])
        for crossover in whole.race.select([first, second]).crossovers:
            verdict = pair.decide_at(crossover.rate)
            yield "a tie covers the true crossover", bool(verdict and verdict.is_tie)
            for one in (one for one in pair.crossovers if one.above == crossover.above):
                yield "a printed crossover covers it", (one.low or 0) <= crossover.rate <= (one.high or math.inf)
    for rate in whole.timings.common:
        verdict, expected = (one.race.decide_at(rate) for one in (drawn, whole))
        assert verdict is not None
        assert expected is not None
        yield "a winner is named", not verdict.is_tie
        yield "a wrong winner is named", not verdict.is_tie and verdict.leaders[0] != expected.leaders[0]


def tabulate(folder: Path) -> pd.DataFrame:
    """Return the number of checks of each kind, and the share that hold, for three seeds and for one."""
    first = compare([folder]).shown[0]
    target = median(final_loss(find_unit_budget(run) or run, "validation") for run in first.runs)
    whole = compare([folder], target)
    seeds = [run.seed for run in first.runs]
    generator = random.Random(0)
    draws = [generator.sample(seeds, 3) for _ in range(DRAWS)] + [[seed] for seed in seeds]
    rows = [(len(draw), *outcome) for draw in draws for outcome in check_draw(whole, draw)]
    print(f"Target: {whole.target.goal}. Reached on every seed by: {', '.join(whole.reaching)}.")
    return (
        pd.DataFrame(rows, columns=["seeds", "check", "holds"]).groupby(["check", "seeds"]).holds.agg(["size", "mean"])
    )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="the folder of the study")
    print(tabulate(parser.parse_args().folder).round(3).to_string())
