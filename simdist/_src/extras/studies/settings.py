"""Settings of a study: its methods, their tuning grids, and the seeds and networks used to compare them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated, Any, Literal, TypeAlias

from pydantic import AfterValidator, BeforeValidator, Field, field_validator, model_validator

from simdist._src.base.files.folder_format import dump_settings
from simdist._src.base.machine.limits import check_point_count
from simdist._src.base.settings import NonNegativeInt, PositiveFloat, PositiveInt, Settings
from simdist._src.base.settings.named_config import to_plain_data
from simdist._src.reports.compare.planned_studies import StudyPlan
from simdist._src.runs.resume_validation import check_timing_keys
from simdist._src.runs.scenario import KINDS, Scenario, Sweep
from simdist._src.runs.scenario.default_grids import build_default_grids
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.scenario import Budgets, FolderName, Label

Metric = Literal["final_val_loss", "final_train_loss"]


def _check_distinct(seeds: tuple[int, ...]) -> tuple[int, ...]:
    if len(set(seeds)) < len(seeds):
        raise ValueError(f"got {list(seeds)}; expected distinct seeds")
    return seeds


Seeds: TypeAlias = Annotated[tuple[NonNegativeInt, ...], Field(min_length=1), AfterValidator(_check_distinct)]
#: Dotted keys and the candidate values of each.
Values: TypeAlias = dict[str, Annotated[list[Any], Field(min_length=1)]]


def _reject_seed_key(values: dict[str, Any]) -> dict[str, Any]:
    if "seed" in values:
        raise ValueError(
            "got values for 'seed', which cannot be tuned; every configuration is tried on all tuning seeds"
        )
    return values


Grids: TypeAlias = Annotated[Values, AfterValidator(_reject_seed_key)]


def _zip_rungs(rungs: Any) -> Any:
    """Convert the short form, which gives each key's values, to one mapping per rung."""
    if not isinstance(rungs, Mapping):
        return rungs
    if not all(isinstance(row, list | tuple) for row in rungs.values()) or len({*map(len, rungs.values())}) > 1:
        raise ValueError(f"got {dict(rungs)}; expected a list for each key, with one value per rung")
    return [dict(zip(rungs, values, strict=True)) for values in zip(*rungs.values(), strict=True)]


class TuningSettings(Settings):
    """Hyperparameter tuning by coordinate search (see :mod:`simdist._src.extras.studies.search`).

    Attributes:
        over: dotted keys and their initial grids for all methods, most important key first. A numeric grid is extended
            geometrically until the best value is no longer at its edge.
        methods: grids for individual methods, by label. They add to or replace the grids in ``over``.
        seeds: the seeds on which each configuration is tried.
        trials: maximum number of configurations per method.
        metric: the entry of ``summary.json`` to minimize.
        start: known good values for individual methods, by label. Their search begins there and tries only neighbors,
            instead of whole grids. A study with ``rungs`` sets this for each rung but the first.
    """

    over: Grids = Field(default_factory=dict)
    methods: dict[Label, Grids] = Field(default_factory=dict)
    seeds: Seeds = (100, 101)
    trials: PositiveInt = 24
    metric: Metric = "final_val_loss"
    start: dict[Label, dict[str, Any]] = Field(default_factory=dict)

    @model_validator(mode="after")
    def _check_start(self) -> TuningSettings:
        for label, values in self.start.items():
            if untuned := sorted(values.keys() - self.grids(label).keys()):
                raise ValueError(f"start: got {', '.join(untuned)} for {label!r}; expected keys that have a grid")
        return self

    @classmethod
    def for_methods(cls, base: Scenario, methods: Mapping[str, Mapping[str, Any]], **settings: Any) -> TuningSettings:
        """Return a search over all learning rates and momenta of each method, which starts at its own values.

        These include the auxiliary and the outer optimizer's.

        Args:
            base, methods: those of the study.
            settings: ``seeds``, ``trials`` and ``metric``.
        """
        grids = {label: build_default_grids(override(base, changes)) for label, changes in methods.items()}
        return cls(methods=grids, **settings)

    def grids(self, label: str) -> Mapping[str, list[Any]]:
        """Return the tuned keys of one method and their initial grids."""
        return {**self.over, **self.methods.get(label, {})}

    def check_size(self, labels: Iterable[str], rungs: int = 1) -> None:
        """Raise InputError if the initial grids of these methods alone need too many runs."""
        grids = filter(None, map(self.grids, labels))
        trials = sum(min(self.trials, 1 + sum(len(values) - 1 for values in grid.values())) for grid in grids)
        check_point_count({"tuning.seeds": self.seeds} if trials else {}, rungs=rungs, trials=trials)


class StudySettings(Settings):
    """The configuration of a study, as run by ``simdist study``.

    Attributes:
        base: the scenario that all methods share.
        methods: each method's overrides (dotted keys and values), by label. Reports keep this order and treat the first
            method as the baseline.
        tuning: the hyperparameter search. If null, the methods are compared without tuning.
        seeds: the seeds of the final runs. They must differ from the tuning seeds.
        networks: timing keys such as ``network.bandwidth``, each with a list of values. Every run is retimed,
            without retraining, under every combination.
        target: the loss used for time-to-target comparisons. If null, the report chooses one. With ``budgets``,
            ``baseline`` is the first method's highest final loss at budget 1, which all its seeds reach.
        quick: the overrides that ``--quick`` applies, by dotted study key, such as ``base.steps``, ``seeds`` or
            ``tuning.trials``.
        budgets: the lengths at which each method is trained to the end of its schedule, so that the report compares
            only final losses. ``auto`` trains those that enclose the target, unless no learning rate decays. A list,
            such as ``[0.5, 1, 2]``, gives multiples of each method's ``steps``, and an empty one reads losses in the
            middle of one run. A method that is beyond the target at its smallest budget gets shorter ones. Each method
            is tuned at budget 1. With ``lr_schedule.decay_fraction``, the budgets share their constant-rate steps.
        rungs: overrides under which the whole study is repeated, such as ``[{"workload.width": 32},
            {"workload.width": 64}]``, or ``{"workload.width": [32, 64]}`` for short. Each rung keeps the tokens per
            parameter and the global batch of ``base``, unless it sets ``steps`` or the batch. Its tuning starts from
            the previous rung's best values.
        scaled_from: the real model and cluster of ``simdist plan --study``, for which the study then answers.
    """

    name: FolderName = "study"
    base: Scenario
    methods: dict[Label, dict[str, Any]] = Field(min_length=1)
    tuning: TuningSettings | None = None
    seeds: Seeds = (0, 1, 2)
    networks: Values = Field(default_factory=dict)
    target: PositiveFloat | Literal["baseline"] | None = None
    quick: dict[str, Any] = Field(default_factory=dict)
    budgets: Budgets = "auto"
    rungs: Annotated[tuple[dict[str, Any], ...], BeforeValidator(_zip_rungs)] = ()
    scaled_from: StudyPlan | None = None

    @field_validator("networks")
    @classmethod
    def _check_timing_keys(cls, value: dict[str, list[Any]]) -> dict[str, list[Any]]:
        check_timing_keys(value)
        return value

    @model_validator(mode="after")
    def _check_tuning(self) -> StudySettings:
        if self.tuning is None:
            return self
        if shared := sorted({*self.seeds} & {*self.tuning.seeds}):
            raise ValueError(
                f"seeds: got {shared}, which tuning.seeds also contains; expected different seeds, because results on "
                "the tuning seeds are optimistically biased"
            )
        for key, labels in (("methods", self.tuning.methods), ("start", self.tuning.start)):
            if unknown := labels.keys() - self.methods.keys():
                known = ", ".join(self.methods)
                raise ValueError(f"tuning.{key}: got {', '.join(sorted(unknown))}; expected labels of methods: {known}")
        for key, values in (("budgets", self.budgets != "auto" and self.budgets), ("rungs", self.rungs)):
            if values and any("steps" in self.tuning.grids(label) for label in self.methods):
                raise ValueError(
                    f"{key}: got a tuning grid for 'steps', which {key} multiply; expected only one of them"
                )
        return self

    @property
    def untuned(self) -> Sweep:
        """A sweep of the study's methods, with each tuned hyperparameter set to the first value of its grid."""
        tuning = self.tuning or TuningSettings()
        first = {label: {key: values[0] for key, values in tuning.grids(label).items()} for label in self.methods}
        methods = {label: {**keys, **first[label]} for label, keys in self.methods.items()}
        return Sweep(name=self.name, base=self.base, methods=methods)

    def to_yaml(self) -> str:
        """Serialize the study as the ``study.yaml`` that ``simdist study`` reads."""
        return dump_settings(to_plain_data(self, KINDS))
