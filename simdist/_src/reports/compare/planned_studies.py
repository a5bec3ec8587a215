"""What a study that ``simdist plan --study`` wrote keeps of its plan, and the methods that a study cannot evaluate."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field, ValidationError

from simdist._src.base.settings import PositiveFloat, PositiveInt, Settings
from simdist._src.reports.compare.budgets import get_study_file
from simdist._src.reports.compare.methods import Method
from simdist._src.runs.storage.labels import join_words, quote_label
from simdist._src.runs.storage.run_reader import Run
from simdist._src.runs.storage.sweep_order import read_optional_yaml

#: A method that synchronizes fewer times than this is still held back by its first rounds.
FEW_ROUNDS = 100
TOY_TIMES_NOTE = "These times are the toy's, and do not rank the methods for the planned model: --model does."
TOY_TARGET_RULE = "a toy's times do not rank the methods for its plan; report the study's folder, or give --target"

#: Reports print these strings, which may come with someone else's folder.
_Line = Annotated[str, Field(pattern=r"^[^\x00-\x1f\x7f-\x9f]*$")]


class LadderStep(Settings):
    """A contender, or a milder or stronger setting of its method.

    Attributes:
        step_seconds: its planned step on the real model and cluster.
        least_multiplier: the lowest token multiplier that is plausible for its optimizer.
        changes: the overrides in which it differs from the contender.
    """

    label: _Line
    step_seconds: PositiveFloat
    least_multiplier: float = 0.0
    changes: dict[str, Any] = Field(default_factory=dict)


class StudyPlan(Settings):
    """The real model and cluster for which a study measures token multipliers.

    Attributes:
        options: the arguments with which ``simdist report`` plans them.
        notes: how the study differs from the plan. Reports begin with these.
        methods: by label, the real model's values of the settings that the toy changes, such as learning rates and
            fixed ranks. ``simdist report --model`` plans these.
        ladders: by contender, the settings of its method from the mildest to the strongest, itself included.
        pipelines: the methods that average exactly, and are also planned with one stage at each site.
        tokens: the baseline's training tokens at real size.
        parameters: the size of the real model.
        given: the user's overrides of ``cluster``, which planning respects.
        cluster: the plan's scenario. Without it, ``simdist study`` ends with an ordinary report.
    """

    options: tuple[_Line, ...] = ()
    notes: tuple[_Line, ...] = ()
    methods: dict[str, dict[str, Any]] = Field(default_factory=dict)
    ladders: dict[str, tuple[LadderStep, ...]] = Field(default_factory=dict)
    pipelines: tuple[str, ...] = ()
    tokens: PositiveFloat | None = None
    parameters: PositiveInt | None = None
    given: dict[str, Any] = Field(default_factory=dict)
    cluster: dict[str, Any] | None = None


def read_study_plan(runs: Iterable[Run]) -> StudyPlan | None:
    """Return the plan of the study to which all runs belong, if it has one."""
    file, *others = {get_study_file(run) for run in runs}
    return None if others else read_plan_file(file)


def read_plan_file(file: Path) -> StudyPlan | None:
    """Return the plan in a ``study.yaml``, if it has one."""
    try:
        return StudyPlan.model_validate(read_optional_yaml(file).get("scaled_from"))
    except ValidationError:
        return None


def describe_few_rounds(methods: Iterable[Method], reaching: Collection[str]) -> list[str]:
    """Return sentences on the local-step methods that had few rounds, given the labels that reach the target."""
    missed: list[str] = []
    reached: list[str] = []
    for method in methods:
        run = method.runs[0]
        every = run.scenario.get("schedule", {}).get("every")
        if not isinstance(every, int) or every < 2 or any(run.diverged for run in method.runs):
            continue
        if (rounds := int(run.steps["step"][-1]) // every) < FEW_ROUNDS:
            (reached if method.label in reaching else missed).append(f"{quote_label(method.label)} ({rounds} rounds)")
    sentences = []
    if missed:
        sentences.append(
            f"This study cannot evaluate methods that miss the target after too few rounds: {join_words(missed)}. "
            "Train for more steps."
        )
    if reached:
        sentences.append(f"In a long run, these may need relatively fewer tokens: {join_words(reached)}.")
    return sentences


def list_planned_study_notes(methods: Collection[Method], reaching: Collection[str]) -> list[str]:
    """Return what must precede the winner on the toy of a planned study; nothing for other runs."""
    planned = read_study_plan(method.runs[0] for method in methods)
    return [TOY_TIMES_NOTE, *planned.notes, *describe_few_rounds(methods, reaching)] if planned else []
