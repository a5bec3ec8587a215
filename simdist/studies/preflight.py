"""A few steps of every method before a study begins: whether all of it will work, and about how long it takes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from simdist.errors import Diverged, InputError, SimdistError
from simdist.machine.tempdirs import own_folder
from simdist.results.io.schemas import read_steps
from simdist.runs import runner
from simdist.runs.observers import Board
from simdist.runs.retime.runner import reprice
from simdist.scenario import Scenario
from simdist.scenario.loading import override
from simdist.studies.settings import StudySettings
from simdist.studies.tuning import Candidate

#: the first of them is slower than the others, and the last one is judged
STEPS = 3


@dataclass(frozen=True)
class Outlook:
    """What a study will take, with one run at a time.

    Attributes:
        runs: how many, at least and at most.
        seconds: of wall time, for these.
    """

    runs: tuple[int, int]
    seconds: tuple[float, float]


def rehearse(study: StudySettings, methods: Sequence[Candidate]) -> Outlook:
    """Run a few steps of each method, price them under the study's networks, and return what the whole will take.

    Raises:
        InputError: for what would fail later: it says which method.
    """
    runs, seconds = [0, 0], [0.0, 0.0]
    for method in methods:
        with own_folder() as above:
            try:
                trial, reported = _seconds(method.scenario, above / "run", study.networks)
            except SimdistError as error:
                # nobody can go on with what is deleted
                told = "\n".join(line for line in str(error).splitlines() if str(above) not in line)
                raise InputError(f"method {method.label!r}, rehearsed for {STEPS} steps: {told or error}") from None
        least, most = (0, 0) if method.search is None else method.search.size
        for at, tuning in enumerate((least, most)):
            runs[at] += tuning + len(study.seeds)
            seconds[at] += trial * tuning + reported * len(study.seeds)
    return Outlook((runs[0], runs[1]), (seconds[0], seconds[1]))


def _seconds(scenario: Scenario, folder: Path, networks: Mapping[str, list[Any]]) -> tuple[float, float]:
    """Return about how long a trial takes and a reported run, after a few steps; a trial is validated only once."""
    steps = min(scenario.steps, max(STEPS, scenario.schedule.cycle))
    try:
        runner.run(override(scenario, {"steps": steps}), out=folder, progress=Board().begin("", steps))
    except Diverged:  # which is a result, and the first value of a grid may well be too large
        pass
    else:
        if networks:
            reprice(folder, networks)
    wall = read_steps(folder / "steps.parquet")["wall_seconds"]
    if len(wall) < STEPS:
        return (float(wall[-1]) * scenario.steps / len(wall),) * 2
    step = float(wall[-2] - wall[0]) / (len(wall) - 2)
    judging = max(0.0, float(wall[-1] - wall[-2]) - step)
    times = scenario.steps / scenario.evaluation.every if scenario.evaluation.every else 1
    training = float(wall[0]) + step * (scenario.steps - 1)
    return training + judging, training + judging * times
