"""Write the simulated times of finished studies, which takes minutes because nothing is trained to its end.

Usage: ``python -m analysis.findings.retime [STUDY ...]``

Every method gets ``overlap.policy: dataflow`` with automatic buckets, and ``mesh.one_hop`` between two sites. Each
study's folder receives

- ``step_times.csv`` (see :mod:`analysis.findings.step_times`), or for ``large`` the equivalent ``overlapped.csv``;
- ``one_site.csv``: the seconds per micro-batch of the methods whose losses are also those of one site alone.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import pandas as pd

from analysis.findings import studies
from analysis.findings.intervals import design as intervals
from analysis.findings.intervals.training import replace_rows
from analysis.findings.recipes import design as recipes
from analysis.findings.recompute import HERE
from analysis.findings.step_times import list_rates, measure_methods
from scenarios import encoded_optimizers, token_budget_study
from simdist import Scenario, StudySettings, Sweep
from simdist._src.extras.planner.one_site_run import is_exact, record_one_site
from simdist._src.runs.scenario.overrides import override

_RATES = list_rates(1e6, 1e10)


def apply_schedule(study: StudySettings | Sweep) -> dict[str, Scenario]:
    """Return the scenario of each of a study's methods, with the schedule under which all are timed."""
    base = override(study.base, {"overlap": {"policy": "dataflow"}, "mesh.one_hop": study.base.mesh.replicas == 2})
    return {label: override(base, changes) for label, changes in study.methods.items()}


def time_large(folder: Path) -> None:
    """Time the main job as it was trained, and with overlap."""
    study = studies.large()
    plain = {label: override(study.base, changes) for label, changes in study.methods.items()}
    stored = pd.read_csv(folder / "seconds.csv")
    step_seconds = stored.merge(measure_methods(plain, studies.BANDWIDTHS), "left").step_seconds
    _write(stored.assign(seconds=stored.step * step_seconds), folder / "seconds.csv")
    scenarios = apply_schedule(study)
    times = measure_methods(scenarios, studies.BANDWIDTHS)
    _write(
        times.assign(step=1, seconds=times.step_seconds)[["method", "bandwidth", "step", "seconds"]],
        folder / "overlapped.csv",
    )
    _write_one_site({label: scenarios[label] for label in encoded_optimizers.BEST}, folder)


def time_token_budgets(folder: Path) -> None:
    """Time the token budget study."""
    scenarios = apply_schedule(token_budget_study.study())
    _write(measure_methods(scenarios, list_rates(3e5, 1e10)), folder / "step_times.csv")
    _write_one_site(scenarios, folder)


def time_recipes(folder: Path, quick: bool = False, keep: bool = False) -> None:
    """Time the arms in the recipe study's ``budgets.csv``.

    Args:
        keep: Whether to keep the existing rows, and add only those of missing arms.
    """
    times_file = folder / "step_times.csv"
    if not keep:
        times_file.unlink(missing_ok=True)
    scenarios: dict[str, Scenario] = {}
    for label in list_methods(folder / "budgets.csv"):
        scenarios |= apply_schedule(recipes.build_study(label, {}, quick))
    if not times_file.exists():
        _write_one_site({label: scenarios[label] for label in recipes.EXACT}, folder)
    for label, scenario in scenarios.items():
        if label not in list_methods(times_file):
            replace_rows(times_file, label, measure_methods({label: scenario}, _RATES))


def list_methods(file: Path) -> list[str]:
    """Return the methods that have rows in a CSV file, which need not exist."""
    return list(pd.read_csv(file).method.unique()) if file.exists() else []


def time_intervals(folder: Path) -> None:
    """Time all arms of the interval study, finished or not."""
    arms = intervals.build_arms()
    scenarios = {label: override(intervals.build_base(arm), arm.settings) for label, arm in arms.items()}
    times = measure_methods(scenarios, _RATES, [*intervals.LATENCIES])
    _write(times.replace({"latency": intervals.LATENCIES}), folder / "step_times.csv")
    exact = [label for label, arm in arms.items() if arm.method in recipes.EXACT]
    _write_one_site({label: scenarios[label] for label in exact}, folder)


def _write_one_site(scenarios: Mapping[str, Scenario], folder: Path) -> None:
    rows = []
    for label, scenario in scenarios.items():
        if is_exact(scenario):
            alone = record_one_site(scenario).simulate()
            seconds = alone.seconds[-1] / scenario.steps / scenario.accumulate
            rows.append({"method": label, "workers": alone.workers, "step_seconds": seconds})
    _write(pd.DataFrame(rows), folder / "one_site.csv")


def _write(rows: pd.DataFrame, file: Path) -> None:
    rows.to_csv(file, index=False, float_format="%.7g")


STUDIES: dict[str, Callable[[Path], None]] = {
    "large": time_large,
    "token_budgets": time_token_budgets,
    "recipes": time_recipes,
    "intervals": time_intervals,
}


def main(arguments: Sequence[str] | None = None) -> None:
    """Time the studies that the command line names, or all."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("studies", nargs="*", metavar="STUDY", help=f"by default all of: {', '.join(STUDIES)}")
    options = parser.parse_args(arguments)
    if unknown := [name for name in options.studies if name not in STUDIES]:
        parser.error(f"got the studies {unknown}; expected some of {[*STUDIES]}")
    for name in options.studies or STUDIES:
        STUDIES[name](HERE / name)
        print(f"{name}: wrote the times in {HERE / name}", flush=True)


if __name__ == "__main__":
    main()
