"""Warnings for valid settings that differ from the published method whose name they use.

Each component declares its requirements: a gradient compressor lists the optimizers used in its paper in
``Aggregation.completed_by``, and a codec (a stateless tensor encoding) states in ``Codec.memory`` whether it needs
error feedback.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.runs.scenario.combinations import check_combinations
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.scenario import Scenario
from simdist._src.training.aggregation import Aggregation, compressions
from simdist._src.training.aggregation.codec_mean import CodecMean
from simdist._src.training.aggregation.robust import RobustAggregator, describe_excess_attackers
from simdist._src.training.optimizers.base import Rule, optimizers
from simdist._src.training.schedules import Job
from simdist._src.worker.codecs.config import get_cached_codec


def find_method_deviations(scenario: Scenario, job: Job) -> list[str]:
    """Return a warning for each combination of settings that deviates from the published method."""
    lines, uncompressed_axes = [], []
    for axis in ("replicas", "shards"):
        method = job.compressions.on(axis)
        if job.mesh.size(axis) == 1:
            continue
        if method is None:
            uncompressed_axes.append(axis)
            continue
        averaged = scenario.schedule.averages(axis, job)
        layout = averaged.layout()
        reduction = averaged.reduction(layout)
        pieces = [piece for piece in layout.moving if reduction.compressed(axis, piece)]
        for part in method.list_compressors():
            compressed = {piece.name for piece in pieces if type(reduction.get_compressor(axis, piece)) is type(part)}
            rules = {a.rule.name: a.rule for a in layout.assignments if not compressed.isdisjoint(a.parameters)}
            lines += [*_check_optimizer(axis, part, rules.values()), *_check_codec_only(axis, part)]
            lines += _check_attackers(axis, part, job)
            if isinstance(part, CodecMean) and get_cached_codec(part.codec).memory == "needed":
                lines.append(f"compression.{axis}: the error of {part.codec} is discarded; error_feedback keeps it")
    if uncompressed_axes and scenario.wire.grads is not None:
        lines += _check_error_feedback(scenario, job, uncompressed_axes)
    codec = get_cached_codec(scenario.codecs["params"])
    if scenario.schedule.needs_lossless_params and not codec.lossless(scenario.torch_dtype):
        lines.append(
            f"wire.params: the rounding errors of {codec.label} accumulate under {scenario.schedule.name}, so the "
            f"replicas drift away from the optimum; the published method sends exact values ({scenario.dtype})"
        )
    return lines


def _check_optimizer(axis: str, method: Aggregation, rules: Iterable[Rule]) -> list[str]:
    """Warn if a compressor is paired with a different optimizer than in its paper."""
    references = method.completed_by()
    # The behavior of user-defined and torch optimizers is unknown, so check only the built-in ones.
    builtin = [rule for rule in rules if rule.name in optimizers.names()]
    mismatched = [rule for rule in builtin if not any(_matches(rule, settings) for settings in references)]
    if not references or not mismatched:
        return []
    actual = {key: getattr(mismatched[0], key) for key in references[0] if hasattr(mismatched[0], key)}
    line = (
        f"compression.{axis}: the published {method.name} uses optimizer {_format_mapping(references[0])}; with "
        f"{_format_mapping(actual)} it is a different method"
    )
    return [line]


def _check_attackers(axis: str, method: Aggregation, job: Job) -> list[str]:
    """Warn if a robust aggregator faces more attackers than it is set to tolerate."""
    if job.attack is None or not isinstance(method, RobustAggregator):
        return []
    members, shards = job.mesh.size(axis), job.mesh.shards
    replicas, rest = divmod(job.attack.workers, shards)
    inner = job.compressions.shards
    # The first replicas consist of attackers, and the next is corrupted unless it filters out the remaining ones.
    filtered = (inner.count_tolerated(shards) if isinstance(inner, RobustAggregator) else None) or 0
    attackers = replicas + (rest > filtered) if axis == "replicas" else min(job.attack.workers, shards)
    return describe_excess_attackers(method.name, attackers, method.count_tolerated(members), members)


def _matches(rule: Rule, settings: Mapping[str, Any]) -> bool:
    return all(getattr(rule, key, None) == value for key, value in settings.items())


def _format_mapping(settings: Mapping[str, Any]) -> str:
    return "{" + ", ".join(f"{key}: {value}" for key, value in settings.items()) + "}"


def _check_codec_only(axis: str, method: Aggregation) -> list[str]:
    """Warn if gradient compression borrows only the encoding of a published method that is also available in full."""
    codec = getattr(method, "codec", None)
    name = get_cached_codec(codec).name if isinstance(codec, str) else method.name
    if name == method.name or name not in compressions.names():
        return []
    return [
        f"compression.{axis}: {method.name} uses only the codec of {name}; for the full method, use {{name: {name}}}"
    ]


def _check_error_feedback(scenario: Scenario, job: Job, axes: Iterable[str]) -> list[str]:
    """Warn if gradients use a codec that needs error feedback without it, and say how to add it on one of ``axes``."""
    codec = get_cached_codec(scenario.codecs["grads"])
    if codec.memory == "optional":
        return []
    rescaled = codec.memory == "harmful"
    problem = (
        f"{codec.label} is unbiased, but its noise is larger than the gradient"
        if rescaled
        else f"the compression error of {codec.label} is discarded"
    )
    line = f"wire.grads: {problem}; the published methods use error feedback{' without rescaling' if rescaled else ''}"
    for axis in axes:
        method = {"name": "error_feedback", "codec": codec.name if rescaled else scenario.codecs["grads"]}
        if not rescaled and codec.name in compressions.names() and axis in compressions.get(codec.name).axes:
            method = {"name": codec.name}
        if _accepts_compression(scenario, job, axis, method):
            return [f"{line}: compression.{axis}: {_format_mapping({key: _quoted(method[key]) for key in method})}"]
    return [f"{line}, which is not available here under {scenario.schedule.name}"]


def _accepts_compression(scenario: Scenario, job: Job, axis: str, method: Mapping[str, str]) -> bool:
    """Return whether the run would start with ``method`` as the compression on ``axis``."""
    try:
        scenario = override(scenario, {f"compression.{axis}": method})
        job = replace(job, compressions=replace(job.compressions, **{axis: getattr(scenario.compression, axis)}))
        check_combinations(scenario, job)
        scenario.schedule.build_program(job)
    except InputError:
        return False
    return True


def _quoted(label: str) -> str:
    """Quote a label that contains a comma, which would otherwise end a YAML flow value."""
    return f'"{label}"' if "," in label else label
