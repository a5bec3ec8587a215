"""Errors of each source under constants that were fitted to the other sources, by what the user specifies."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from statistics import fmean, median

from analysis.fidelity.gpu_runs.fit import Constants, LinearRun, fit_constants


def list_errors(runs: Sequence[LinearRun], constants: Constants, is_named: bool) -> list[float]:
    """Return the relative error of each run's step time, without the factors that plans lack."""
    shipped = {key: value for key, value in constants.items() if key[1] != "scale"}
    chosen = [one for one in runs if one.label.software or not is_named]
    return [one.predict(shipped, is_named) / one.seconds - 1 for one in chosen]


def list_measured_errors(runs: Sequence[LinearRun], constants: Constants, is_named: bool) -> list[float]:
    """Return the error of each run whose passes are scaled to the measured step of another run of the same job.

    Every run on the job's fewest GPUs serves as the measurement in turn, and the error is the median over them.
    """
    chosen = [one for one in runs if one.label.software or not is_named]
    passes = [one.predict(constants, is_named) - one.offset for one in chosen]
    errors = []
    for one, own_passes in zip(chosen, passes, strict=True):
        fewest = min(other.gpus for other in chosen if other.job == one.job)
        scales = [
            (other.seconds - other.offset) / other_passes
            for other, other_passes in zip(chosen, passes, strict=True)
            if other.job == one.job and other.gpus == fewest and other is not one
        ]
        if scales:
            errors.append(median(abs((one.offset + scale * own_passes) / one.seconds - 1) for scale in scales))
    return errors


def tabulate_left_out(runs: Sequence[LinearRun]) -> Iterator[Sequence[str]]:
    """Yield each source's median absolute errors, and its bias and share in the range with the defaults."""
    yield "Source left out", "Runs", "Bias", "In the range", "Defaults", "Software named", "One step measured", "Both"
    shares = []
    rows = []
    for source in dict.fromkeys(one.label.source for one in runs):
        constants = fit_constants([one for one in runs if one.label.source != source], held={})
        own = [one for one in runs if one.label.source == source]
        ways = [find(own, constants, named) for find in (list_errors, list_measured_errors) for named in (False, True)]
        pairs = zip(own, ways[0], strict=True)
        shares.append(fmean(one.range[0] <= 1 / (1 + error) <= one.range[1] for one, error in pairs))
        rows.append([median(map(abs, errors)) if errors else None for errors in ways])
        yield source, str(len(own)), f"{median(ways[0]):+.1%}", f"{shares[-1]:.0%}", *map(_format_error, rows[-1])
    medians = [median(error for error in column if error is not None) for column in zip(*rows, strict=True)]
    yield "Median source; mean share", "", "", f"{fmean(shares):.0%}", *map(_format_error, medians)
    # A column with gaps has other sources than the first, so its median needs a baseline of its own.
    baselines = [median(row[0] for row in rows if row[0] and row[way] is not None) for way in range(len(medians))]
    yield "The same sources with the defaults", "", "", "", *map(_format_error, baselines)


def _format_error(error: float | None) -> str:
    return "" if error is None else f"{error:.1%}"
