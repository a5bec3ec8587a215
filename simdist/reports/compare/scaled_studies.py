"""What a study that ``simdist plan --study`` wrote keeps of its plan, and the methods that a study cannot evaluate."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Annotated, Any

from pydantic import Field, ValidationError

from simdist.reports.compare.budgets import get_study_file
from simdist.reports.compare.methods import Method
from simdist.settings import Settings
from simdist.storage.labels import join_words, quote_label
from simdist.storage.run_reader import Run
from simdist.storage.sweep_order import read_optional_yaml

#: A method that synchronizes fewer times than this is still held back by its first rounds.
FEW_ROUNDS = 100

#: Reports print these strings, which may come with someone else's folder.
_Line = Annotated[str, Field(pattern=r"^[^\x00-\x1f\x7f-\x9f]*$")]


class ScaledFrom(Settings):
    """The plan to which a study is scaled.

    Attributes:
        options: the arguments with which ``simdist report`` plans the same model and cluster.
        methods: by label, the plan's values of the settings that were reduced for the small model, such as a fixed
            rank. ``simdist report --model`` plans these.
        notes: the ranks that labels omit, and how the study differs from the plan. Reports begin with these.
    """

    options: tuple[_Line, ...] = ()
    methods: dict[str, dict[str, Any]] = Field(default_factory=dict)
    notes: tuple[_Line, ...] = ()


def read_scaled_from(runs: Iterable[Run]) -> ScaledFrom | None:
    """Return the plan of the study to which all runs belong, if it has one."""
    file, *others = {get_study_file(run) for run in runs}
    try:
        return None if others else ScaledFrom.model_validate(read_optional_yaml(file).get("scaled_from"))
    except ValidationError:
        return None


def describe_few_rounds(methods: Iterable[Method], reaching: Collection[str]) -> list[str]:
    """Return sentences on the local-step methods that had few rounds, given the labels that reach the target."""
    missed: list[str] = []
    reached: list[str] = []
    for method in methods:
        run = method.runs[0]
        every = run.scenario.get("schedule", {}).get("every")
        if not isinstance(every, int) or every < 2 or any(one.diverged for one in method.runs):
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


def list_scaled_study_notes(methods: Collection[Method], reaching: Collection[str]) -> list[str]:
    """Return what must precede the winner of a scaled study; nothing for other runs."""
    scaled_from = read_scaled_from(method.runs[0] for method in methods)
    return [*scaled_from.notes, *describe_few_rounds(methods, reaching)] if scaled_from else []
