"""From a study's folder to the tables that docs/findings.md is computed from.

- ``tuning.csv``: every setting that was tried, on each tuning seed; an empty loss: it diverged;
- ``losses.csv``: the validation loss of every reported run, nats per byte, each time that it was measured;
- ``parts.csv``: the loss at the end on each eighth of the validation text, which says how much another text may
  change;
- ``seconds.csv``: simulated seconds until each of these steps, at each bandwidth of the slow link, and bytes sent so
  far over all links by one worker. They are the same for all seeds, which is checked here;
- ``ranks.csv``: where ranks adapt, their mean over matrices and steps.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import torch

from simdist._src.extras.studies.loading import load_study
from simdist._src.frontend.api import results as api
from simdist._src.reports.compare.timings import key_without_bandwidth
from simdist._src.runs.storage.run_reader import Run, find_runs


def tuning(study: Path) -> Iterator[dict[str, Any]]:
    """Yield a row for each trial and seed."""
    for label, method in json.loads((study / "tuning" / "tuning.json").read_text())["methods"].items():
        for trial in method["trials"]:
            row = {
                "method": label,
                "settings": json.dumps(trial["changes"]),
                "chosen": trial["changes"] == method["chosen"],
                "not_bracketed": " ".join(key for key, closed in method["bracketed"].items() if not closed),
            }
            yield from (
                {**row, "seed": seed, "loss": loss} for seed, loss in zip(trial["seeds"], trial["losses"], strict=True)
            )


def losses(run: Run) -> pd.DataFrame:
    """Return the validation losses of one run."""
    measured = np.isfinite(run.steps["val_loss"])
    columns = {"step": run.steps["step"][measured].astype(int), "val_loss": run.steps["val_loss"][measured]}
    return pd.DataFrame({"method": run.scenario["label"], "seed": run.scenario["seed"], **columns})


def parts(run: Run) -> pd.DataFrame:
    """Return a run's final loss on each eighth of the validation text: windows lie there in order, batch by batch."""
    kept = api.Run(run)
    task = kept.scenario.workload.build(kept.scenario.seed, torch.float32, torch.device("cpu"))
    windows = torch.stack([tokens for (tokens,) in task.validation], 1)
    parameters = dict(kept.parameters)
    with torch.no_grad():
        found = [float(task.loss(parameters, (part,))) for part in windows]
    columns = {"part": range(1, len(found) + 1), "loss": found}
    return pd.DataFrame({"method": run.scenario["label"], "seed": run.scenario["seed"], **columns})


def seconds(run: Run) -> pd.DataFrame:
    """Return a run's simulated time at every bandwidth that it was retimed at."""
    measured = np.isfinite(run.steps["val_loss"])
    tables = [
        pd.DataFrame(
            {
                "method": run.scenario["label"],
                "bandwidth": f"{one.bandwidth:.0f}",
                "step": run.steps["step"][measured].astype(int),
                "seconds": one.steps["simulated_seconds"][measured],
                "sent_bytes_per_worker": run.steps["sent_bytes_per_worker"][measured],
            }
        )
        for one in sorted(run.retimed, key=lambda one: one.bandwidth)
        # skip retimings under other conditions, such as overlap
        if key_without_bandwidth(one.conditions) == key_without_bandwidth(run.conditions)
    ]
    return pd.concat(tables)


def whole(folder: Path) -> list[Run]:
    """Return all reported runs of a study; exit if any is unfinished, as it would bias the means."""
    study = load_study(str(folder))
    done = {(str(run.scenario["label"]), run.seed): run for run in find_runs([folder / "runs"]) if run.finished}
    wanted = [(method, seed) for method in study.methods for seed in study.seeds]
    if missing := [f"{method} with seed {seed}" for method, seed in wanted if (method, seed) not in done]:
        sys.exit(f"{folder}: got no finished run of {'; '.join(missing)}; rerun the study's command to resume it")
    return [done[one] for one in wanted]


def ranks(runs: list[Run]) -> Iterator[dict[str, Any]]:
    """Yield a row for each run that has noted its ranks."""
    for run in runs:
        if run.scenario["diagnostics"]["every"] and "rank" in (noted := api.Run(run).diagnostics):
            yield {"method": run.scenario["label"], "seed": run.seed, "rank": noted["rank"].mean()}


def collect(study: Path, out: Path) -> None:
    """Write the tables of the study in one folder into another."""
    runs = whole(study)
    out.mkdir(exist_ok=True)
    if (study / "tuning").exists():
        pd.DataFrame(tuning(study)).to_csv(out / "tuning.csv", index=False)
    pd.concat(map(losses, runs)).to_csv(out / "losses.csv", index=False, float_format="%.6f")
    pd.concat(map(parts, runs)).to_csv(out / "parts.csv", index=False, float_format="%.6f")
    if adapted := [*ranks(runs)]:
        pd.DataFrame(adapted).to_csv(out / "ranks.csv", index=False, float_format="%.3f")
    if times := [seconds(run) for run in runs if run.retimed]:
        for one in times:
            first = next(table for table in times if table["method"].iloc[0] == one["method"].iloc[0])
            pd.testing.assert_frame_equal(first, one)
        pd.concat(times).drop_duplicates().to_csv(out / "seconds.csv", index=False, float_format="%.9g")
