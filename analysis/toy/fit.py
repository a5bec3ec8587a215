"""Fit the step from the toy's token multipliers to the published ones, and print its errors. See README.md.

python -m analysis.toy.fit > analysis/toy/tables.md
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np
import pandas as pd
from scipy.optimize import minimize

from analysis.toy.measure import MULTIPLIERS_FILE, count_steps, list_studies
from analysis.toy.published import Method, list_published
from analysis.toy.tune import SHAPE
from simdist._src.base.files.formats.markdown import format_markdown_table
from simdist._src.reports.compare.extrapolation import FITTED, QUANTILE
from simdist._src.reports.compare.multiplier import MethodKind
from simdist._src.reports.compare.uncertainty import USUAL_STEP_DIFFERENCE

TOY_PARAMETERS = 82_112
#: The check on published ladders is reported for steps below and above this ratio of sizes.
NEAR = 10
#: Returns the factor on the proxy's logarithms, given a frame with the columns ``proxy`` and ``parameters``.
type Predictor = Callable[[pd.DataFrame], Any]


def list_seeds() -> list[int]:
    """Return the seeds on which all studies have finished."""
    counts = pd.read_csv(MULTIPLIERS_FILE).seed.value_counts().sort_index()
    return [*counts.index[counts == sum(map(len, list_studies().values()))]]


def read_comparisons(seeds: Sequence[int] = ()) -> pd.DataFrame:
    """Return a row for each published comparison, with its logarithm ``y`` and the toy's mean logarithm ``x``."""
    toy = pd.read_csv(MULTIPLIERS_FILE)
    toy = toy[toy.seed.isin(seeds or list_seeds())]
    logs = np.log(toy.multiplier).groupby([toy.setting, toy.replicas, toy.steps]).mean()
    rows = []
    for team, method, parameters, multiplier, baseline in list_published():
        study = method.replicas, count_steps(method)
        rows.append(
            {
                "team": team,
                "family": method.family,
                "method": f"{method.setting.name} on {method.replicas}",
                "kind": find_kind(method),
                "baseline": find_kind(Method(baseline)),
                "proxy": TOY_PARAMETERS,
                "parameters": parameters,
                "x": logs[method.setting.name, *study] - logs[baseline, *study],
                "y": math.log(multiplier),
            }
        )
    return pd.DataFrame(rows)


def find_kind(method: Method) -> MethodKind:
    """Return a method's kind. No two published methods differ in their compressors alone."""
    overrides = method.setting.build_overrides(SHAPE)
    return MethodKind((overrides["optimizer"]["name"],), (str(overrides.get("schedule")),))


def weigh_teams(rows: pd.DataFrame) -> Any:
    """Return the weight of each row, such that all teams weigh equally and the sum is 1."""
    return (1 / rows.groupby("team").team.transform("size") / rows.team.nunique()).to_numpy()


def fit_slope(rows: pd.DataFrame) -> float:
    """Return the constant of the predictor b x."""
    weights = weigh_teams(rows)
    return float((weights * rows.x * rows.y).sum() / (weights * rows.x**2).sum())


def scale(slope: float, rows: pd.DataFrame) -> Any:
    """Return the factor of the predictor b x, which is the same for all ``rows``."""
    return slope


def fit_shrinkage(rows: pd.DataFrame) -> tuple[float, float]:
    """Return the constants n and g of the last predictor, from a grid because the error has kinks."""
    onsets, exponents = np.meshgrid(np.geomspace(TOY_PARAMETERS, 1e10, 200), np.linspace(0, 1, 101))
    factors = np.minimum(1, (onsets[..., None] / rows.parameters.to_numpy()) ** exponents[..., None])
    best = (((factors * rows.x.to_numpy() - rows.y.to_numpy()) ** 2) @ weigh_teams(rows)).argmin()
    return float(onsets.flat[best]), float(exponents.flat[best])


def shrink(onset: float, exponent: float, rows: pd.DataFrame) -> Any:
    return FITTED._replace(onset=onset, exponent=exponent).find_power(rows.proxy, rows.parameters)


#: By name, the function that fits a predictor to some comparisons.
PREDICTORS: dict[str, Callable[[pd.DataFrame], Predictor]] = {
    "x": lambda _: lambda _: 1.0,
    "0": lambda _: lambda _: 0.0,
    "b x": lambda rows: partial(scale, fit_slope(rows)),
    "x min(1, (max(proxy's size, n) / real size)^g)": lambda rows: partial(shrink, *fit_shrinkage(rows)),
}


def list_differences(rows: pd.DataFrame) -> pd.DataFrame:
    """Return the differences between each two methods of one team and size, the baseline included."""
    methods = pd.concat(
        [rows, rows.drop_duplicates(["team", "parameters"]).assign(kind=rows.baseline, method="", x=0.0, y=0.0)]
    )
    pairs = methods.merge(methods, on=["team", "proxy", "parameters"], suffixes=("", "_other"))
    pairs = pairs[pairs.method > pairs.method_other]
    return pairs.assign(baseline=pairs.kind_other, x=pairs.x - pairs.x_other, y=pairs.y - pairs.y_other)


def split_teams(rows: pd.DataFrame) -> Iterator[tuple[pd.DataFrame, pd.DataFrame]]:
    """Yield the rows of all teams but one, and those of that team."""
    for team in rows.team.unique():
        yield rows[rows.team != team], rows[rows.team == team]


def measure_errors(rows: pd.DataFrame, name: str) -> pd.Series:
    """Return, by team, the mean squared error of a predictor that was fitted to the other teams."""
    fit = PREDICTORS[name]
    return pd.Series(
        {own.team.iloc[0]: ((fit(others)(own) * own.x - own.y) ** 2).mean() for others, own in split_teams(rows)}
    )


def choose_predictor(rows: pd.DataFrame) -> str:
    """Return the name of the predictor with the least error on teams that it has not seen."""
    return min(PREDICTORS, key=lambda name: measure_errors(rows, name).mean())


def find_deviations(errors: Sequence[float], rows: pd.DataFrame) -> Any:
    """Return the standard deviation of each row's prediction, given the constants a, b and c."""
    model = FITTED._replace(optimizer_error=errors[0], exchange_error=errors[1], relative_error=errors[2])
    differs = np.array([np.not_equal(*kinds).ravel() for kinds in zip(rows.kind, rows.baseline, strict=True)])
    variances = model.find_variance(differs[:, 0], differs[:, 1], rows.x.to_numpy())
    return np.sqrt(variances * np.log(rows.parameters / rows.proxy).to_numpy())


def fit_errors(rows: pd.DataFrame, predictor: Predictor) -> list[float]:
    """Return the constants a, b and c under which the predictor's errors on all differences are most likely."""
    pairs = list_differences(rows)
    residuals = (predictor(pairs) * pairs.x - pairs.y).to_numpy()
    weights = weigh_teams(pairs)
    terms = np.array([find_deviations(unit, pairs) ** 2 for unit in np.eye(3).tolist()])

    def measure_cost(errors: Any) -> float:
        variances = errors**2 @ terms
        return float(weights @ (np.log(variances) + residuals**2 / variances))

    return [*map(float, minimize(measure_cost, [0.1] * 3, bounds=[(1e-4, 1)] * 3).x)]


def predict_unseen(rows: pd.DataFrame, cases: pd.DataFrame, name: str, noise: float = 0.0) -> pd.DataFrame:
    """Return ``cases`` with the ``error`` and ``half_width`` of a fit to the ``rows`` of all other teams.

    Args:
        noise: the half-width of the proxy's logarithms, which a report adds.
    """
    parts = []
    for team, own in cases.groupby("team", sort=False):
        others = rows[rows.team != team]
        predictor = PREDICTORS[name](others)
        half_widths = QUANTILE * find_deviations(fit_errors(others, predictor), own)
        factors = predictor(own)
        parts.append(own.assign(error=factors * own.x - own.y, half_width=np.hypot(half_widths, factors * noise)))
    predicted = pd.concat(parts, ignore_index=True)
    return predicted.assign(is_covered=predicted.error.abs() <= predicted.half_width)


def list_ladder_steps(rows: pd.DataFrame) -> pd.DataFrame:
    """Return each published comparison with each smaller one of the same team and method as its proxy."""
    keys = ["team", "method", "parameters"]
    means = rows.assign(y=rows.groupby(keys).y.transform("mean")).drop_duplicates(keys)
    proxies = means[[*keys, "y"]].rename(columns={"parameters": "proxy", "y": "x"})
    steps = means.drop(columns=["proxy", "x"]).merge(proxies, on=["team", "method"])
    return steps[steps.proxy < steps.parameters]


def summarize(cases: pd.DataFrame) -> list[str]:
    """Return the cells of some predictions, in which all teams weigh equally."""
    values = cases.assign(uncorrected=cases.x - cases.y)[["uncorrected", "error", "half_width", "is_covered"]]
    *logs, coverage = weigh_teams(cases) @ values.to_numpy(dtype=float)
    return [str(len(cases)), *(f"{math.exp(log):.2f}" for log in logs), f"{coverage:.0%}"]


def print_table(title: str, header: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    print(f"\n## {title}\n\n{format_markdown_table(header, rows, literal=False)}")


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    rows = read_comparisons()
    print("# The toy against published runs\n\n[README.md](README.md) has the design. `fit.py` prints this file.")
    print(f"The toy's values are means of the seeds {', '.join(map(str, list_seeds()))}.")
    errors = {name: measure_errors(rows, name) for name in PREDICTORS}
    cells = [[name, *(f"{value**0.5:.3f}" for value in (own.mean(), *own))] for name, own in errors.items()]
    print_table("Root mean squared error of the logarithm", ["Predictor", "All", *errors["x"].index], cells)
    best = choose_predictor(rows)
    slope = fit_slope(rows)
    onset, exponent = fit_shrinkage(rows)
    print(f"\nOn all teams, the predictors have b = {slope:.2f}, n = {onset:.2g} and g = {exponent:.2f}.")
    optimizer, exchange, relative = fit_errors(rows, PREDICTORS[best](rows))
    print(f"The interval of {best} has a = {optimizer:.3f}, b = {exchange:.3f} and c = {relative:.3f}.")
    # Within a family, only the intervals of the schedules differ.
    by_family = rows.assign(kind=rows.groupby("family").kind.transform("first"))
    single = pd.concat([read_comparisons([seed]) for seed in list_seeds()])
    predicted = predict_unseen(rows, rows, best)
    steps = predict_unseen(rows, list_ladder_steps(rows), best)
    is_near = steps.parameters < NEAR * steps.proxy
    checks = {
        "Multipliers": predicted,
        "Multipliers, from one seed": predict_unseen(rows, single, best, USUAL_STEP_DIFFERENCE),
        "Multipliers, if all intervals count as one schedule": predict_unseen(by_family, by_family, best),
        "Differences between any two methods": predict_unseen(rows, list_differences(rows), best),
        f"From a published model less than {NEAR} times smaller": steps[is_near],
        f"From a published model at least {NEAR} times smaller": steps[~is_near],
    }
    header = ["Cases", "Proxy / published", "Predicted / published", "Interval, times or over", "Covered"]
    print_table(
        "Teams that the fit has not seen", ["Check", *header], [[name, *summarize(own)] for name, own in checks.items()]
    )
    for key in ("family", "team"):
        groups = predicted.groupby(key, sort=False)
        print_table(
            f"Multipliers by {key}", [key.title(), *header], [[str(name), *summarize(own)] for name, own in groups]
        )


if __name__ == "__main__":
    main()
