"""What a study is: methods, how each is tuned, on which seeds and networks they are compared."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal, TypeAlias

from pydantic import AfterValidator, Field, field_validator, model_validator

from simdist.files.yaml_io import dump
from simdist.named_config import plain
from simdist.runs.resume_validation import check_keys
from simdist.scenario import KINDS, Scenario, Sweep
from simdist.scenario.scenario import FolderName, Label
from simdist.settings import NaturalInt, PositiveFloat, PositiveInt, Settings

Metric = Literal["final_val_loss", "final_train_loss"]


def _each_once(seeds: tuple[int, ...]) -> tuple[int, ...]:
    if len(set(seeds)) < len(seeds):
        raise ValueError(f"got {list(seeds)}; expected each once")
    return seeds


Seeds: TypeAlias = Annotated[tuple[NaturalInt, ...], Field(min_length=1), AfterValidator(_each_once)]
#: dotted keys to what they may be
Values: TypeAlias = dict[str, Annotated[list[Any], Field(min_length=1)]]


def _no_seeds(values: dict[str, Any]) -> dict[str, Any]:
    if "seed" in values:
        raise ValueError("got values for 'seed'; expected settings: each is tried on all tuning seeds")
    return values


Grids: TypeAlias = Annotated[Values, AfterValidator(_no_seeds)]


class TuningSettings(Settings):
    """How each method's keys are chosen, by the rule of :mod:`simdist.studies.search`.

    Attributes:
        over: keys to the values that are tried first for every method, the most important key first. Numbers go on by
            their own ratio until the best is bracketed.
        methods: the same by a method's label, besides those of ``over`` or in their place.
        seeds: that each setting is tried on.
        trials: at most so many settings for each method.
        metric: the entry of ``summary.json`` that is to be small.
    """

    over: Grids = Field(default_factory=dict)
    methods: dict[Label, Grids] = Field(default_factory=dict)
    seeds: Seeds = (100, 101)
    trials: PositiveInt = 24
    metric: Metric = "final_val_loss"

    def grids(self, label: str) -> Mapping[str, list[Any]]:
        """Return the keys of one method that are tuned, with their first values."""
        return {**self.over, **self.methods.get(label, {})}


class StudySettings(Settings):
    """A whole study, as ``simdist study`` carries it out.

    Attributes:
        base: the scenario of all methods.
        methods: labels to what makes each method: dotted keys to values. Reports keep their order: the baseline first.
        tuning: null: the methods are compared as they stand.
        seeds: that are reported, none of them a tuning seed.
        networks: keys that decide seconds, such as ``network.bandwidth``, to values: every run is priced under every
            combination.
        target: the loss to which times are told; null: the report chooses one.
        quick: what ``--quick`` changes, by dotted keys of the study: ``base.steps``, ``seeds``, ``tuning.trials``.
    """

    name: FolderName = "study"
    base: Scenario
    methods: dict[Label, dict[str, Any]] = Field(min_length=1)
    tuning: TuningSettings | None = None
    seeds: Seeds = (0, 1, 2)
    networks: Values = Field(default_factory=dict)
    target: PositiveFloat | None = None
    quick: dict[str, Any] = Field(default_factory=dict)

    @field_validator("networks")
    @classmethod
    def _decide_seconds(cls, value: dict[str, list[Any]]) -> dict[str, list[Any]]:
        check_keys(value)
        return value

    @model_validator(mode="after")
    def _is_fair(self) -> StudySettings:
        if self.tuning is None:
            return self
        if twice := sorted({*self.seeds} & {*self.tuning.seeds}):
            raise ValueError(
                f"seeds: got {twice}, which settings are chosen on (tuning.seeds); expected others: what was chosen "
                "looks better there than it is"
            )
        if unknown := self.tuning.methods.keys() - self.methods.keys():
            known = ", ".join(self.methods)
            raise ValueError(f"tuning.methods: got {', '.join(sorted(unknown))}; expected labels of methods: {known}")
        return self

    @property
    def untuned(self) -> Sweep:
        """Its methods before anything is tuned: every key that will be has the first of its values."""
        tuning = self.tuning or TuningSettings()
        first = {label: {key: one[0] for key, one in tuning.grids(label).items()} for label in self.methods}
        methods = {label: {**keys, **first[label]} for label, keys in self.methods.items()}
        return Sweep(name=self.name, base=self.base, methods=methods)

    def to_yaml(self) -> str:
        """Return the text of ``study.yaml``, which ``simdist study`` reads."""
        return dump(plain(self, KINDS))
