"""Every number of docs/findings.md, from the CSV files beside this one, with nothing of simdist.

    python analysis/findings/recompute.py > analysis/findings/tables.md
    python analysis/findings/recompute.py small     # the tables of one study

How (design.md says why):

- A *difference* of two methods is the mean over seeds, paired by seed. Its standard error adds that over seeds and that
  over the eight parts of the validation text, squared; the interval is Student's with the degrees of freedom of Welch
  and Satterthwaite. It is *decided* where p < 0.05 after Holm's correction for all pairs of its table, and where it is
  larger than what rounding did: the largest change of a method's mean between two kinds of processor (small model),
  or between two engines and meshes (large model).
- A *time to a loss* is read from the curve of a run, linear between two measurements. Times have geometric means. The
  first method is alone where its times beat every other's, seed by seed, with p < 0.05 after Holm's correction for the
  others; else all that may be as fast are as bold as it is. Who does not get there with every seed is not in the race.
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

HERE = Path(__file__).parent
#: what tells apart the rows of a method, in tables that must be whole
ROWS = {
    "losses": ["seed", "step"],
    "parts": ["seed", "part"],
    "seconds": ["bandwidth", "step"],
    "overlapped": ["bandwidth", "step"],
}
LEVEL = 0.05
STUDIES = ["large", "equal_time", "small", "ranks", "memory", "text"]
#: studies whose runs stand in one table with another's
BESIDE = {"ranks": "small", "memory": "small", "equal_time": "large"}
#: studies on the mesh, whose settings were chosen on one worker
TUNED_BY = {"large": "alone", "equal_time": "shorter"}
#: methods of question 1; the others of the small study tell the right factor from the memory
LOW_RANK = "Orth-Dion, code's memory"
CONTESTANTS = ["AdamW", "Muon", "Dion", "Orth-Dion", LOW_RANK]
#: of the bandwidths that were priced, those that get a column
SHOWN = [mbit * 10**6 for mbit in (10, 30, 100, 300, 1000, 10000)]
#: bandwidths of the slow link at which Muon is given the time that low rank takes
EQUAL_AT = [10_000_000, 300_000_000]


def table(titles: Sequence[str], rows: Iterable[Sequence[Any]]) -> str:
    """Return a Markdown table."""
    lines = [titles, ["---"] + ["---:"] * (len(titles) - 1), *rows]
    return "\n".join("| " + " | ".join(map(str, line)) + " |" for line in lines)


@cache
def read(study: str, name: str) -> pd.DataFrame:
    """Return one of a study's tables; a mean over what is left of it would be a wrong one."""
    path = HERE / study / f"{name}.csv"
    found = pd.read_csv(path)
    if name in ROWS:
        # runs that are judged at their end alone may be of different lengths
        once = name == "losses" and not found.duplicated(["method", "seed"]).any()
        rows = (found.assign(step="last") if once else found).set_index([*ROWS[name], "method"]).iloc[:, 0].unstack()
        if rows.isna().any(axis=None):
            method = rows.columns[rows.isna().any()][0]
            place = ", ".join(map("{} {}".format, ROWS[name], rows.index[rows[method].isna()][0]))
            sys.exit(f"{path}: got nothing of {method} at {place}; expected what other methods have there")
    return found


@cache
def final(study: str) -> pd.DataFrame:
    """Return the losses at the end, a row for each seed, a column for each method."""
    losses = read(study, "losses")
    last = losses[losses.step == losses.groupby("method").step.transform("max")]
    return last.pivot(index="seed", columns="method", values="val_loss")


def parts(study: str) -> pd.DataFrame:
    """Return the same by parts of the validation text, means over seeds: a row for each part."""
    return read(study, "parts").groupby(["part", "method"]).loss.mean().unstack()


def rounding(study: str) -> pd.DataFrame:
    """Return by how much rounding alone moved final losses of a study's model, by seed and method."""
    one, other = ("large", "alone") if BESIDE.get(study, study) == "large" else ("small", "processor")
    return final(other) - final(one).loc[final(other).index, final(other).columns]


# --- losses at the end -------------------------------------------------------------------------------------------


def half(values: pd.Series, parts: pd.Series) -> tuple[float, float]:
    """Return half the width of a mean's 95 % interval, and the p of its being 0."""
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
    """How each method ended, and with which settings."""
    losses, tried, rows = final(study), read(TUNED_BY.get(study, study), "tuning"), []
    for method in losses.mean().sort_values().index:
        own = tried[tried.method == method]
        best = own[own.chosen].iloc[0]
        told = ", ".join(f"{key} {value:g}" for key, value in json.loads(best.settings).items())
        if isinstance(best.not_bracketed, str):
            told += f" (not bracketed: {', '.join(best.not_bracketed.split())})"
        rows.append([method, mean(losses[method]), told.replace("optimizer.", ""), own.settings.nunique()])
    return table(["method", "final validation loss", "chosen", "settings tried"], rows)


def pairs_of(study: str) -> list[tuple[str, str]]:
    """Return the pairs of methods that design.md compares."""
    if study == "equal_time":
        return list(itertools.product(final(study), ["Dion", LOW_RANK]))
    if study == "memory":
        return list(itertools.product(final(study), ["Orth-Dion", "Dion"]))
    if study != "ranks":
        return list(itertools.combinations(final(study).mean().sort_values().index, 2))
    found = [("Adaptive rank", LOW_RANK), ("Adaptive rank", f"{LOW_RANK}, rank d/2"), ("Raw QR", LOW_RANK)]
    for rank in ("d/8", "d/2", "d"):
        dion, paper, code = (f"{method}, rank {rank}" for method in ("Dion", "Orth-Dion", LOW_RANK))
        found += [(code, dion), *([(paper, dion)] if paper in final(study) else []), (dion, "Muon"), (code, "Muon")]
    return found


def differences(study: str) -> str:
    """Pairs of methods at the end of training."""
    both = dict.fromkeys([study, BESIDE.get(study, study)])
    losses, text = (pd.concat(map(of, both), axis=1) for of in (final, parts))
    noise = rounding(study).mean().abs().max()
    pairs = [sorted(pair, key=losses.mean().get) for pair in pairs_of(study)]
    found = [half(losses[other] - losses[one], text[other] - text[one]) for one, other in pairs]
    rows = []
    for (one, other), (width, _), chance in zip(pairs, found, holm([chance for _, chance in found]), strict=True):
        gap = float((losses[other] - losses[one]).mean())
        told = "yes" if chance < LEVEL and gap > noise else "no"
        rows.append([one, other, f"{gap:.3f} ± {width:.3f}", f"{noise:.3f}", f"{chance:.1g}", told])
    return table(["lower", "higher", "by", "rounding", "p, after Holm", "decided"], rows)


def equal_time() -> str:
    """Where Muon ends in the time that low rank takes for the main job."""
    steps, seconds = read("equal_time", "losses").groupby("method").step.max(), step_seconds("large", "seconds")
    rows, whole = [], read("large", "losses").step.max()
    for bandwidth in EQUAL_AT:
        muon, time = f"Muon at {rate(bandwidth)}", f"{whole * seconds[bandwidth][LOW_RANK]:.3g} s"
        curves = read("large", "losses").query("method == 'Muon'").groupby("seed")
        cut = pd.Series([np.interp(steps[muon], run.step, run.val_loss) for _, run in curves])
        ends = [final("equal_time")[muon], cut, final("large")[LOW_RANK], final("large")["Dion"]]
        rows.append([rate(bandwidth), time, steps[muon], *map(mean, ends)])
    return table(["slow link", "simulated", "Muon's steps", "Muon", "Muon, cut off", LOW_RANK, "Dion"], rows)


# --- times to a loss ---------------------------------------------------------------------------------------------


def step_seconds(study: str, prices: str) -> pd.DataFrame:
    """Return what a step takes, a row for each method, a column for each bandwidth: all steps take the same."""
    seconds = read(study, prices)
    steps = (seconds.seconds / seconds.step).groupby([seconds.method, seconds.bandwidth])
    assert (steps.max() / steps.min()).max() < 1.0001
    return steps.mean().unstack()


def steps_until(study: str, target: float, methods: Sequence[str]) -> pd.DataFrame:
    """Return steps until a loss, a row for each seed; no number where a run does not get there."""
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
    """Return who is first to a loss, with all that may be as fast, and the times of those that get there."""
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
    """Return a bandwidth for people."""
    if bandwidth in (0, math.inf):
        return f"{'more' if bandwidth else 'less'} than was priced"
    return f"{bandwidth / 1e9:g} Gbit/s" if bandwidth >= 1e9 else f"{bandwidth / 1e6:g} Mbit/s"


def race(study: str, target: float, methods: Sequence[str], prices: str = "seconds") -> str:
    """Seconds until a loss at each bandwidth; bold: the first, and all that may be as fast; –: not with every seed."""
    steps, seconds = steps_until(study, target, methods), step_seconds(study, prices)[SHOWN]
    found = {bandwidth: first(steps, seconds[bandwidth]) for bandwidth in seconds}
    rows = [[method] for method in methods]
    for row, (ahead, means) in itertools.product(rows, found.values()):
        text = f"{means[row[0]]:.3g} s" if row[0] in means else "–"
        row.append(f"**{text}**" if row[0] in ahead else text)
    told = "" if prices == "seconds" else ", with overlap"
    return table([f"to {target:.1f} nats per byte{told}", *map(rate, seconds)], rows)


def changes(study: str, one: str, other: str) -> str:
    """Above which bandwidth ``other`` is first to a loss, for each seed by itself; log seconds are joined by lines."""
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
    """Say after how many steps ``one`` has the loss that ``other`` ends with."""
    found = np.array([steps_until(study, end, [one])[one][seed] for seed, end in final(study)[other].items()])
    if np.isnan(found).any():
        return f"{one} gets to the loss that {other} ends with on {np.isfinite(found).sum()} seeds of {len(found)}."
    saved = 100 * (1 - found / read(study, "losses").step.max())
    width = stats.t.ppf(1 - LEVEL / 2, len(saved) - 1) * stats.sem(saved)
    return f"{one} has the loss that {other} ends with after {saved.mean():.0f} ± {width:.0f} % fewer steps."


def paragraphs(study: str) -> Iterator[str]:
    """Yield all that is told of a study."""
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
        yield f"The adaptive rank is {read(study, 'ranks')['rank'].mean():.1f} in the mean over matrices and steps."
    if study == "large":
        gaps = [of("alone")["Dion"] - of("alone")[LOW_RANK] for of in (final, parts)]
        yield f"On one worker {LOW_RANK} ends {gaps[0].mean():.3f} ± {half(*gaps)[0]:.3f} below Dion."
        sent = read(study, "seconds").groupby("method").sent_bytes_per_worker.first()
        yield table(["method", "sent by a worker in a step"], [[name, f"{x / 1e6:.2f} MB"] for name, x in sent.items()])
        for prices, target in itertools.product(("seconds", "overlapped"), targets(study, CONTESTANTS)):
            yield race(study, target, CONTESTANTS, prices)
        yield from (sooner(study, LOW_RANK, "Dion"), f"Muon passes {LOW_RANK}:", changes(study, LOW_RANK, "Muon"))


def main(studies: Sequence[str]) -> None:
    """Print the tables."""
    print("# What docs/findings.md is taken from\n\nPrinted by `python analysis/findings/recompute.py`.")
    for study in studies:
        print(f"\n## {study}", *paragraphs(study), sep="\n\n")


if __name__ == "__main__":
    if unknown := {*sys.argv[1:]} - {*STUDIES}:
        sys.exit(f"got {', '.join(sorted(unknown))}; expected some of {', '.join(STUDIES)}, or nothing for all")
    main(sys.argv[1:] or STUDIES)
