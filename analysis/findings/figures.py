"""The figure of docs/findings/optimizers.md, from the CSV files of its job: python -m analysis.findings.figures."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np

from analysis.findings.recompute import HERE, LOW_RANK, read, step_seconds
from scenarios import encoded_optimizers
from simdist._src.reports.compare.comparison import compare_runs
from simdist._src.reports.compare.one_site import OneSiteTimes
from simdist._src.reports.figures.comparison import FIGURE_BUILDERS
from simdist._src.reports.figures.style import DPI
from simdist._src.runs.storage.run_reader import Retiming, Run, get_conditions

IMAGES = HERE.parents[1] / "docs" / "images"
#: the optimizers of scenarios/encoded_optimizers.py, here in 16 bits
METHODS = ("AdamW", "Muon", "Dion", LOW_RANK)
WORKERS = 8


def runs(**settings: object) -> Iterator[Run]:
    """Yield the reported runs with the columns that the bandwidth figures need, and further scenario keys."""
    losses = read("large", "losses")
    seconds = step_seconds("large", "overlapped")
    sent = read("large", "seconds").groupby("method").sent_bytes_per_worker.first()
    for method in METHODS:
        for seed, curve in losses[losses.method == method].groupby("seed"):
            retimed = []
            steps = np.arange(1.0, curve.step.max() + 1)
            measured = curve.set_index("step").val_loss.reindex(steps).to_numpy()
            for rate, each in seconds.loc[method].items():
                columns = {"step": steps, "val_loss": measured, "simulated_seconds": steps * each}
                columns["sent_bytes_total"] = steps * WORKERS * sent[method]
                scenario = {"label": method, "seed": seed, "network": {"bandwidth": float(rate)}, **settings}
                retimed.append(Retiming(HERE, float(rate), get_conditions(scenario), columns))
            summary = {"status": "done", "loss_unit": "nats per byte", "bottleneck_bytes_per_step": None}
            name = f"{method}, seed {seed}"
            yield Run(HERE / name, scenario, summary, columns, tuple(retimed), label=name)


def main(folder: Path = IMAGES) -> None:
    """Write the figure to a folder."""
    # The schedule tells the comparison that a target is read before the learning rate has decayed.
    reported = [*runs(lr_schedule=encoded_optimizers.scenario().lr_schedule.model_dump())]
    comparison = compare_runs(reported, max(run.steps["val_loss"][-1] for run in reported))  # every run reaches it
    steps, planned = comparison.runs[0].steps["step"], read("large", "one_site").itertuples()
    comparison = replace(
        comparison, alone={row.method: OneSiteTimes(row.workers, steps * row.step_seconds) for row in planned}
    )
    figure = FIGURE_BUILDERS["time_vs_bandwidth"](comparison).figure
    assert figure is not None
    figure.savefig(folder / "time_vs_bandwidth.png", dpi=DPI, metadata={"Software": None})


if __name__ == "__main__":
    main()
