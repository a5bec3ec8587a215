"""Settings that fit together but are not the method that one of them is named after: one line each, before the run.

What belongs together is said by the things themselves: a gradient compression by ``Aggregation.completed_by``, a codec
by ``Codec.memory``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from simdist.aggregation import Aggregation, compressions
from simdist.codecs.config import known_codec
from simdist.optimizers.base import Rule, optimizers

if TYPE_CHECKING:
    from simdist.scenario.scenario import Scenario
    from simdist.schedules import Job


def other_methods(scenario: Scenario, job: Job) -> list[str]:
    """Return a line for every combination that makes another method than its name says."""
    lines, bare = [], []
    for axis in ("replicas", "shards"):
        method = job.compressions.on(axis)
        if job.mesh.size(axis) == 1:
            continue
        if method is None:
            bare.append(axis)
            continue
        averaged = scenario.schedule.averages(axis, job)
        layout = averaged.layout()
        reduction = averaged.reduction(layout)
        compressed = {piece.name for piece in layout.moving if reduction.compressed(axis, piece)}
        rules = {a.rule.name: a.rule for a in layout.assignments if not compressed.isdisjoint(a.parameters)}
        lines += [*_steps(axis, method, rules.values()), *_wire_alone(axis, method)]
    if bare and scenario.wire.grads is not None:
        lines += _without_memory(scenario.wire.grads, bare[0])
    return lines


def _steps(axis: str, method: Aggregation, rules: Iterable[Rule]) -> list[str]:
    """Say where the optimizer adds to the steps of a compression that is a whole method."""
    wanted = method.completed_by()
    # of a user's own rule, or torch's, nothing is known
    known = [rule for rule in rules if rule.name in optimizers.names()]
    others = [rule for rule in known if not any(_is(rule, settings) for settings in wanted)]
    if not wanted or not others:
        return []
    other = {key: getattr(others[0], key) for key in wanted[0] if hasattr(others[0], key)}
    line = (
        f"compression.{axis}: {method.name} is the published method with optimizer {_written(wanted[0])}; with "
        f"{_written(other)} it is another one"
    )
    return [line]


def _is(rule: Rule, settings: Mapping[str, Any]) -> bool:
    return all(getattr(rule, key, None) == value for key, value in settings.items())


def _written(settings: Mapping[str, Any]) -> str:
    return "{" + ", ".join(f"{key}: {value}" for key, value in settings.items()) + "}"


def _wire_alone(axis: str, method: Aggregation) -> list[str]:
    """Say where a codec was named after a method that is more than its wire."""
    codec = getattr(method, "codec", None)
    name = known_codec(codec).name if isinstance(codec, str) else method.name
    if name == method.name or name not in compressions.names():
        return []
    return [f"compression.{axis}: {method.name} takes the wire of {name} alone; the method is {{name: {name}}}"]


def _without_memory(text: str, axis: str) -> list[str]:
    """Say where the wire loses for good what a codec's method sends later."""
    codec = known_codec(text)
    if codec.memory == "optional":
        return []
    if codec.memory == "harmful":
        line = (
            f"wire.grads: {codec.label} is right on average only, and its noise is stronger than the gradient; "
            f"the published methods remember errors and do not rescale: compression.{axis}: "
            f"{{name: error_feedback, codec: {codec.name}}}"
        )
        return [line]
    own = codec.name in compressions.names() and axis in compressions.get(codec.name).axes
    method = f"{{name: {codec.name}}}" if own else f"{{name: error_feedback, codec: {_quoted(codec.label)}}}"
    line = (
        f"wire.grads: what {codec.label} leaves out of a gradient is lost for good; the published methods send it "
        f"later: compression.{axis}: {method}"
    )
    return [line]


def _quoted(label: str) -> str:
    """A comma would end the value in YAML."""
    return f'"{label}"' if "," in label else label
