"""Select the encoding and learning rate of each method, in about 25 minutes on one core.

Usage: ``python -m analysis.findings.encodings [--trials FILE]``

Each finished run adds a row to ``trials.csv``, and runs that are listed there are not repeated. With the committed
file, the command only prints the selection. Name another file to train again.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pandas as pd

import simdist
from analysis.findings.encodings import design
from simdist._src.runs.scenario.overrides import override

TRIALS = Path(__file__).with_name("trials.csv")
_TUNING = {
    "seed": design.TUNING_SEED,
    "evaluation.every": 0,
    "diagnostics.every": 0,
    "engine": {"name": "stacked", "threads": 1},
}


def measure_loss(file: Path, trial: design.Trial) -> float:
    """Return a trial's final validation loss, which is infinite if it diverged. Train it unless ``file`` has it."""
    key = trial._replace(lr_factor=round(trial.lr_factor, 3))
    if file.exists():
        losses = pd.read_csv(file, index_col=list(key._fields)).val_loss.to_dict()
        if key in losses:
            return float(losses[key])
    with TemporaryDirectory() as folder:
        run = simdist.run(override(design.build_scenario(trial), _TUNING), Path(folder) / "run", progress=False)
        loss = math.inf if run.record.diverged else round(float(run.summary["final_val_loss"]), 6)
        row = {**key._asdict(), "val_loss": loss, "step_bytes": round(run.summary["bottleneck_bytes_per_step"])}
    pd.DataFrame([row]).to_csv(file, mode="a", header=not file.exists(), index=False)
    return loss


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the missing trials, and print each method's selection."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--trials", type=Path, default=TRIALS, help="the CSV file to read and extend")
    measure = partial(measure_loss, parser.parse_args(arguments).trials)
    for chosen in design.select_trials(measure):
        plain = measure(design.Trial(chosen.method, design.PLAIN_BITS))
        print(
            f"{chosen.method}: {chosen.bits}-bit at {chosen.lr_factor:.2f} times the learning rate, "
            f"loss {measure(chosen):.3f} ({plain:.3f} in 16 bits)"
        )


if __name__ == "__main__":
    main()
