"""Notes on compressors, groups and low-rank factors that save no bytes on a given model and mesh."""

from __future__ import annotations

from collections.abc import Iterator

from simdist._src.base.errors import InputError
from simdist._src.runs.scenario.scenario import Scenario
from simdist._src.runs.storage.unused_settings import NEEDS_REPLICAS
from simdist._src.training.optimizers.base import Rule
from simdist._src.training.optimizers.low_rank.power_iteration import LowRankOptimizer
from simdist._src.training.schedules import Job
from simdist._src.worker.codecs import Codec
from simdist._src.worker.codecs.config import get_cached_codec, iter_codec_settings


def review_compression(scenario: Scenario, job: Job) -> Iterator[str]:
    """Yield the notes.

    Raises:
        InputError: if the pattern of a group matches no parameter.
    """
    for axis in ("shards", "replicas"):
        yield from _note_compressor(scenario, job, axis)
    yield from _note_factors(scenario, scenario.schedule.averages("shards", job))
    for section in ("wire", "optimizer"):
        for key, text in iter_codec_settings(getattr(scenario, section), section):
            if type(get_cached_codec(text)).select_for is not Codec.select_for:
                yield f"{key}: select_for is not called, because each message holds several parameters"


def can_average_gradients(rule: Rule) -> bool:
    """Return whether an optimizer's own messages can replace the all-reduce of gradients between replicas."""
    return type(rule).syncs_replicas is not Rule.syncs_replicas


def _note_compressor(scenario: Scenario, job: Job, axis: str) -> Iterator[str]:
    averaged = scenario.schedule.averages(axis, job)
    given = job.compressions.on(axis)
    method = given or averaged.compressions.on(axis)
    if method is None:
        return
    key = f"compression.{axis}" if given else "schedule.compression"
    layout = averaged.layout()
    reduction = averaged.reduction(layout)
    compressed = {piece.name for piece in layout.moving if reduction.compressed(axis, piece)}
    try:
        notes = method.review_parameters({piece.name: piece.role for piece in layout.moving}, compressed)
    except InputError as error:
        raise InputError(f"{key}.{error}") from None
    if layout.mesh.size(axis) == 1:
        if given:
            yield f"{key}: {method.name} has no effect because mesh.{axis} is 1"
    elif notes:
        yield from (f"{key}.{note}" for note in notes)
    elif given and not compressed:
        yield f"{key}: {method.name} applies to none of the {len(layout.moving)} gradients, which are averaged as usual"


def _note_factors(scenario: Scenario, job: Job) -> Iterator[str]:
    rule = job.rule
    replaces_all_reduce = rule.by_matrix and can_average_gradients(rule)
    has_matrices = any(param.role == "matrix" and param.moves for unit in job.task.units for param in unit.params)
    if replaces_all_reduce and has_matrices and scenario.mesh.replicas == 1 and scenario.mesh.shards > 1:
        yield (
            f"optimizer: {rule.name} {NEEDS_REPLICAS}. With one replica, shards still reduce whole gradients, so "
            "it sends more than AdamW; see mesh.replicas"
        )
    if not isinstance(rule, LowRankOptimizer):
        return
    if not rule.encodes_factors and not rule.factor_feedback:
        yield "optimizer.factor_feedback: false has no effect because optimizer.factor_codec is null"
    if rule.factor_codec is not None and all(piece.synced for piece in job.layout().moving):
        reason = "no factors are smaller than their gradient"
        if job.mesh.replicas == 1:
            reason = "the optimizer runs within one replica, where wire.factors applies"
        yield f"optimizer.factor_codec: {rule.factor_codec} has no effect because {reason}"
