"""Print the FSDP study's results and draw its figures: ``python -m analysis.findings.fsdp.figures``."""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
import pandas as pd
from matplotlib.figure import Figure

from analysis.findings.fsdp import design
from analysis.findings.fsdp.train import HERE
from simdist._src.reports.compare.loss_metrics import value_at_targets
from simdist._src.reports.figures import style

#: The styles that AdamW, Muon, Dion and Orth-Dion have in every figure go to their default forms.
_STYLES = style.line_styles([*design.METHODS], (0, 1, 5, 2, 9, 3, 8))
_FEWEST = design.SHARDS[0]


def read_tables(folder: Path = HERE) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Return the losses by (shards, method, bits, seed), and the steps' bytes and times by (shards, method, bits)."""
    key = ["shards", "method", "bits"]
    losses = pd.read_csv(folder / "losses.csv", index_col=[*key, "seed"])
    return losses.sort_index(), pd.read_csv(folder / "steps.csv", index_col=key).sort_index()


def list_targets(losses: pd.DataFrame) -> list[float]:
    """Return the highest final loss in 16 bits of Orth-Dion at rank d/4, and that of any method."""
    highest = losses.xs(_FEWEST).xs(16, level="bits").iloc[:, -1].groupby("method").max()
    return [highest[design.ORTH_DION], highest.max()]


def count_steps(losses: pd.DataFrame, target: float) -> pd.Series:
    """Return the mean steps to ``target`` by (method, bits), which are infinite if a seed misses it."""
    evaluated = losses.columns.to_numpy(dtype=float)

    def interpolate(curve: pd.Series) -> float:
        return float(value_at_targets({"val_loss": curve.to_numpy()}, evaluated, np.array([target]), "validation")[0])

    return losses.xs(_FEWEST).apply(interpolate, axis=1).groupby(["method", "bits"]).mean().fillna(np.inf)


def measure_times(losses: pd.DataFrame, steps: pd.DataFrame, shards: int, target: float) -> pd.DataFrame:
    """Return each method's seconds to ``target`` in its fastest encoding, with a column per Mbit/s."""
    seconds = steps.xs(shards)[[*map(str, design.BANDWIDTHS)]]
    return seconds.mul(count_steps(losses, target), axis=0).groupby("method").min()


@style.with_style
def draw_bytes(steps: pd.DataFrame, file: Path) -> None:
    """Draw the bytes that a worker sends in a step against the shards, with a panel per encoding."""
    figure, panels = style.new_figure(3.3, len(design.BITS))
    for axes, bits in zip(panels, design.BITS, strict=True):
        for method, look in _STYLES.items():
            sent = steps.xs((method, bits), level=("method", "bits"))["bytes"]
            axes.plot(sent.index, sent / 1e3, **look.keywords())
        axes.set(title=f"{bits} bits", xlabel="Shards", xscale="log", ylim=(0, 1.05 * steps["bytes"].max() / 1e3))
        axes.set_xticks(design.SHARDS, map(str, design.SHARDS))
        axes.minorticks_off()
    panels[0].set_ylabel("kB per worker and step")
    style.add_line_legend(figure, _STYLES)
    figure.savefig(file, metadata={"Software": None})


@style.with_style
def draw_times(losses: pd.DataFrame, steps: pd.DataFrame, target: float, file: Path) -> None:
    """Draw the time to ``target`` against bandwidth on the fewest and the most shards, also relative to Muon's."""
    figure = Figure(figsize=(1.2 * style.WIDTH, 5.6), dpi=style.DPI, layout="constrained")
    panels = figure.subplots(2, 2, sharex=True, sharey="row")
    rates = [1e6 * rate for rate in design.BANDWIDTHS]
    for (above, below), shards in zip(panels.T, (_FEWEST, design.SHARDS[-1]), strict=True):
        times = measure_times(losses, steps, shards, target)
        shown = {method: look for method, look in _STYLES.items() if np.isfinite(times.loc[method]).all()}
        for method, look in shown.items():
            above.plot(rates, times.loc[method], **look.keywords())
            below.plot(rates, times.loc[method] / times.loc[design.OWNER_MUON], **look.keywords())
        above.set(title=f"{shards} shards", yscale="log")
        style.set_bandwidth_axis(below, rates)
        below.set_xticks(rates[::4])
    low, high = panels[0, 0].get_ylim()
    style.set_log_ticks(panels[0, 0].yaxis, low, high, style.plain_number)
    panels[0, 0].set_ylabel(f"Simulated seconds to a\nloss of {target:.3f} (log scale)")
    panels[1, 0].set_ylabel("Relative to all-to-all Muon")
    style.add_line_legend(figure, shown)
    figure.savefig(file, metadata={"Software": None})


def main() -> None:
    """Print the tables, and write the figures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tables", type=Path, default=HERE, help="the folder of the tables")
    parser.add_argument("--out", type=Path, default=HERE.parents[2] / "docs/images", help="the folder of the figures")
    given = parser.parse_args()
    losses, steps = read_tables(given.tables)
    targets = list_targets(losses)
    final = losses.iloc[:, -1]
    tables = {
        "Final loss": final.xs(_FEWEST).groupby(["method", "bits"]).agg(["mean", "std"]).unstack(),
        "Final loss of seed 0 with 4 bits": final.xs((4, 0), level=("bits", "seed")).unstack("shards").dropna(),
        "kB per worker and step in 16 bits": steps.xs(16, level="bits")[["bytes", "optimizer_bytes"]].unstack(0) / 1e3,
    }
    for target in targets:
        tables[f"Steps to {target:.3f}"] = count_steps(losses, target).unstack()
        for shards in design.SHARDS:
            tables[f"Seconds to {target:.3f} on {shards} shards"] = measure_times(losses, steps, shards, target)
    for title, table in tables.items():
        print(title, table.round(3).to_string(), "", sep="\n")
    given.out.mkdir(parents=True, exist_ok=True)
    draw_bytes(steps, given.out / "fsdp_bytes.png")
    draw_times(losses, steps, targets[-1], given.out / "fsdp_times.png")


if __name__ == "__main__":
    main()
