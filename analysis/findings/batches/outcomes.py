"""The batch study's mean losses, and the leads that its registered rule establishes.

python -m analysis.findings.batches.outcomes
"""

from __future__ import annotations

from itertools import permutations
from pathlib import Path

import pandas as pd

from analysis.findings.batches import design
from simdist._src.extras.studies.rungs import expand_rungs

HERE = Path(__file__).parent
#: The mean difference that a lead must exceed, in nats per byte.
MIN_LEAD = 0.02


def read_losses() -> dict[str, pd.DataFrame]:
    """Return each setting's final validation losses, with a row per seed and a column per method."""
    study = design.study()
    ladder = pd.read_csv(HERE.parent / "ladder" / "losses.csv")
    losses = pd.read_csv(HERE / "losses.csv")
    is_same_job = (ladder.rung == f"width={design.WIDTH},hidden={3 * design.WIDTH}") & (ladder.steps == design.STEPS)
    settings = {
        "ladder": ladder[is_same_job],
        "long cooldown": pd.read_csv(HERE / "no_decay" / "losses.csv"),
        **{rung.name: losses[losses.rung == rung.name] for rung in expand_rungs(study)},
    }
    return {
        name: rows.pivot_table("val_loss", "seed", "method").reindex(index=study.seeds, columns=[*study.methods])
        for name, rows in settings.items()
    }


def list_leads(losses: pd.DataFrame) -> list[tuple[str, str]]:
    """Return the pairs of methods of which the first ends lower on every seed, and by ``MIN_LEAD`` on average."""
    gaps = {(first, second): losses[second] - losses[first] for first, second in permutations(losses.columns, 2)}
    return [pair for pair, gap in gaps.items() if (gap > 0).all() and gap.mean() > MIN_LEAD]


def main() -> None:
    """Print the means and the leads."""
    settings = read_losses()
    print(pd.DataFrame({name: losses.mean(skipna=False) for name, losses in settings.items()}).T.round(3).to_string())
    for name, losses in settings.items():
        print(f"{name}:", "; ".join(f"{first} leads {second}" for first, second in list_leads(losses)) or "no lead")


if __name__ == "__main__":
    main()
