"""Recompute the study results in docs/findings.md from the committed CSV files, independently of simdist.

    python analysis/findings/recompute.py > analysis/findings/tables.md
    python analysis/findings/recompute.py small     # the tables of one study

Methods (see design.md):

- A *difference* between methods is a mean over paired seeds. Its standard error combines the errors over seeds and over
  eighths of the validation text in quadrature; the t interval uses Welch-Satterthwaite degrees of freedom. It is
  *significant* if p < 0.05 after Holm's correction within its table and it exceeds the rounding noise: the largest
  change in a method's mean between two CPU kernel sets (small model) or two engines and meshes (large model).
- *Time to a loss* is interpolated linearly between evaluations and averaged geometrically. Bold marks the fastest
  method and all that are not significantly slower (paired t test, Holm's correction). A method is ranked only if every
  seed reaches the loss.
"""

from __future__ import annotations

import itertools
import json
import math
import sys
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from scipy import stats

from simdist._src.base.files.formats.markdown import format_markdown_table

HERE = Path(__file__).parent
#: key columns of the tables that must have the same rows for every method
ROWS = {
    "losses": ["seed", "step"],
    "parts": ["seed", "part"],
    "seconds": ["bandwidth", "step"],
    "overlapped": ["bandwidth", "step"],
}
LEVEL = 0.05
STUDIES = ["large", "equal_time", "small", "ranks", "memory", "text"]
#: studies that are compared with the runs of another study
BESIDE = {"ranks": "small", "memory": "small", "equal_time": "large"}
#: studies on the mesh, whose settings were chosen on one worker
TUNED_BY = {"large": "alone", "equal_time": "shorter"}
#: methods of question 1; the small study also has ablations of the right factor and error feedback
LOW_RANK, PAPER_EF = "Orth-Dion (momentum)", "Orth-Dion (paper EF)"
CONTESTANTS = ["AdamW", "Muon", "Dion", PAPER_EF, LOW_RANK]
#: simulated bandwidths that get a table column
SHOWN = [mbit * 10**6 for mbit in (10, 30, 100, 300, 1000, 10000)]
#: by bandwidth of the slow link, Muon's steps in the time that low rank takes if updates run as fused kernels
EQUAL_STEPS = {10_000_000: 94, 300_000_000: 132}


def table(titles: Sequence[str], rows: Iterable[Sequence[Any]]) -> str:
    """Return a Markdown table."""
    return format_markdown_table(titles, rows, literal=False)


@cache
def read(study: str, name: str) -> pd.DataFrame:
    """Read one table of a study; exit if rows are missing, as they would bias the means."""
    path = HERE / study / f"{name}.csv"
    found = pd.read_csv(path)
    if name in ROWS:
        # runs that are evaluated only at the end may differ in length
        once = name == "losses" and not found.duplicated(["method", "seed"]).any()
        rows = (found.assign(step="last") if once else found).set_index([*ROWS[name], "method"]).iloc[:, 0].unstack()
        if rows.isna().any(axis=None):
            method = rows.columns[rows.isna().any()][0]
            place = ", ".join(map("{} {}".format, ROWS[name], rows.index[rows[method].isna()][0], strict=True))
            sys.exit(f"{path}: no row for {method} at {place}; every method needs the same rows")
    return found


@cache
def final(study: str) -> pd.DataFrame:
    """Return the losses at the end, a row for each seed, a column for each method."""
    losses = read(study, "losses")
    last = losses[losses.step == losses.groupby("method").step.transform("max")]
    return last.pivot(index="seed", columns="method", values="val_loss")


def parts(study: str) -> pd.DataFrame:
    """Return final losses averaged over seeds, with a row for each part of the validation text."""
    return read(study, "parts").groupby(["part", "method"]).loss.mean().unstack()


def rounding(study: str) -> pd.DataFrame:
    """Return by how much rounding alone moved final losses of a study's model, by seed and method."""
    one, other = ("large", "alone") if BESIDE.get(study, study) == "large" else ("small", "processor")
    return final(other) - final(one).loc[final(other).index, final(other).columns]


# --- losses at the end -------------------------------------------------------------------------------------------


def half(values: pd.Series, parts: pd.Series) -> tuple[float, float]:
    """Return the half-width of a mean's 95% interval and the p-value against a mean of zero."""
    squares = [(values.var() / len(values), len(values) - 1), (parts.var() / len(parts), len(parts) - 1)]
    error = math.sqrt(sum(square for square, _ in squares))
    freedom = error**4 / sum(square**2 / free for square, free in squares)
    return stats.t.ppf(1 - LEVEL / 2, freedom) * error, 2 * stats.t.sf(abs(values.mean()) / error, freedom)


def holm(chances: Sequence[float]) -> list[float]:
    """Return p values after Holm's correction."""
    found, least = [0.0] * len(chances), 0.0
    for rank, place in enumerate(np.argsort(chances)):
        least = max(least, min(1.0, (len(chances) - rank) * chances[place]))
        found[place] = least
    return found


def mean(values: pd.Series) -> str:
    """Return a mean over seeds with its 95 % interval."""
    return f"{values.mean():.3f} ± {stats.t.ppf(1 - LEVEL / 2, len(values) - 1) * values.sem():.3f}"


def endings(study: str) -> str:
    """Tabulate each method's final loss and tuned settings."""
    losses, tried, rows = final(study), read(TUNED_BY.get(study, study), "tuning"), []
    for method in losses.mean().sort_values().index:
        own = tried[tried.method == method]
        best = own[own.chosen].iloc[0]
        note = ", ".join(f"{key} {value:g}" for key, value in json.loads(best.settings).items())
        if isinstance(best.not_bracketed, str):
            note += f" (not bracketed: {', '.join(best.not_bracketed.split())})"
        rows.append([method, mean(losses[method]), note.replace("optimizer.", ""), own.settings.nunique()])
    return table(["method", "final validation loss", "chosen", "settings tried"], rows)


def pairs_of(study: str) -> list[tuple[str, str]]:
    """Return the pairs of methods that design.md compares."""
    if study == "equal_time":
        return list(itertools.product(final(study), ["Dion", LOW_RANK]))
    if study == "memory":
        return list(itertools.product(final(study), [PAPER_EF, "Dion"]))
    if study != "ranks":
        return list(itertools.combinations(final(study).mean().sort_values().index, 2))
    found = [("Adaptive rank", LOW_RANK), ("Adaptive rank", f"{LOW_RANK}, rank d/2"), ("Raw QR", LOW_RANK)]
    for rank in ("d/8", "d/2", "d"):
        dion, paper, code = (f"{method}, rank {rank}" for method in ("Dion", PAPER_EF, LOW_RANK))
        found += [(code, dion), *([(paper, dion)] if paper in final(study) else []), (dion, "Muon"), (code, "Muon")]
    return found


def differences(study: str) -> str:
    """Tabulate pairwise differences in final loss."""
    both = dict.fromkeys([study, BESIDE.get(study, study)])
    losses, text = (pd.concat(map(of, both), axis=1) for of in (final, parts))
    noise = rounding(study).mean().abs().max()
    pairs = [sorted(pair, key=losses.mean().get) for pair in pairs_of(study)]
    found = [half(losses[other] - losses[one], text[other] - text[one]) for one, other in pairs]
    rows = []
    for (one, other), (width, _), chance in zip(pairs, found, holm([chance for _, chance in found]), strict=True):
        gap = float((losses[other] - losses[one]).mean())
        note = "yes" if chance < LEVEL and gap > noise else "no"
        rows.append([one, other, f"{gap:.3f} ± {width:.3f}", f"{noise:.3f}", f"{chance:.1g}", note])
    return table(["lower", "higher", "by", "rounding", "p, after Holm", "significant"], rows)


def equal_time() -> str:
    """Tabulate Muon's final loss within the simulated time of the low-rank main job."""
    seconds = step_seconds("large", "seconds")
    whole = read("large", "losses").step.max()
    curves = read("large", "losses").query("method == 'Muon'").groupby("seed")
    rows = []
    for bandwidth, trained in EQUAL_STEPS.items():
        time = whole * seconds[bandwidth][LOW_RANK]
        steps = int(time / seconds[bandwidth]["Muon"])
        cut = pd.Series([np.interp(steps, run.step, run.val_loss) for _, run in curves])
        retuned = f"{mean(final('equal_time')[f'Muon at {rate(bandwidth)}'])} in {trained} steps"
        ends = [cut, final("large")[LOW_RANK], final("large")["Dion"]]
        rows.append([rate(bandwidth), f"{time:.3g} s", steps, retuned, *map(mean, ends)])
    titles = ["slow link", "simulated time", "Muon's steps", "Muon, retuned", "Muon, truncated", LOW_RANK, "Dion"]
    return table(titles, rows)


# --- times to a loss ---------------------------------------------------------------------------------------------


def step_seconds(study: str, prices: str) -> pd.DataFrame:
    """Return the constant step time in seconds, [methods, bandwidths]."""
    seconds = read(study, prices)
    steps = (seconds.seconds / seconds.step).groupby([seconds.method, seconds.bandwidth])
    assert (steps.max() / steps.min()).max() < 1.0001
    return steps.mean().unstack()


def steps_until(study: str, target: float, methods: Sequence[str]) -> pd.DataFrame:
    """Return steps to a target loss, [seeds, methods]; NaN if a run never reaches it."""
    losses, found = read(study, "losses"), {}
    for (method, seed), run in losses[losses.method.isin(methods)].groupby(["method", "seed"]):
        steps, values = run.step.to_numpy(), run.val_loss.to_numpy()
        there = np.flatnonzero(values <= target)
        found[seed, method] = math.nan
        if len(there) and there[0] > 0:
            at = int(there[0])
            share = (values[at - 1] - target) / (values[at - 1] - values[at])
            found[seed, method] = steps[at - 1] + share * (steps[at] - steps[at - 1])
    return pd.Series(found).unstack()


def first(steps: pd.DataFrame, seconds: pd.Series) -> tuple[list[str], pd.Series]:
    """Return the fastest method and its statistical ties, and the times of all that reach the loss."""
    race = np.log((steps * seconds[steps.columns]).dropna(axis=1))
    order = list(race.mean().sort_values().index)
    if not order:
        return [], pd.Series(dtype=float)
    chances = [float(stats.ttest_rel(race[other], race[order[0]]).pvalue) for other in order[1:]]
    level = [other for other, chance in zip(order[1:], holm(chances), strict=True) if chance >= LEVEL]
    return [order[0], *level], np.exp(race.mean())


def targets(study: str, methods: Sequence[str]) -> list[float]:
    """Return losses from the best end to that of the worst method, in tenths."""
    ends = final(study)[list(methods)].max()
    return [round(0.1 * tenth, 1) for tenth in range(math.ceil(10 * ends.min()), math.ceil(10 * ends.max()) + 3)]


def rate(bandwidth: float) -> str:
    """Format a bandwidth given in bit/s."""
    if bandwidth in (0, math.inf):
        return f"{'above' if bandwidth else 'below'} the simulated range"
    return f"{bandwidth / 1e9:g} Gbit/s" if bandwidth >= 1e9 else f"{bandwidth / 1e6:g} Mbit/s"


def race(study: str, target: float, methods: Sequence[str], prices: str = "seconds") -> str:
    """Tabulate seconds to a loss by bandwidth; a dash means that some seed never reaches it."""
    steps, seconds = steps_until(study, target, methods), step_seconds(study, prices)[SHOWN]
    found = {bandwidth: first(steps, seconds[bandwidth]) for bandwidth in seconds}
    rows = [[method] for method in methods]
    for row, (ahead, means) in itertools.product(rows, found.values()):
        text = f"{means[row[0]]:.3g} s" if row[0] in means else "–"
        row.append(f"**{text}**" if row[0] in ahead else text)
    note = "" if prices == "seconds" else ", with overlap"
    return table([f"to {target:.1f} nats per byte{note}", *map(rate, seconds)], rows)


def changes(study: str, one: str, other: str) -> str:
    """Tabulate the range over seeds of the bandwidth at which ``other`` overtakes ``one`` (log-log interpolation)."""
    rows = []
    for target in targets(study, CONTESTANTS):
        steps = steps_until(study, target, [one, other]).dropna()
        if len(steps) < len(final(study)):
            continue
        row = [f"{target:.1f}"]
        for prices in ("seconds", "overlapped"):
            seconds = np.log(step_seconds(study, prices))
            lead = np.minimum.accumulate(seconds.loc[other] - seconds.loc[one])  # of ``one``, for each step
            wanted, places = np.log(steps[one] / steps[other]), np.log([*seconds])
            places = np.interp(-wanted, -lead, places, left=-math.inf, right=math.inf)
            row.append(" to ".join(rate(float(f"{math.exp(place):.2g}")) for place in (min(places), max(places))))
        rows.append(row)
    return table(["nats per byte", "without overlap", "with overlap"], rows)


def sooner(study: str, one: str, other: str) -> str:
    """Describe how many fewer steps ``one`` needs to reach the final loss of ``other``."""
    found = np.array([steps_until(study, end, [one])[one][seed] for seed, end in final(study)[other].items()])
    if np.isnan(found).any():
        return f"{one} reaches the final loss of {other} on {np.isfinite(found).sum()} seeds of {len(found)}."
    saved = 100 * (1 - found / read(study, "losses").step.max())
    width = stats.t.ppf(1 - LEVEL / 2, len(saved) - 1) * stats.sem(saved)
    return f"{one} reaches the final loss of {other} in {saved.mean():.0f} ± {width:.0f} % fewer steps."


def tabulate_one_site(study: str) -> str:
    """Tabulate the seconds that one site alone needs for the loss that all its methods reach, and for a whole run."""
    seconds = read(study, "one_site").set_index("method").step_seconds
    target, length = final(study)[seconds.index].max().max(), read(study, "losses").step.max()
    steps = np.exp(np.log(steps_until(study, target, [*seconds.index])).mean())
    rows = [[name, f"{steps[name] * x:.3g} s", f"{length * x:.3g} s"] for name, x in seconds.items()]
    return table(["one site alone", f"to {target:.3f} nats per byte", "whole run"], rows)


def paragraphs(study: str) -> Iterator[str]:
    """Yield the tables and remarks of a study."""
    yield from (endings(study), differences(study))
    if study == "equal_time":
        yield equal_time()
    if study in BESIDE.values():
        moved = rounding(study)
        yield f"Rounding moves a mean by up to {moved.mean().abs().max():.3f}, a run by {moved.abs().max().max():.3f}."
        yield table(["method", "moved by"], [[name, mean(x)] for name, x in moved.items()])
        text = parts(study).mean(axis=1)
        width = stats.t.ppf(1 - LEVEL / 2, len(text) - 1) * text.sem()
        yield f"Another validation text may move all losses together by {width:.2f}."
    if study == "ranks":
        yield f"The adaptive rank averages {read(study, 'ranks')['rank'].mean():.1f} over matrices and steps."
    if study == "large":
        gaps = [of("alone")["Dion"] - of("alone")[LOW_RANK] for of in (final, parts)]
        yield f"On one worker {LOW_RANK} ends {gaps[0].mean():.3f} ± {half(*gaps)[0]:.3f} below Dion."
        sent = read(study, "seconds").groupby("method").sent_bytes_per_worker.first()
        yield table(
            ["method", "total bytes per worker per step"], [[name, f"{x / 1e6:.2f} MB"] for name, x in sent.items()]
        )
        for prices, target in itertools.product(("seconds", "overlapped"), targets(study, CONTESTANTS)):
            yield race(study, target, CONTESTANTS, prices)
        yield from (sooner(study, LOW_RANK, "Dion"), f"Muon overtakes {LOW_RANK}:", changes(study, LOW_RANK, "Muon"))
        yield tabulate_one_site(study)


def main(studies: Sequence[str]) -> None:
    """Print the tables."""
    print("# Full tables for docs/findings.md\n\nPrinted by `python analysis/findings/recompute.py`.")
    for study in studies:
        print(f"\n## {study}", *paragraphs(study), sep="\n\n")


if __name__ == "__main__":
    if unknown := {*sys.argv[1:]} - {*STUDIES}:
        sys.exit(f"got {', '.join(sorted(unknown))}; expected some of {', '.join(STUDIES)}, or nothing for all")
    main(sys.argv[1:] or STUDIES)
