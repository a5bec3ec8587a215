"""Finished runs of the study of widths, as ``analysis/findings/design.md`` registers them. About 45 CPU minutes.

    python -m analysis.findings.published_curves.widths.finished --processes 2

Runs that are listed in ``finished.csv`` or in a width's ``curves.csv`` are not repeated.
"""

from __future__ import annotations

import argparse
import math
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import pairwise, product
from pathlib import Path
from tempfile import TemporaryDirectory

import simdist
from analysis.findings.ladder.train import append_rows, read_rows, tune_method
from analysis.findings.published_curves.conventions import design as conventions
from analysis.findings.published_curves.curves import Curve, read_curves
from analysis.findings.published_curves.widths import design
from simdist._src.extras.studies.rungs import expand_rungs
from simdist._src.runs.scenario.overrides import override

HERE = Path(__file__).parent
TABLE = HERE / "finished.csv"
#: The lengths of the runs, a factor of about 1.4 apart. The runs of 420 steps are those of ``curves.csv``.
BUDGETS = (50, 75, 105, 150, 210, 300, 420, 600, 840)


def get_folder(width: int) -> Path:
    """Return the folder with a width's trials and curves."""
    return HERE.parent / "conventions" if width == design.WIDTHS[0] else HERE / str(width)


def read_curve(width: int, series: str, seed: int) -> Curve:
    """Return the curve of a series' run of 420 steps."""
    return read_curves(get_folder(width) / "curves.csv")[series][seed]


def read_final_losses(width: int, series: str, seed: int) -> dict[int, float]:
    """Return the final loss of each finished run of a series, by its steps."""
    curve = read_curve(width, series, seed)
    rows = read_rows(TABLE, width=width, series=series, seed=seed)
    return {int(row["steps"]): float(row["val_loss"]) for row in rows} | {int(curve.length): curve.final_loss}


def count_finished_steps(losses: Mapping[int, float], target: float) -> float:
    """Return the steps of a finished run that ends at ``target``, or NaN unless two adjacent budgets enclose it.

    The loss is linear in the logarithm of the steps between them.

    >>> round(count_finished_steps({105: 2.0, 150: 1.8, 420: 1.5}, 1.9), 1)
    125.5
    """
    for short, long in pairwise(BUDGETS):
        if losses.get(short, -math.inf) > target >= losses.get(long, math.inf):
            return float(short * (long / short) ** ((losses[short] - target) / (losses[short] - losses[long])))
    return math.nan


def _train(width: int, seed: int, deadline: float, label: str, divisor: int | None, steps: int) -> float:
    """Return the final loss of a method's run with its tuned settings, and train it if the tables lack it."""
    series = conventions.name_series(label, divisor) if divisor else label
    if steps not in read_final_losses(width, series, seed):
        if time.time() > deadline:
            raise TimeoutError
        study = conventions.study() if width == design.WIDTHS[0] else design.study(width)
        tuned = tune_method(expand_rungs(study), label, get_folder(width)).chosen.changes
        changes = {**study.methods[label], **tuned, **conventions.list_variants(label)[series]}
        scenario = override(conventions.scenario(width, steps), {**changes, "seed": seed, "evaluation.every": 0})
        with TemporaryDirectory() as scratch:
            loss = simdist.run(scenario, out=Path(scratch, "run"), progress=False).summary["final_val_loss"]
        append_rows(
            TABLE, [{"width": width, "series": series, "seed": seed, "steps": steps, "val_loss": f"{loss:.4f}"}]
        )
    return read_final_losses(width, series, seed)[steps]


def _enclose(train: Callable[[int], float], target: float, guess: float) -> None:
    """Train the budget below ``guess`` steps, and then its neighbors until two of them enclose ``target``."""
    index = max(0, sum(steps <= guess for steps in BUDGETS) - 1)
    has_reached = train(BUDGETS[index]) <= target
    for steps in BUDGETS[:index][::-1] if has_reached else BUDGETS[index + 1 :]:
        if (train(steps) <= target) != has_reached:
            return


def train_seed(deadline: float, own_budgets: bool, width: int, seed: int) -> None:
    """Train the budgets of Muon that enclose every target, and with ``own_budgets`` those of Orth-Dion."""
    train = partial(_train, width, seed, deadline)
    halfway = read_curve(width, conventions.MUON, seed).read_loss(0.5)
    with suppress(TimeoutError):
        _enclose(partial(train, conventions.MUON, None), halfway, 150)
        for label, divisor in product(design.CONVENTIONS, conventions.DIVISORS):
            curve = read_curve(width, conventions.name_series(label, divisor), seed)
            _enclose(partial(train, conventions.MUON, None), curve.final_loss, 300)
            if own_budgets:
                muon = partial(count_finished_steps, read_final_losses(width, conventions.MUON, seed))
                _enclose(partial(train, label, divisor), halfway, muon(halfway) * curve.length / muon(curve.final_loss))


def main() -> None:
    """Train Muon's budgets at all widths, and then Orth-Dion's."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--processes", type=int, default=1)
    parser.add_argument("--minutes", type=float, default=math.inf, help="start no run after this time")
    options = parser.parse_args()
    jobs = product((False, True), design.WIDTHS, design.SEEDS)
    with ProcessPoolExecutor(options.processes) as pool:
        list(pool.map(partial(train_seed, time.time() + 60 * options.minutes), *zip(*jobs, strict=True)))


if __name__ == "__main__":
    main()
