"""What is fastest on a planned cluster, given each method's token multiplier, and whether that holds across its band.

A time is the planned time per token, times the baseline's tokens, times the multiplier. No loss is predicted.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from typing import Any, NamedTuple

from simdist.reports.compare.answer import Answer, find_answer
from simdist.reports.compare.carried_over import CarriedOver
from simdist.reports.compare.conditions import Difference
from simdist.reports.compare.fastest_ranges import FastestRange, summarize_ranges
from simdist.reports.compare.interpolation import TimeCurve, interpolate_seconds
from simdist.reports.compare.link_surface import Patch
from simdist.reports.compare.margins import Margin, export_range
from simdist.reports.compare.multiplier_band import BAND_WIDENING, TokenMultiplier, Trend
from simdist.reports.compare.race import Race
from simdist.reports.compare.uncertainty import Readings, measure_uncertainty
from simdist.reports.compare.verdict import describe_tie_cost
from simdist.settings.units import SECONDS_PER_DAY, format_count, format_days, format_digits
from simdist.storage.labels import group_by_reason, join_labels, join_words, quote_label, rate_label

#: The budget for which times are shown if the user gave none.
DEFAULT_TOKENS = 100e9
BAND_NOTE = (
    f"A sensitivity band reaches from a method's multiplier, with its seeds' spread, to 1, and is widened by "
    f"{BAND_WIDENING}× at both ends. It shows what a change of the multiplier with size would do, not how likely it is."
)
#: Parts of a range whose limits are within this factor are not listed separately.
_SLIVER = 1.1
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


class Decider(NamedTuple):
    """At ``bandwidth``, the fastest method beats ``rival`` if it needs under ``limit`` times the rival's tokens."""

    rival: str
    bandwidth: float
    limit: float


class Outcome(NamedTuple):
    """What is fastest in a range at the given multipliers. Without a ``decider``, it wins across all bands."""

    range: FastestRange
    margin: Margin | None
    decider: Decider | None


@dataclass(frozen=True, eq=False)
class RealSizeComparison:
    """The times of several methods to the baseline's loss on a real model and cluster.

    Attributes:
        choices: the plans that fit in memory, by label.
        multipliers: by method.
        tokens: the baseline's training tokens, or its examples; ``unit`` says which.
        bandwidth: the cluster's own, in bit/s.
        setup: the model and cluster, as heading -> text.
        measured_parameters: the size of the model on which multipliers were measured; None if it is unknown.
        fixed_settings: method -> its settings that do not grow with the model, so that it cannot be called a winner.
        dropped_settings: method -> the keys in which it differs from the baseline in the study, but not in its plan.
        exact: the methods whose losses, and so multipliers, do not depend on the number of replicas.
        trends: method -> how its multiplier has left its band on a ladder, so that the band cannot decide.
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
    measured_parameters: int | None = None
    fixed_settings: Mapping[str, Sequence[str]] = field(default_factory=dict)
    exact: Sequence[str] = ()
    trends: Mapping[str, Trend] = field(default_factory=dict)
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
        changes = {method: one.describe_changes() for method, one in self.carried_over.items()}
        # Dense embeddings can hide a fixed rank from the ratio of all bytes.
        for method, settings in self.fixed_settings.items():
            changes.setdefault(method, []).append(f"{', '.join(settings)} is no fraction, so it compresses more")
        for method, keys in self.dropped_settings.items():
            changes.setdefault(method, []).extend(f"the plan lacks its own {key}" for key in keys[:_MAX_KEYS])
        for method, parts in self.assumed_traffic.items():
            phrase = (
                f"the bytes of {', '.join(parts)} depend on values that a plan lacks, so no rival can be one either"
            )
            changes.setdefault(method, []).append(phrase)
        return {method: "; ".join(phrases) for method, phrases in changes.items() if phrases}

    @property
    def batch_text(self) -> str:
        """The smallest global batch on all sites, with its unit."""
        choice = min(self.choices.values(), key=lambda one: (one.is_one_site, one.global_batch))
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

    def get_multiplier(self, label: str) -> TokenMultiplier:
        """Return the multiplier of a choice. One site shares that of its method."""
        return self.multipliers[self.choices[label].method]

    @cached_property
    def time_curves(self) -> dict[str, TimeCurve]:
        """Seconds by bandwidth of the methods that reach the loss, and of the fastest of them on one site."""
        curves = self._scale_all(lambda label: self.get_multiplier(label).value)
        # A changed method cannot win, so it must not displace one that can.
        alone = sorted(
            self._select(curves, is_one_site=True),
            key=lambda label: (self.choices[label].method in self.changed_methods, min(curves[label].values())),
        )
        return {label: curve for label, curve in curves.items() if label not in alone[1:]}

    @cached_property
    def race(self) -> Race:
        """The race of :attr:`time_curves`. A changed method's time is only a bound, like that of one that misses."""
        measured = [label for label in self.time_curves if self.choices[label].method not in self.changed_methods]
        curves = {label: self.time_curves[label] for label in measured or self.time_curves}
        across = (label for label, choice in self.choices.items() if not choice.is_one_site and label not in curves)
        bounds = {label: self.scale_times(label, self.get_multiplier(label).shown) for label in across}
        readings = {method: _read_multiplier(one) for method, one in self.multipliers.items()}
        sources = {label: choice.method for label, choice in self.choices.items()}
        uncertainty = measure_uncertainty(readings).add_borrowers(sources)
        return Race(self.rates, curves, uncertainty, bounds, [*self._select(curves, is_one_site=True)])

    @cached_property
    def answer(self) -> Answer:
        """What is fastest on the cluster's own link, and by how much."""
        baseline = next((label for label in self.choices if self.get_multiplier(label).is_baseline), None)
        return find_answer(self.race, self.bandwidth, baseline)

    @property
    def ranges(self) -> list[FastestRange]:
        """What wins or ties in each range of bandwidth, at the given multipliers."""
        return self.race.ranges

    @cached_property
    def outcomes(self) -> list[Outcome]:
        """:attr:`ranges`, divided where the fastest choice starts or stops winning across the bands."""
        return [
            Outcome(part, self.race.measure_margin(part.labels, part.low, part.high), decider)
            for whole in self.ranges
            for part, decider in self._divide(whole)
        ]

    def _scale_all(self, get_multiplier: Callable[[str], float]) -> dict[str, TimeCurve]:
        values = {label: get_multiplier(label) for label in self.choices}
        return {label: self.scale_times(label, value) for label, value in values.items() if math.isfinite(value)}

    def _select(self, curves: Mapping[str, TimeCurve], is_one_site: bool) -> dict[str, TimeCurve]:
        return {label: curve for label, curve in curves.items() if self.choices[label].is_one_site == is_one_site}

    def _divide(self, whole: FastestRange) -> Iterator[tuple[FastestRange, Decider | None]]:
        """Decide again with the leader's method at the top of its band, and all others at the bottom."""
        leader = whole.labels[0]
        method = self.choices[leader].method
        rivals = [label for label, choice in self.choices.items() if choice.method != method]
        worst = self._scale_all(lambda label: self.get_multiplier(label).band[label not in rivals])
        # A band does not cover a method that has changed, a trend that leaves it, or an upper bound.
        rising = {label: trend.is_rising for label, trend in self.trends.items()}
        falling = [label for label in rivals if rising.get(self.choices[label].method) is False]
        unbounded = [label for label in rivals if self.get_multiplier(label).bound == "upper" or label in falling]
        unbounded += [label for label in rivals if self.choices[label].method in self.assumed_traffic]
        if whole.is_tie or not rivals or method in self.changed_methods or rising.get(method) or unbounded:
            yield whole, self._find_decider(whole, unbounded or rivals, worst)
            return
        rest = whole
        for won in Race(self.race.rates, {label: worst[label] for label in (leader, *rivals)}).ranges:
            if won.labels != whole.labels or min(won.high, rest.high) < _SLIVER * max(won.low, rest.low):
                continue
            # A band is no interval, so its limits are only rounded.
            low, high = (float(f"{rate:.2g}") for rate in (won.low, won.high))
            if low > _SLIVER * rest.low:
                before = replace(rest, high=low, end=None)
                yield before, self._find_decider(before, rivals, worst)
                rest = replace(rest, low=low, start=None)
            if rest.high <= _SLIVER * max(high, won.high):
                yield rest, None
                return
            yield replace(rest, high=high, end=None), None
            rest = replace(rest, low=high, start=None)
        yield rest, self._find_decider(rest, rivals, worst)

    def _find_decider(
        self, part: FastestRange, rivals: Collection[str], worst: Mapping[str, TimeCurve]
    ) -> Decider | None:
        """Return the closest of the rivals that can win within the bands, on the own link or in a range's middle."""
        middle = float(f"{math.sqrt(part.low * part.high):.2g}")
        rate = self.bandwidth if part.low <= self.bandwidth <= part.high else middle

        def estimate(label: str, multiplier: float = 1.0) -> float:
            return float(interpolate_seconds(self.scale_times(label, multiplier), [rate])[0])

        def rank(label: str) -> tuple[bool, float]:
            multiplier = self.get_multiplier(label)
            is_beaten = interpolate_seconds(worst[label], [rate])[0] > interpolate_seconds(worst[leader], [rate])[0]
            return bool(is_beaten), estimate(label, multiplier.shown)

        leader = part.labels[0]
        rival = min(rivals, key=rank, default=None)
        return None if rival is None else Decider(rival, rate, estimate(rival) / estimate(leader))

    @property
    def goal(self) -> str:
        """What the times lead to, as a phrase."""
        baseline = next(label for label, one in self.multipliers.items() if one.is_baseline)
        return f"{quote_label(baseline)}'s loss after {format_count(self.tokens)} {self.unit}"

    @property
    def extrapolation(self) -> str:
        """A sentence on how far the measured multipliers are carried; empty if their size is unknown."""
        if not self.measured_parameters:
            return ""
        factor = float(f"{self.parameters / self.measured_parameters:.2g}")
        size = format_count(self.measured_parameters)
        return f"Multipliers were measured at {size} parameters, and {self.model} has {factor:,.10g} times as many."

    @property
    def token_note(self) -> str:
        """A sentence on where each method's tokens come from, which is why a ranking may name another winner."""
        is_given = any(one.source == "given" and not one.is_baseline for one in self.multipliers.values())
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
        """The sentences that precede the verdict: unequal conditions, layouts, changed methods, and trends."""
        notes = [difference.describe("--set") for difference in self.differences]
        layouts = {method: text for method, one in self.carried_over.items() if (text := one.describe_layout())}
        notes += [f"For {join_labels(methods, limit=4)}, {text}." for text, methods in group_by_reason(layouts).items()]
        for change, methods in group_by_reason(self.changed_methods).items():
            notes.append(f"The plan is not what was measured, so {join_labels(methods)} cannot be a winner: {change}.")
        for method, trend in self.trends.items():
            notes.append(
                f"The multiplier of {quote_label(method)} {'rose' if trend.is_rising else 'fell'} from "
                f"{trend.smaller.text} at {format_count(trend.parameters)} parameters to "
                f"{self.multipliers[method].text} at the largest rung. That trend leaves its band."
            )
        return notes

    def describe_outcome(self, outcome: Outcome) -> tuple[str, str]:
        """Return the name of what is fastest, and whether it is the winner or which multiplier decides."""
        leader = outcome.range.labels[0]
        margin = f" It is {outcome.margin.describe()}." if outcome.margin else ""
        if outcome.range.is_tie:
            return join_words([*map(self._name, outcome.range.labels)], limit=3), f"tie; {outcome.range.tie_cost}."
        if (decider := outcome.decider) is None:
            return self._name(leader), f"is the winner across the bands.{margin}"
        lead = "is fastest with these multipliers"
        if outcome.range.undecided:
            others = join_labels(outcome.range.undecided, "or", 3)
            return self._name(leader), f"is fastest of those whose tokens are known; {others} may be faster.{margin}"
        rival = self._name(decider.rival)
        needed = format_digits(self.get_multiplier(leader).shown / decider.limit)
        reversal = f"At {rate_label(decider.bandwidth)}, {rival} would be faster with a multiplier below {needed}×"
        return self._name(leader), f"{lead}.{margin} {reversal}; it has {self.get_multiplier(decider.rival).text}."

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
        is_certain = any(one.range.low <= rate <= one.range.high and one.decider is None for one in self.outcomes)
        condition = "" if is_certain else ", if the token multipliers hold"
        place = f"{rate_label(rate)} and {self.batch_text}"
        text = f"At {place}, {names} {verb} for {self.model}{condition}: {describe_time(order[0])}"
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
        width = max(len(one.range.span) for one in self.outcomes)
        rows = [f"  {one.range.span:{width}}  {' '.join(self.describe_outcome(one))}" for one in self.outcomes]
        lead = f"Fastest for {self.model} to {self.goal}, by bandwidth of the link between sites:"
        verdict = [self.describe_own_link(), *self.omissions, lead, *rows, self.batch_note]
        return "\n".join(
            filter(None, [self.token_note, *self.condition_notes, *verdict, self.extrapolation, BAND_NOTE])
        )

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
                method: {"study": one.study._asdict(), "plan": one.plan._asdict()}
                for method, one in self.carried_over.items()
            },
            "larger_batch": self.larger_batch and self.larger_batch._export_ranges(),
            "trends_leaving_band": {
                method: "rising" if one.is_rising else "falling" for method, one in self.trends.items()
            },
            "fastest": [
                {
                    **export_range(fastest, margin),
                    "wins_across_bands": decider is None,
                    "decider": decider and decider._asdict(),
                }
                for fastest, margin, decider in self.outcomes
            ],
            "crossovers": [one.to_dict() for one in self.race.crossovers],
            "multipliers": {method: _export_multiplier(one) for method, one in self.multipliers.items()},
            "plans": {label: self._export_choice(label) for label in self.choices},
            "notices": [*self.notes],
        }

    def _export_ranges(self) -> dict[str, Any]:
        plans = {label: self._export_choice(label) for label in self.choices}
        return {"fastest": [export_range(one, None) for one in self.ranges], "plans": plans}

    def _export_choice(self, label: str) -> dict[str, Any]:
        data = self.choices[label]._asdict()
        steps = data.pop("step_seconds")
        multiplier = self.get_multiplier(label)
        key = {None: "seconds", "lower": "at_least", "upper": "at_most"}[multiplier.bound]
        times = self.scale_times(label, multiplier.shown)
        curve = [{"bandwidth": rate, "step_seconds": steps[rate], "seconds": None, key: times[rate]} for rate in steps]
        return {**data, "curve": curve}


def _format_span(*seconds: float) -> str:
    return " to ".join(f"{float(f'{one / SECONDS_PER_DAY:.3g}'):,g}" for one in seconds)


def _read_multiplier(multiplier: TokenMultiplier) -> Readings:
    """Return the logarithms of a multiplier by seed. Those that the user gave count as exact."""
    if not multiplier.by_seed:
        return Readings({0: 0.0}, None)
    logs = {seed: math.log(value) for seed, value in multiplier.by_seed.items()}
    limits = dict.fromkeys(logs, math.log(multiplier.shown)) if multiplier.bound == "lower" else None
    return Readings(logs, tuple(logs.items()), limits, multiplier.source == "curves", multiplier.overshoot)


def _export_multiplier(multiplier: TokenMultiplier) -> dict[str, Any]:
    return asdict(multiplier) | {
        "value": None if multiplier.bound else multiplier.value,
        "by_seed": {str(seed): _finite(value) for seed, value in multiplier.by_seed.items()},
        "band": [*map(_finite, multiplier.band)],
    }


def _finite(value: float) -> float | None:
    return value if math.isfinite(value) else None
