"""The ladder's figure, and its methods at real size, from ``losses.csv``.

    python -m analysis.findings.ladder.figures --out runs/ladder-figures

These are the figures and verdicts that ``simdist report`` would give if the ladder kept its run folders. The plans take
the multipliers of the largest model at which every method is finished on two sites.
"""

from __future__ import annotations

import argparse
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import pandas as pd

import simdist
from analysis.findings.ladder import design
from analysis.findings.ladder.outcomes import HERE, measure_multipliers
from simdist import Scenario, StudySettings
from simdist._src.extras.planner.model_replacement import build_plan_points
from simdist._src.extras.planner.real_size import add_larger_batch, compare_plans
from simdist._src.extras.studies.real_size import carry_settings
from simdist._src.extras.studies.rungs import expand_rungs
from simdist._src.reports.compare.multiplier import MethodKind, TokenMultiplier
from simdist._src.reports.compare.real_size import RealSizeComparison
from simdist._src.reports.compare.rung_multipliers import RungMultipliers, select_smallest
from simdist._src.reports.compare.rungs import SIZE, Rung
from simdist._src.reports.figures.ladder import LADDER_FIGURE, plot_multipliers
from simdist._src.reports.figures.real_size import plot_real_size
from simdist._src.reports.figures.style import line_styles, save_figure
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.sites import SiteLayout

MODELS = ("llama3.2-1b", "llama3-8b")
LATENCIES = ("1ms", "30ms")


def measure_rungs(losses: pd.DataFrame, study: StudySettings) -> RungMultipliers:
    """Return the multipliers of each rung that has any in ``losses``, including the baseline's."""
    label = next(iter(study.methods))
    baseline = {label: TokenMultiplier(1.0, source="budgets", is_baseline=True)}
    kinds = {method: MethodKind.read(override(study.base, own).to_dict()) for method, own in study.methods.items()}
    multipliers = {}
    for rung in expand_rungs(study):
        if measured := measure_multipliers(losses[losses.rung == rung.name], study):
            job = override(study.base, rung.study.methods[label])
            parameters = simdist.plan(job.model_copy(update={"steps": 1})).parameters
            position = {SIZE: parameters, "mesh.replicas": job.mesh.replicas}
            multipliers[Rung(rung.name, rung.name, position, (), None)] = {
                method: replace(multiplier, parameters=parameters, kind=kinds[method])
                for method, multiplier in (baseline | measured).items()
            }
    return multipliers


def plan_methods(multipliers: RungMultipliers, study: StudySettings, cluster: Scenario) -> RealSizeComparison:
    """Compare the study's methods on ``cluster``, at the largest finished rung with as many replicas."""
    finished = [rung for rung, own in multipliers.items() if len(own) == len(study.methods)]
    alike = [rung for rung in finished if rung.position["mesh.replicas"] == cluster.mesh.replicas]
    largest = max(alike, key=lambda rung: rung.parameters)
    methods: dict[str, dict[str, Any]] = {}
    for label, changes in study.methods.items():  # tuning changes only learning rates and momenta, which cost no time
        methods[label] = carry_settings(override(study.base, changes).to_dict(), cluster, batch_factor=1)
    comparison = add_larger_batch(compare_plans(cluster, methods, multipliers[largest]), cluster, methods)
    return replace(comparison, smaller=select_smallest(multipliers, largest))


def main() -> None:
    """Write the figures, and print the verdict for each model and latency."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--out", type=Path, required=True, help="the folder of the figures")
    folder = parser.parse_args().out
    folder.mkdir(parents=True, exist_ok=True)
    study = design.study()
    labels = list(study.methods)
    multipliers = measure_rungs(pd.read_csv(HERE / "losses.csv"), study)
    save_figure(plot_multipliers(multipliers, line_styles(labels), labels[0]), folder / LADDER_FIGURE)
    for model, latency in product(MODELS, LATENCIES):
        layout = SiteLayout(sites=2, gpus_per_site=64, link=f"1Gbit/s,{latency}")
        [cluster] = layout.split_batches(build_plan_points(model, {}, {}, layout), {}).values()
        comparison = plan_methods(multipliers, study, cluster)
        save_figure(plot_real_size(comparison), folder / f"{model.replace('.', '_')}_{latency}")
        print(f"Sites {latency} apart", comparison.conclusion, *comparison.notes, "", sep="\n", flush=True)


if __name__ == "__main__":
    main()
