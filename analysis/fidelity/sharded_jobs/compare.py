"""The errors of simdist and of a formula, compute plus bytes over bandwidth, as Markdown tables."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Iterable, Sequence
from pathlib import Path
from statistics import median

import pandas as pd

from analysis.fidelity.crossover.compare import find_crossovers
from analysis.fidelity.sharded_jobs.cases import CASES, CROSSOVER_ERROR, MEDIAN_ERROR, METHODS, Case
from simdist._src.base.files.yaml_io import parse_yaml
from simdist._src.base.settings.units import parse_rate

PREDICTORS = ("simdist", "formula")


def read_steps(folder: Path, cases: Sequence[Case] = CASES) -> pd.DataFrame:
    """Return each job's seconds per step. The formula gets simdist's profile, bandwidth and count of gloo's bytes."""
    rows = []
    for case in (case for case in cases if (folder / case.file_name).exists()):
        result = parse_yaml((folder / case.file_name).read_text("utf-8"), case.file_name)
        for method, entry in result["methods"].items():
            compute = sum(entry["profile"].values())
            transfer = 8 * entry["predicted"]["step_bytes"] / parse_rate(result["network"]["bandwidth"])
            seconds = {"measured": entry["measured"]["step_seconds"], "simdist": entry["predicted"]["step_seconds"]}
            seconds |= {"formula": compute + transfer, "compute": compute}
            timed = entry["measured"]["seconds"][entry["window"]["warmup"] :]
            seconds |= {"early": median(timed[:-2]), "late": median(timed[-2:])}
            rows.append({**case._asdict(), "method": method, **seconds, "loss_error": entry["loss_error"]})
    return pd.DataFrame(rows)


def compare_crossovers(steps: pd.DataFrame) -> pd.DataFrame:
    """Return the rates at which two methods' steps are equally long. A pair's crossovers are matched in their order."""
    rows: dict[tuple[str, int, str, int], dict[str, float]] = {}
    for layout, own in steps.groupby("layout"):
        for column in ("measured", *PREDICTORS):
            for (delay, pair), found in find_crossovers(own, column, METHODS).groupby(["delay", "methods"]):
                for order, rate in enumerate(found[column]):
                    rows.setdefault((layout, delay, pair, order), {})[column] = rate
    records = [{"layout": key[0], "delay": key[1], "methods": key[2], **rows[key]} for key in sorted(rows)]
    return pd.DataFrame(records, columns=["layout", "delay", "methods", "measured", *PREDICTORS])


def render_results(steps: pd.DataFrame) -> str:
    """Return the verdict and the tables, once the series is complete."""
    if len(steps) < len(CASES) * len(METHODS):
        return "This series has no results yet."
    errors = steps[[*PREDICTORS]].div(steps.measured, axis=0) - 1
    medians = errors.simdist.abs().groupby(steps.layout).median()
    crossovers = compare_crossovers(steps)
    verdict = (
        f"**The median error meets the target of {MEDIAN_ERROR:.0%} in {(medians <= MEDIAN_ERROR).sum()} of "
        f"{len(medians)} layouts, and {_count_close(crossovers, 'simdist')} crossovers are within "
        f"{CROSSOVER_ERROR:.0%}.** The formula gets {_count_close(crossovers, 'formula')}. A crossover that is only "
        "predicted or only measured counts as a miss. The first table gives the median absolute error and the worst."
    )
    by_layout = (
        [layout, len(own), *(f"{own[x].abs().median():.1%}, {max(own[x], key=abs):+.0%}" for x in PREDICTORS)]
        for layout, own in errors.groupby(steps.layout)
    )
    rates = (
        [f"{layout}, {delay} ms: {pair}", *("none" if math.isnan(x) else f"{x:.0f}" for x in found)]
        for layout, delay, pair, *found in crossovers.itertuples(index=False)
    )
    tables = [
        _format_table(["Step time", "Jobs", "simdist", "Compute + bytes / bandwidth"], by_layout),
        _format_table(["Crossover, in Mbit/s", "Measured", "simdist", "Compute + bytes / bandwidth"], rates),
    ]
    return "\n\n".join([textwrap.fill(verdict, 120), *tables, textwrap.fill(describe_orders(steps), 120)])


def describe_orders(steps: pd.DataFrame) -> str:
    """Say how well the measured crossovers repeat, and how often each predictor picks the slower of two methods."""
    pairs = steps.merge(steps, on=[*Case._fields]).query("measured_x > measured_y")
    costs = pairs.measured_x / pairs.measured_y - 1
    own, formula = (costs[pairs[f"{name}_x"] <= pairs[f"{name}_y"]] for name in PREDICTORS)
    repeated = _count_close(compare_crossovers(steps.assign(measured=steps.early, simdist=steps.late)), "simdist")
    return (
        "The following counts are not part of the design. The measured crossovers are uncertain themselves, because "
        "the curves cross at flat angles: the jobs' first three and last two steps agree on only "
        f"{repeated} crossovers. Of {len(pairs)} pairs of methods on one link, simdist picks "
        f"the slower in {len(own)}, whose step is at most {max(own, default=0):.0%} longer. The formula does so in "
        f"{len(formula)}, with up to {max(formula, default=0):.0%}."
    )


def _count_close(crossovers: pd.DataFrame, column: str) -> str:
    own = crossovers.dropna(subset=["measured", column], how="all")
    return f"{((own[column] / own.measured - 1).abs() <= CROSSOVER_ERROR).sum()} of {len(own)}"


def _format_table(titles: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = [titles, ["---", *["---:"] * (len(titles) - 1)], *rows]
    return "\n".join(f"| {' | '.join(map(str, line))} |" for line in lines)
