"""What is fastest on a planned cluster, given each method's token multiplier.

A time is the planned time per token, times the baseline's tokens, times the multiplier that is expected at this size.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import cached_property
from typing import Any, NamedTuple

from simdist._src.base.settings.units import SECONDS_PER_DAY, format_count, format_days
from simdist._src.reports.compare.answer import Answer, find_answer
from simdist._src.reports.compare.carried_over import CarriedOver
from simdist._src.reports.compare.conditions import Difference
from simdist._src.reports.compare.extrapolation import extrapolate, find_power, measure_uncertainty_at_size
from simdist._src.reports.compare.fastest_ranges import FastestRange, summarize_ranges
from simdist._src.reports.compare.interpolation import TimeCurve, interpolate_seconds
from simdist._src.reports.compare.link_surface import Patch
from simdist._src.reports.compare.margins import Margin, export_range
from simdist._src.reports.compare.multiplier import TokenMultiplier
from simdist._src.reports.compare.race import Race
from simdist._src.reports.compare.verdict import Uncertainty, describe_tie_cost
from simdist._src.runs.storage.labels import group_by_reason, join_labels, join_words, quote_label, rate_label

#: The budget for which times are shown if the user gave none.
DEFAULT_TOKENS = 100e9
_MAX_KEYS = 4


class Choice(NamedTuple):
    """A method's plan on all sites or on one.

    Attributes:
        method: the label of the method whose multiplier applies.
        step_seconds: by ascending bandwidth in bit/s.
        global_batch: the tokens per step.
        settings: the overrides that planning chose, such as the layout.
        step_range: the range of a real step on the cluster's own link, in seconds; None if it is unknown.
    """

    method: str
    step_seconds: TimeCurve
    global_batch: int
    is_one_site: bool = False
    slow_link_bytes: float = 0.0
    memory_bytes: float = 0.0
    settings: Mapping[str, Any] = {}
    step_range: tuple[float, float] | None = None


@dataclass(frozen=True, eq=False)
class RealSizeComparison:
    """The times of several methods to the baseline's loss on a real model and cluster.

    Attributes:
        choices: the plans that fit in memory, by label.
        multipliers: by method, as measured or given.
        tokens: the baseline's training tokens, or its examples; ``unit`` says which.
        bandwidth: the cluster's own, in bit/s.
        setup: the model and cluster, as heading -> text.
        fixed_settings: method -> its settings that do not grow with the model, so that it cannot be called a winner.
        dropped_settings: method -> the keys in which it differs from the baseline in the study, but not in its plan.
        exact: the methods whose losses, and so multipliers, do not depend on the number of replicas.
        smaller: by method, the multipliers of a ladder's smallest model.
        differences: the conditions that planning could not make equal.
        notes: caveats on the plans and the multipliers.
        carried_over: method -> its study beside its plan; empty without a study.
        caption: the sites, GPUs and latency in a few words.
        larger_batch: the same comparison at a larger global batch, with the same tokens and multipliers.
        assumed_traffic: method -> its parts whose bytes depend on values. Its plan may be too fast or too slow.
        omissions: sentences on the methods that are not ranked across sites, or whose multipliers may be too high.
        latency: the cluster's own one-way latency in seconds.
        surfaces: by choice across sites, patches of the seconds of a step and of its compute, if they were requested.
        scenarios: by choice, the planned scenario as plain data, set up to train on ``tokens``.
    """

    choices: Mapping[str, Choice]
    multipliers: Mapping[str, TokenMultiplier]
    model: str
    parameters: int
    tokens: float
    unit: str
    bandwidth: float
    setup: Mapping[str, str] = field(default_factory=dict)
    fixed_settings: Mapping[str, Sequence[str]] = field(default_factory=dict)
    exact: Sequence[str] = ()
    smaller: Mapping[str, TokenMultiplier] = field(default_factory=dict)
    differences: Sequence[Difference] = ()
    notes: Sequence[str] = ()
    carried_over: Mapping[str, CarriedOver] = field(default_factory=dict)
    caption: str = ""
    larger_batch: RealSizeComparison | None = None
    assumed_traffic: Mapping[str, Sequence[str]] = field(default_factory=dict)
    omissions: Sequence[str] = ()
    latency: float = 0.0
    surfaces: Mapping[str, Sequence[Patch]] = field(default_factory=dict)
    dropped_settings: Mapping[str, Sequence[str]] = field(default_factory=dict)
    scenarios: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)

    @cached_property
    def changed_methods(self) -> dict[str, str]:
        """Method -> what makes its plan another method than the measured one, so that it is never called the winner."""
        changes = {method: carried.describe_changes() for method, carried in self.carried_over.items()}
        # Dense embeddings can hide a fixed rank from the ratio of all bytes.
        for method, settings in self.fixed_settings.items():
            changes.setdefault(method, []).append(f"{', '.join(settings)} is no fraction, so it compresses more")
        for method, keys in self.dropped_settings.items():
            changes.setdefault(method, []).extend(f"the plan lacks its own {key}" for key in keys[:_MAX_KEYS])
        for method, parts in self.assumed_traffic.items():
            phrase = f"the bytes of {', '.join(parts)} depend on values that a plan lacks"
            changes.setdefault(method, []).append(phrase)
        return {method: "; ".join(phrases) for method, phrases in changes.items() if phrases}

    @property
    def batch_text(self) -> str:
        """The smallest global batch on all sites, with its unit."""
        choice = min(self.choices.values(), key=lambda choice: (choice.is_one_site, choice.global_batch))
        return f"{format_count(choice.global_batch)} {self.unit} per step"

    @property
    def rates(self) -> list[float]:
        """The ascending bandwidths that all choices have. Each has further ones where its curve bends."""
        return sorted(set.intersection(*({*choice.step_seconds} for choice in self.choices.values())))

    def scale_times(self, label: str, multiplier: float) -> dict[float, float]:
        """Return a choice's seconds by bandwidth, if it needs ``multiplier`` times the baseline's tokens."""
        choice = self.choices[label]
        steps = multiplier * self.tokens / choice.global_batch
        return {rate: steps * seconds for rate, seconds in choice.step_seconds.items()}

    @property
    def baseline(self) -> str:
        """The method to which the multipliers refer."""
        return next(method for method, multiplier in self.multipliers.items() if multiplier.is_baseline)

    @property
    def measured_parameters(self) -> int | None:
        """The size of the model on which the multipliers were measured; None if it is unknown."""
        return self.multipliers[self.baseline].parameters

    @cached_property
    def expected(self) -> dict[str, TokenMultiplier]:
        """By method, the multipliers at this size."""
        return {method: extrapolate(multiplier, self.parameters) for method, multiplier in self.multipliers.items()}

    def get_multiplier(self, label: str) -> TokenMultiplier:
        """Return the multiplier of a choice at this size. One site shares that of its method."""
        return self.expected[self.choices[label].method]

    @cached_property
    def uncertainty(self) -> Uncertainty:
        """That of the logarithm of the ratio of any two methods' or choices' times."""
        sources = {label: choice.method for label, choice in self.choices.items()}
        return measure_uncertainty_at_size(self.multipliers, self.parameters, self.smaller).add_borrowers(sources)

    def find_interval(self, method: str) -> tuple[float, float]:
        """Return the interval of a method's multiplier at this size. It has no upper end if the method misses."""
        spreads = self.uncertainty.select([self.baseline, method])
        multiplier = self.expected[method]
        return multiplier.shown / math.exp(spreads[0, 1]), multiplier.value * math.exp(spreads[1, 0])

    @cached_property
    def _alone(self) -> dict[str, TimeCurve]:
        """Seconds by bandwidth of the choices on one site that reach the loss, the fastest first."""
        curves = self._scale_reaching(self._list_on_one_site(self.choices))
        # A changed method cannot win, so it must not displace one that can.
        order = sorted(curves, key=lambda label: (self._is_changed(label), min(curves[label].values())))
        return {label: curves[label] for label in order}

    @cached_property
    def time_curves(self) -> dict[str, TimeCurve]:
        """Seconds by bandwidth of the methods that reach the loss, and of the fastest of them on one site."""
        slower = [*self._alone][1:]
        return self._scale_reaching(label for label in self.choices if label not in slower)

    @cached_property
    def race(self) -> Race:
        """The race of :attr:`time_curves`, and of the choices that tie with the fastest on one site.

        A changed method's time is only a bound, like that of one that misses.
        """
        alone = {label: curve for label, curve in self._alone.items() if not self._is_changed(label)}
        tied = Race(self.rates, alone, self.uncertainty).decide_at(self.bandwidth)
        entrants = self.time_curves | {label: alone[label] for label in (tied.leaders if tied else ())}
        curves = {label: curve for label, curve in entrants.items() if not self._is_changed(label)} or self.time_curves
        across = (label for label, choice in self.choices.items() if not choice.is_one_site and label not in curves)
        bounds = {label: self.scale_times(label, self.get_multiplier(label).shown) for label in across}
        return Race(self.rates, curves, self.uncertainty, bounds, self._list_on_one_site(curves))

    @cached_property
    def answer(self) -> Answer:
        """What is fastest on the cluster's own link, and by how much."""
        return find_answer(self.race, self.bandwidth, self.baseline)

    @property
    def ranges(self) -> list[FastestRange]:
        """What wins or ties in each range of bandwidth."""
        return self.race.ranges

    def _measure_margin(self, fastest: FastestRange) -> Margin | None:
        return self.race.measure_margin(fastest.labels, fastest.low, fastest.high)

    def _scale_reaching(self, labels: Iterable[str]) -> dict[str, TimeCurve]:
        values = {label: self.get_multiplier(label).value for label in labels}
        return {label: self.scale_times(label, value) for label, value in values.items() if math.isfinite(value)}

    def _is_changed(self, label: str) -> bool:
        return self.choices[label].method in self.changed_methods

    def _list_on_one_site(self, labels: Iterable[str]) -> list[str]:
        return [label for label in labels if self.choices[label].is_one_site]

    @property
    def goal(self) -> str:
        """What the times lead to, as a phrase."""
        return f"{quote_label(self.baseline)}'s loss after {format_count(self.tokens)} {self.unit}"

    @property
    def extrapolation(self) -> str:
        """Sentences on how the measured multipliers are carried to this size; empty if their size is unknown."""
        if not self.measured_parameters:
            return ""
        text = f"Token multipliers were measured at {format_count(self.measured_parameters)} parameters"
        if self.measured_parameters == self.parameters:
            return f"{text}, the size of {self.model}."
        text += f", and {self.model} has {format_count(self.parameters)}."
        if (power := find_power(self.multipliers[self.baseline], self.parameters)) < 1:
            text += f" They tend toward 1 as a model grows, so each is raised to the power of {power:.2f}."
        sources = "published runs and the study's ladder" if self.smaller else "published runs"
        return f"{text} The {self.uncertainty.name}s include the error of that step, as measured on {sources}."

    @property
    def token_note(self) -> str:
        """A sentence on where each method's tokens come from, which is why a ranking may name another winner."""
        is_given = any(
            multiplier.source == "given" and not multiplier.is_baseline for multiplier in self.multipliers.values()
        )
        source = "the given multipliers" if is_given else "the tokens that the study measured for each method"
        return f"These times use {source}; plan --compare assumes equal tokens."

    @property
    def batch_note(self) -> str:
        """Sentences that state the global batch, and what is fastest at a larger one."""
        text = f"These ranges hold for {self.batch_text}."
        if (larger := self.larger_batch) is None:
            return text
        return f"{text} With {larger.batch_text} and equal {self.unit} in all, the fastest is {larger.list_fastest()}."

    def list_fastest(self) -> str:
        """Return :attr:`ranges` as a phrase."""
        return summarize_ranges(self.ranges, self._name)

    @property
    def condition_notes(self) -> list[str]:
        """The sentences that precede the verdict: unequal conditions, layouts, and changed methods."""
        notes = [difference.describe("--set") for difference in self.differences]
        layouts = {method: text for method, carried in self.carried_over.items() if (text := carried.describe_layout())}
        notes += [f"For {join_labels(methods, limit=4)}, {text}." for text, methods in group_by_reason(layouts).items()]
        for change, methods in group_by_reason(self.changed_methods).items():
            notes.append(f"The plan is not what was measured, so {join_labels(methods)} cannot be a winner: {change}.")
        return notes

    def describe_range(self, fastest: FastestRange) -> tuple[str, str]:
        """Return the name of what is fastest in a range, and the rest of a statement on its lead."""
        if fastest.is_tie:
            return join_words([*map(self._name, fastest.labels)], limit=3), f"tie; {fastest.tie_cost}."
        text = f"is fastest{self._proviso}."
        if fastest.undecided:
            others = join_labels(fastest.undecided, "or", 3)
            text = f"is fastest of those whose tokens are known; {others} may be faster."
        if margin := self._measure_margin(fastest):
            text += f" It is {margin.describe()}."
        return self._name(fastest.labels[0]), text

    @property
    def _proviso(self) -> str:
        """A clause on what a verdict assumes beyond its intervals."""
        is_given = any(not multiplier.parameters for multiplier in self.multipliers.values())
        assumed = ["token multipliers"] * is_given + ["assumed bytes"] * bool(self.assumed_traffic)
        return f", if the {' and the '.join(assumed)} hold" if assumed else ""

    def _name(self, label: str) -> str:
        choice = self.choices[label]
        return f"{quote_label(choice.method)} on one site alone" if choice.is_one_site else quote_label(label)

    def describe_own_link(self) -> str:
        """Return a sentence on the verdict at the cluster's own bandwidth and batch."""
        rate = self.bandwidth
        seconds = {label: float(interpolate_seconds(curve, [rate])[0]) for label, curve in self.race.curves.items()}
        order = sorted(seconds, key=seconds.__getitem__)
        verdict = self.race.decide_at(rate)
        assert verdict is not None  # the baseline reaches its own loss
        leaders = verdict.leaders

        def describe_time(label: str) -> str:
            bound = "at most " if self.get_multiplier(label).bound == "upper" else ""
            return bound + format_days(seconds[label] / SECONDS_PER_DAY)

        names = join_words([*map(self._name, leaders)])
        verb = "tie" if len(leaders) > 1 else "is fastest"
        place = f"{rate_label(rate)} and {self.batch_text}"
        text = f"At {place}, {names} {verb} for {self.model}{self._proviso}: {describe_time(order[0])}"
        if rivals := [label for label in order if label not in leaders]:
            text += f", against {describe_time(rivals[0])} for {self._name(rivals[0])}"
        if verdict.is_tie:
            text += f"; {describe_tie_cost(verdict.regret, len(leaders))}"
        if not verdict.undecided:
            return f"{text}."
        seconds |= {
            label: float(interpolate_seconds(self.race.bounds[label], [rate])[0]) for label in verdict.undecided
        }
        rival = min(verdict.undecided, key=seconds.__getitem__)
        return (
            f"At {place}, there is no winner for {self.model}: {self._name(rival)} needs at least "
            f"{format_days(seconds[rival] / SECONDS_PER_DAY)}, but its tokens at this size are unknown. "
            f"Of the methods whose tokens are known, {names} {verb}: {describe_time(order[0])}."
        )

    def describe_answer(self) -> list[str]:
        """Return the sentences that follow :meth:`describe_own_link`: the fastest choice's days, and its bandwidths."""
        answer = self.answer
        choice = self.choices[answer.fastest]
        ranges = [f"{_format_span(*answer.interval)} for its tokens"] * (answer.interval[0] < answer.interval[1])
        if choice.step_range:
            scale = answer.seconds / choice.step_seconds[self.bandwidth]
            ranges.append(f"{_format_span(*(scale * step for step in choice.step_range))} for the speed of a real step")
        verb = "takes at most" if self.get_multiplier(answer.fastest).bound else "takes"
        text = f"{self._name(answer.fastest)} {verb} {_format_span(answer.seconds)} days to {self.goal}"
        return [text + (f" ({'; '.join(ranges)})." if ranges else "."), answer.describe_bandwidths()]

    @property
    def conclusion(self) -> str:
        """The verdict as lines of text."""
        width = max(len(span.span) for span in self.ranges)
        rows = [f"  {span.span:{width}}  {' '.join(self.describe_range(span))}" for span in self.ranges]
        lead = f"Fastest for {self.model} to {self.goal}, by bandwidth of the link between sites:"
        verdict = [self.describe_own_link(), *self.omissions, lead, *rows, self.batch_note]
        return "\n".join(filter(None, [self.token_note, *self.condition_notes, *verdict, self.extrapolation]))

    def __repr__(self) -> str:
        return self.conclusion

    def to_dict(self) -> dict[str, Any]:
        """Return the comparison as JSON data, in seconds and bit/s. A value that is only a bound is None."""
        bound = {"seconds": None, "at_most": self.answer.seconds}
        return {
            "model": self.model,
            "parameters": self.parameters,
            "measured_parameters": self.measured_parameters,
            "tokens": self.tokens,
            "experiment": dict(self.setup),
            "conclusion": self.conclusion,
            "answer": self.answer.to_dict() | (bound if self.get_multiplier(self.answer.fastest).bound else {}),
            "unequal_conditions": [difference.to_dict("--set") for difference in self.differences],
            "fixed_settings": {method: [*settings] for method, settings in self.fixed_settings.items()},
            "changed_methods": self.changed_methods,
            "omissions": [*self.omissions],
            "carried_over": {
                method: {"study": carried.study._asdict(), "plan": carried.plan._asdict()}
                for method, carried in self.carried_over.items()
            },
            "larger_batch": self.larger_batch and self.larger_batch._export_ranges(),
            "fastest": [export_range(span, self._measure_margin(span)) for span in self.ranges],
            "crossovers": [crossover.to_dict() for crossover in self.race.crossovers],
            "multipliers": {method: self._export_multiplier(method) for method in self.multipliers},
            "plans": {label: self._export_choice(label) for label in self.choices},
            "notices": [*self.notes],
        }

    def _export_multiplier(self, method: str) -> dict[str, Any]:
        measured = self.multipliers[method]
        data = {key: value for key, value in asdict(measured).items() if key != "kind"}
        return data | {
            "value": None if measured.bound else measured.value,
            "by_seed": {str(seed): _finite(value) for seed, value in measured.by_seed.items()},
            "at_size": None if measured.bound else self.expected[method].value,
            "interval_at_size": [*map(_finite, self.find_interval(method))],
        }

    def _export_ranges(self) -> dict[str, Any]:
        plans = {label: self._export_choice(label) for label in self.choices}
        return {"fastest": [export_range(span, None) for span in self.ranges], "plans": plans}

    def _export_choice(self, label: str) -> dict[str, Any]:
        data = self.choices[label]._asdict()
        steps = data.pop("step_seconds")
        multiplier = self.get_multiplier(label)
        key = {None: "seconds", "lower": "at_least", "upper": "at_most"}[multiplier.bound]
        times = self.scale_times(label, multiplier.shown)
        curve = [{"bandwidth": rate, "step_seconds": steps[rate], "seconds": None, key: times[rate]} for rate in steps]
        return {**data, "curve": curve}


def _format_span(*seconds: float) -> str:
    return " to ".join(f"{float(f'{value / SECONDS_PER_DAY:.3g}'):,g}" for value in seconds)


def _finite(value: float) -> float | None:
    return value if math.isfinite(value) else None
