"""Compare the search's choice with the grid's best, and print the tables of tables.md. See README.md.

python -m analysis.search.check [--plan]
"""

from __future__ import annotations

import argparse
import csv
import json
import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import geometric_mean, median
from typing import Any

from analysis.search.grid import MULTIPLIERS, list_grid
from analysis.toy.fit import TOY_PARAMETERS
from simdist._src.extras.planner.cache_entries import caching_recordings
from simdist._src.extras.planner.contenders import choose_contenders, get_least_multiplier, list_ladder
from simdist._src.extras.planner.core import plan
from simdist._src.extras.planner.families import ADAMW, MUON, ORTH_DION
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios, vary_scenario
from simdist._src.extras.planner.ranking import rank_methods
from simdist._src.extras.studies.neighbors import choose_neighbors
from simdist._src.reports.compare.extrapolation import FITTED
from simdist._src.reports.compare.planned_studies import LadderStep
from simdist._src.runs.sites import SiteLayout

PLANS = Path(__file__).with_name("plans.json")
#: By model, the GPUs at each of the four sites.
MODELS = {"llama3.2-3b": (8, "h100"), "llama3.2-1b": (4, "a100")}
PARAMETERS = {"llama3.2-3b": 3.21e9, "llama3.2-1b": 1.24e9}
LINKS = (
    *("500Mbit/s,25ms", "1Gbit/s,25ms", "2Gbit/s,25ms", "5Gbit/s,25ms", "10Gbit/s,5ms", "100Gbit/s,1ms"),
    *("25Gbit/s,2ms", "50Gbit/s,1ms", "200Gbit/s,1ms"),  # the second series
)
ALONE = ", one site"
#: Times are days for this many tokens.
TOKENS = 100e9


def plan_case(model: str, link: str) -> dict[str, Any]:
    """Return the days of the grid's settings at equal tokens, the ranking's first setting, and the search's ladders."""
    gpus, device = MODELS[model]
    given = {"compute.device": device}
    [cluster] = build_plan_scenarios(model, given, {}, SiteLayout(4, gpus, link)).values()
    ranking = rank_methods(cluster, given=given)
    estimate = ranking.search.estimate_days
    rows = {row.candidate.setting: row for row in ranking.rivals if row.candidate.setting}
    days = {one.name: TOKENS * estimate(one) for one in list_grid()}
    alone = {one.name: site.plan for one in (*ADAMW.settings, *MUON.settings) if (site := rows[one].alone)}
    days |= {name + ALONE: one.count_days(TOKENS) for name, one in alone.items()}
    within_site = {name: one.count_days(TOKENS) for name, one in alone.items()}
    for one in ORTH_DION.settings:
        if one.knobs.bits == (16 if one.knobs.rank == 1 / 4 else 4) and not one.knobs.low_rank_tables:
            optimizer = {**ORTH_DION.optimizer, "rank_fraction": one.knobs.rank}
            scenario = vary_scenario(alone["Muon"].scenario, {"optimizer": optimizer})
            within_site[one.name] = plan(scenario).count_days(TOKENS)
    contenders = choose_contenders([*rows], estimate, alone["AdamW"].count_days(1))
    first = ranking.rivals[0]
    return {
        "days": days,
        "within_site": within_site,
        "first": "AdamW" + ALONE if first is ranking.one_site else first.candidate.name,
        "ladders": {one.name: [step.name for step in list_ladder(one, ranking.search)] for one in contenders},
        "least": {one.name: get_least_multiplier(one) for one in contenders},
    }


def weigh(days: Mapping[str, float], multipliers: Mapping[str, float]) -> dict[str, float]:
    """Return the days to the target of the choices that have a multiplier."""
    known = {label: multipliers.get(label.removesuffix(ALONE)) for label in days}
    return {label: factor * days[label] for label, factor in known.items() if factor is not None}


def search(case: Mapping[str, Any], multipliers: Mapping[str, float]) -> tuple[str, int]:
    """Return the choice of a study whose runs have ``multipliers``, and the number of settings that it trains."""
    days = case["days"]
    ladders = [
        [
            LadderStep(label=label, step_seconds=days[label], least_multiplier=case["least"][contender])
            for label in ladder
            if days.get(label, math.inf) < math.inf
        ]
        for contender, ladder in case["ladders"].items()
    ]
    trained: dict[str, float] = {}
    labels = [label for label in case["ladders"] if label in days]
    while labels:
        trained |= {label: multipliers[label] for label in labels}
        labels = choose_neighbors(ladders, trained)
    times = weigh(days, trained)
    return min(times, key=times.__getitem__), len(trained)


def average(by_seed: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return the geometric mean of each setting's multipliers."""
    values = {label: [one[label] for one in by_seed] for label in by_seed[0]}
    return {label: math.inf if math.inf in own else geometric_mean(own) for label, own in values.items()}


def evaluate(case: Mapping[str, Any], seeds: Sequence[Mapping[str, float]]) -> list[dict[str, Any]]:
    """Return, for each seed, its search's choice and how much slower that is than the best of the other seeds."""
    results = []
    for index, own in enumerate(seeds):
        times = weigh(case["days"], average([*seeds[:index], *seeds[index + 1 :]]))
        best = min(times, key=times.__getitem__)
        choice, trained = search(case, own)
        first = times.get(case["first"], math.nan) / times[best] - 1
        loss = times[choice] / times[best] - 1
        results.append({"choice": choice, "best": best, "loss": loss, "first": first, "trained": trained})
    return results


def read_multipliers() -> list[dict[str, float]]:
    """Return the multipliers of each seed by setting."""
    by_seed: dict[str, dict[str, float]] = defaultdict(dict)
    with MULTIPLIERS.open(encoding="utf-8") as file:
        for row in csv.DictReader(file):
            by_seed[row["seed"]][row["setting"]] = float(row["multiplier"])
    return [*by_seed.values()]


def correct(multipliers: Mapping[str, float], case: str) -> dict[str, float]:
    """Return the multipliers that a study expects for the model of the case ``MODEL, LINK``."""
    power = float(FITTED.find_power(TOY_PARAMETERS, PARAMETERS[case.partition(",")[0]]))
    return {label: value**power for label, value in multipliers.items()}


def print_tables(cases: Mapping[str, Any], seeds: Sequence[Mapping[str, float]]) -> None:
    """Print every case, the summary of the losses, and Orth-Dion's place."""
    mean = average(seeds)
    results = {name: evaluate(case, [correct(seed, name) for seed in seeds]) for name, case in cases.items()}
    uncorrected = {name: evaluate(case, seeds) for name, case in cases.items()}
    print("# Results of the check of the search\n")
    print("`python -m analysis.search.check` prints this file. Days are for AdamW's loss after 100B tokens.\n")
    print("| Case | Seed | Search's choice | Best on the other seeds | Loss | Ranking's first | Trained |")
    print("| --- | ---: | --- | --- | ---: | ---: | ---: |")
    for name, own in results.items():
        for seed, one in enumerate(own):
            losses = f"{one['loss']:.1%} | {one['first']:.1%}".replace("nan%", "not in the grid")
            print(f"| {name} | {seed} | {one['choice']} | {one['best']} | {losses} | {one['trained']} |")
    print()
    for series, key, title in (
        (results, "loss", "The search"),
        (results, "first", "The ranking's first row"),
        (uncorrected, "loss", "Without the correction for size, the search"),
    ):
        values = [result[key] for by_seed in series.values() for result in by_seed if not math.isnan(result[key])]
        print(
            f"{title} loses {median(values):.1%} in the median and {max(values):.1%} at worst, in {len(values)} cases."
        )
    print("\n| Case | Best of all seeds | Days | Orth-Dion's best | Its time | Contenders outside the grid |")
    print("| --- | --- | ---: | --- | ---: | --- |")
    for name, case in cases.items():
        times = weigh(case["days"], correct(mean, name))
        best = min(times, key=times.__getitem__)
        low_rank = min((one.name for one in ORTH_DION.settings), key=times.__getitem__)
        skipped = "; ".join(label for label in case["ladders"] if label not in times) or "none"
        print(
            f"| {name} | {best} | {times[best]:.3g} | {low_rank} | {times[low_rank] / times[best]:.2f}× | {skipped} |"
        )
    print("\n| Model on one site | Optimizer | Days at equal tokens | The toy's multiplier | Corrected | Days |")
    print("| --- | --- | ---: | ---: | ---: | ---: |")
    for model in MODELS:
        expected = correct(mean, model)
        for label, days in cases[f"{model}, {LINKS[0]}"]["within_site"].items():
            multipliers = f"{mean[label]:.2f} | {expected[label]:.2f}"
            print(f"| {model} | {label} | {days:.3g} | {multipliers} | {days * expected[label]:.3g} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--plan", action="store_true", help="plan the cases again")
    if parser.parse_args().plan:
        with caching_recordings():
            cases = {f"{model}, {link}": plan_case(model, link) for model in MODELS for link in LINKS}
        PLANS.write_text(json.dumps(cases, indent=1) + "\n", encoding="utf-8")
    print_tables(json.loads(PLANS.read_text(encoding="utf-8")), read_multipliers())


if __name__ == "__main__":
    main()
