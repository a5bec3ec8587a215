"""Training of the batch study in parts, into tables like those of ``ladder/train.py``.

    python -m analysis.findings.batches.train [--method LABEL ...]

The runs without weight decay are in ``no_decay/losses.csv``.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from analysis.findings.batches import design
from analysis.findings.ladder.train import train_ladder, train_seeds, tune_method
from simdist._src.extras.studies.rungs import expand_rungs

HERE = Path(__file__).parent


def main() -> None:
    """Train the runs of the selected methods that the tables lack."""
    study = design.study()
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--method", nargs="+", choices=study.methods, default=list(study.methods))
    parser.add_argument("--tables", type=Path, default=HERE, help="the folder of the tables")
    given = parser.parse_args()
    control = given.tables / "no_decay"
    control.mkdir(parents=True, exist_ok=True)
    train_ladder(study, given.tables, range(len(study.rungs)), given.method)
    first = expand_rungs(study)[0]
    for label in given.method:
        tuned = tune_method([first], label, given.tables).chosen.changes
        train_seeds(first, label, {**tuned, "optimizer.weight_decay": 0.0}, control)


if __name__ == "__main__":
    main()
