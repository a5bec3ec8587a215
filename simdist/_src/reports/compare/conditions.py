"""What a comparison holds equal between its methods, and how a difference is found and stated.

Reports and rankings share this list. Each first makes equal what retiming or planning can, then reads the conditions
from what was recorded, and opens with those that still differ.

A condition is the subject of a comparison, and is not reported, if every method was run at the same set of values for
it. Keys that the user gives to ``--retime`` or ``--group-by`` are never replaced.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

from simdist._src.runs.storage.config_diff import canonical_json, format_value, is_within
from simdist._src.runs.storage.labels import group_by_reason, join_labels, join_words

#: Amounts within this fraction are equal, because whole steps and examples rarely give the same total.
TOLERANCE = 0.02
#: Likewise for connections. Methods that are this close keep their own, so that most share one network.
CONNECTION_TOLERANCE = 0.1


class Condition(NamedTuple):
    """Something that must be equal for all methods, unless it is the subject of their comparison.

    Attributes:
        name: identifies it in JSON, tables and footnotes.
        keys: the settings that a comparison varies if this is its subject.
        remedy: how to make it equal. ``{key}`` stands for the first quantity that differs, and ``{option}`` for the
            option that changes a timing setting.
        tolerance: the relative difference up to which its :class:`Amount` values are equal.
    """

    name: str
    keys: tuple[str, ...]
    remedy: str
    tolerance: float = TOLERANCE


MODEL = Condition("model and data", ("workload", "steps"), "Give all methods the same workload.")
BATCH = Condition(
    "global batch",
    ("workload.batch", "workload.context", "accumulate", "steps"),
    "Adjust workload.batch or accumulate, so that all methods have the same.",
)
TOKENS = Condition("tokens", ("steps",), "More data gives a lower final loss: adjust steps or the batch.")
OVERLAP = Condition(
    "overlap",
    ("overlap", "clip_grad_norm"),
    "With {option} overlap.policy=dataflow, only clip_grad_norm or an update that needs all gradients at once holds "
    "messages back. With {option} overlap.policy=none, no method overlaps.",
)
CONNECTIONS = Condition(
    "connections",
    ("network.parallel_connections", "overlap"),
    "Each connection has its own TCP window: lift that limit with {option} network.window=1GB.",
    CONNECTION_TOLERANCE,
)
LAYOUT = Condition(
    "layout",
    ("mesh", "accumulate", "accumulate_sync", "activation_checkpointing", "workload.batch"),
    "Give all methods the same {key}.",
)
TUNING = Condition("tuning", (), "Tune all methods until their best values lie inside the grid.")
TIMING = Condition("timing", ("network", "compute", "overlap"), "Align them with {option} {key}=VALUE.")
#: All conditions, in the order in which their differences are stated.
CONDITIONS = (TIMING, MODEL, BATCH, TOKENS, OVERLAP, CONNECTIONS, LAYOUT, TUNING)
#: The timing settings that belong to a method and its placement. All others describe the hardware.
_METHOD_TIMING_KEYS = ("overlap", "network.collectives", "network.site_size", "network.site_sizes")


class Amount(NamedTuple):
    """A count that is compared within a condition's tolerance."""

    value: float

    def __str__(self) -> str:
        return f"{self.value:,.0f}" if self.value >= 100 else f"{self.value:.2g}"


class Rival(NamedTuple):
    """One side of a comparison.

    Attributes:
        settings: its settings by dotted key, without seeds, tuned hyperparameters and execution settings.
        facts: condition -> quantity -> value. A quantity that is unknown or does not apply is None or absent.
    """

    settings: Mapping[str, Any]
    facts: Mapping[Condition, Mapping[str, Any]]


class Difference(NamedTuple):
    """A condition that is not equal, with its values as quantity -> method -> text."""

    condition: Condition
    values: Mapping[str, Mapping[str, str]]

    @property
    def changes_problem(self) -> bool:
        """Whether the methods ran on other models or hardware, so that a lead would say nothing about them."""
        if self.condition is TIMING:
            return not all(is_within(key, _METHOD_TIMING_KEYS) for key in self.values)
        return self.condition is MODEL

    def describe(self, option: str = "--retime") -> str:
        """Return the sentences that name the difference and its remedy."""
        parts = [f"{quantity} ({_list_values(by_label)})" for quantity, by_label in self.values.items()]
        return f"Not compared alike: the methods differ in {join_words(parts, limit=3)}. {self.state_remedy(option)}"

    def state_remedy(self, option: str = "--retime") -> str:
        """Return how to make the condition equal."""
        return self.condition.remedy.format(key=next(iter(self.values)), option=option)

    def to_dict(self, option: str = "--retime") -> dict[str, Any]:
        """Return the difference as plain data."""
        values = {quantity: dict(by_label) for quantity, by_label in self.values.items()}
        return {"condition": self.condition.name, "values": values, "remedy": self.state_remedy(option)}


def find_differences(rivals: Mapping[str, Rival]) -> list[Difference]:
    """Return the conditions that differ between the rivals, in the order of :data:`CONDITIONS`.

    Rivals that agree in all settings but a condition's own are one method under several of its values. The condition is
    equal if every such method has the same set of values, so a sweep over the batch is fair, but a large batch for one
    side alone is not.

    Args:
        rivals: by label.
    """
    differences = []
    for condition in CONDITIONS:
        quantities = dict.fromkeys(name for rival in rivals.values() for name in rival.facts.get(condition, ()))
        values = {name: _read_values(rivals, condition, name) for name in quantities}
        if unequal := {name: texts for name, texts in values.items() if _is_unequal(rivals, condition, texts)}:
            differences.append(Difference(condition, unequal))
    return differences


def summarize_differences(differences: Iterable[Difference]) -> str:
    """Return the names of the conditions that differ as a phrase for a footnote; empty if none does."""
    names = [difference.condition.name for difference in differences]
    return f"not compared alike in {join_words(names)}" if names else ""


def identify_without(settings: Mapping[str, Any], keys: Collection[str]) -> str:
    """Return a string that is equal for settings that differ only in ``keys``, which may be whole sections."""
    return canonical_json({key: value for key, value in settings.items() if not is_within(key, keys)})


def is_declared(given: Collection[str], keys: Collection[str]) -> bool:
    """Return whether one of the dotted keys ``given`` is among ``keys``, or in one of their sections."""
    return any(is_within(key, keys) for key in given)


def _read_values(rivals: Mapping[str, Rival], condition: Condition, quantity: str) -> dict[str, str]:
    """Return the known values of a quantity by label. Amounts that are close have the text of the first."""
    amounts: list[Amount] = []
    texts = {}
    for label, rival in rivals.items():
        value = rival.facts.get(condition, {}).get(quantity)
        if isinstance(value, Amount):
            close = [
                amount for amount in amounts if math.isclose(amount.value, value.value, rel_tol=condition.tolerance)
            ]
            amounts.append(close[0] if close else value)
            texts[label] = str(amounts[-1])
        elif value is not None:
            texts[label] = format_value(value)
    return texts


def _is_unequal(rivals: Mapping[str, Rival], condition: Condition, texts: Mapping[str, str]) -> bool:
    by_method: dict[str, set[str]] = {}
    for label, text in texts.items():
        by_method.setdefault(identify_without(rivals[label].settings, condition.keys), set()).add(text)
    return len({frozenset(values) for values in by_method.values()}) > 1


def _list_values(by_label: Mapping[str, str]) -> str:
    return "; ".join(f"{value} for {join_labels(some, limit=2)}" for value, some in group_by_reason(by_label).items())
