"""Print the results of the scaling study: ``python -m analysis.findings.scaling.outcomes [--tables FOLDER]``."""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
import pandas as pd

from simdist._src.reports.compare.loss_metrics import find_crossings

HERE = Path(__file__).parent
SUBJECT = "Orth-Dion"
_CASE = ["latency", "mbit", "sites", "shards"]


def read_tables(folder: Path) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Return the losses, by method, sites and seed with a column per step, and the rows of ``steps.csv``."""
    losses = pd.read_csv(folder / "losses.csv", index_col=["method", "sites", "seed"])
    return losses.rename(columns=int), pd.read_csv(folder / "steps.csv")


def count_steps(losses: pd.DataFrame) -> pd.Series:
    """Return each run's steps to the highest final loss, interpolated between evaluations."""
    target = np.array([losses.iloc[:, -1].max()])
    places = [find_crossings(curve, target)[0] for curve in losses.to_numpy()]
    return pd.Series(np.interp(places, range(losses.shape[1]), losses.columns), losses.index, name="steps")


def measure_leads(losses: pd.DataFrame, steps: pd.DataFrame) -> pd.DataFrame:
    """Return each rival's time to the target over Orth-Dion's, each at its fastest, by network, mesh and seed."""
    fastest = steps.groupby(["method", *_CASE], as_index=False).seconds.min()
    runs = fastest.merge(count_steps(losses).reset_index())
    times = runs.assign(time=runs.seconds * runs.steps).pivot_table("time", [*_CASE, "seed"], "method")
    return times.drop(columns=SUBJECT).div(times[SUBJECT], axis=0)


def average_leads(leads: pd.DataFrame) -> pd.DataFrame:
    """Return the geometric means of :func:`measure_leads` over seeds."""
    return leads.apply(np.log).groupby(_CASE).mean().apply(np.exp)


def compare_steps(steps: pd.DataFrame) -> pd.DataFrame:
    """Return each rival's step time over Orth-Dion's, each at its fastest, by network and mesh."""
    times = steps.pivot_table("seconds", _CASE, "method", aggfunc="min")
    return times.drop(columns=SUBJECT).div(times[SUBJECT], axis=0)


def main() -> None:
    """Print the tables."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tables", type=Path, default=HERE, help="the folder of the tables")
    losses, steps = read_tables(parser.parse_args().tables)
    leads = measure_leads(losses, steps)
    by_case = leads.groupby(_CASE)
    summary = {"mean": average_leads(leads), "worst seed": by_case.min(), "best seed": by_case.max()}
    sent = steps.groupby(["sites", "shards", "method"])[["bytes", "slow_bytes"]].min()
    planned = pd.read_csv(HERE / "real_size.csv")
    tables = {
        "Final loss": losses.iloc[:, -1].unstack("seed"),
        f"Steps to {losses.iloc[:, -1].max():.3f}": count_steps(losses).unstack("seed"),
        "kB per worker and step, in the form that sends least": sent.unstack() / 1e3,
        f"Lead of {SUBJECT}": pd.concat(summary, axis=1),
        "Its mean as designed, with overlap.in_turn": average_leads(measure_leads(losses, steps[steps.in_turn])),
        "Its lead per step on the toy": compare_steps(steps),
        "Its lead per step at real size": compare_steps(planned[~planned.tf32]),
        "The same with compute.tf32": compare_steps(planned[planned.tf32]),
    }
    for title, table in tables.items():
        print(title, table.round(3).to_string(), "", sep="\n")


if __name__ == "__main__":
    main()
