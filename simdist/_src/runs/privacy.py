"""Application of a scenario's ``privacy`` section to its job."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial

import numpy as np
import torch
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.models.data.shards import DataShards
from simdist._src.models.partition import Partition
from simdist._src.runs.privacy_accounting import find_missing_accountant, find_obstacle
from simdist._src.runs.scenario import Scenario
from simdist._src.training.parallelism.privacy.mechanism import GaussianMechanism
from simdist._src.training.parallelism.privacy.noise import NoisePeers
from simdist._src.training.parallelism.privacy.per_example import split_batch, sum_clipped_gradients
from simdist._src.training.parallelism.privacy.sampling import PoissonSampler
from simdist._src.training.schedules import Job
from simdist._src.training.schedules.decentralized.graphs import GraphSequence, GraphSettings
from simdist._src.worker.program.objective import RngKey

#: Number of rounds of a redrawn gossip graph for which correlated noise is designed.
_REDRAWN_ROUNDS = 64


def add_privacy(scenario: Scenario, job: Job, planned: bool) -> Job:
    """Return ``job`` with the scenario's clipping and noise, if it has any.

    Args:
        planned: whether the job is for ``simdist plan``, which has no data.

    Raises:
        InputError: if the model, data or mesh is incompatible with the settings.
    """
    settings, shards = scenario.privacy, job.mesh.shards
    workers = range(scenario.schedule.server_replicas * shards, job.mesh.workers)
    if settings is None or not workers:  # the schedule rejects a mesh of servers only
        return job
    replicas = len(workers) // shards
    group = scenario.schedule.averages("shards", job).mesh.workers
    streams = settings.noise.weigh_streams(NoisePeers(replicas, group, partial(_list_mixing, scenario, replicas)))
    mechanism = GaussianMechanism(
        settings.clip,
        settings.noise_multiplier,
        streams,
        workers,
        job.seed,
        step_weights=tuple(settings.noise.weigh_steps()),
    )
    if planned:
        return job.add_transform(mechanism)
    if settings.sampling != "replacement":
        # Dividing a corpus may tokenize it again, only to find that it consists of windows.
        data = None if hasattr(scenario.workload, "corpus") else _find_examples(job, workers)
        if data is not None:
            mechanism = replace(mechanism, sampler=PoissonSampler(data, shards, job.accumulate))
        elif settings.sampling is not None:
            raise InputError(
                f"privacy.sampling: got 'poisson' for workload {scenario.workload.name!r}, whose data is not a set of "
                "separate examples; expected null or 'replacement'"
            )
    _try_one_example(job, mechanism)
    accounted = find_obstacle(scenario, job.add_transform(mechanism)) is None
    return job.add_transform(replace(mechanism, single_pass=accounted))


def review_privacy(scenario: Scenario, job: Job, planned: bool) -> Iterator[str]:
    """Yield the notes about privacy to show before the run."""
    if scenario.privacy is None or job.privacy is None:
        return
    if planned:
        yield "privacy: the estimate includes a second backward pass and the noise, but not their memory"
        return
    if reason := find_obstacle(scenario, job) or find_missing_accountant():
        yield f"privacy: no epsilon will be reported, because {reason}"
    if (sampler := job.privacy.sampler) is None:
        return
    sizes, assigned = sampler.data.sizes, scenario.schedule.count_shard_steps(job) is not None
    if small := sum(sampler.compute_rate(shard, assigned=assigned) == 1 for shard in range(len(sizes))):
        yield (
            f"privacy: {small} of {len(sizes)} data shards are no larger than their batch, so each step uses all their "
            "examples once, and their gradients are smaller; lower workload.batch"
        )
    if not reason and scenario.privacy.delta * sum(sizes) >= 1:
        yield (
            f"privacy.delta: {scenario.privacy.delta:g} would allow publishing some of the {sum(sizes)} examples; "
            f"use a value well below {1 / sum(sizes):.1g}"
        )


def _list_mixing(scenario: Scenario, replicas: int) -> Iterator[Tensor]:
    """Yield the mixing matrices of the schedule's gossip graph, or that of the plain mean if it has no graph."""
    if not isinstance(scenario.schedule, GraphSettings):
        yield torch.full((replicas, replicas), 1 / replicas, dtype=torch.float64)
        return
    graphs = GraphSequence(scenario.schedule, replicas, scenario.seed)
    for index in range(_REDRAWN_ROUNDS if graphs.settings.redrawn else graphs.period):
        yield graphs.get_mixing(index).to_dense()


def _find_examples(job: Job, workers: range) -> DataShards | None:
    """Return the job's data shards, or all data as one shard; None if the data is not a set of separate examples."""
    data = job.task.data_shards
    if data is None:
        try:
            data = replace(job.task.split_data(Partition(name="iid"), 1), workers=workers)
        except InputError:  # synthetic data cannot be divided
            return None
    return data if data.window == 1 else None


def _try_one_example(job: Job, mechanism: GaussianMechanism) -> None:
    """Raise InputError before training if the model fails on a batch of one example."""
    objective, draw, sampler = job.objective(1), RngKey(0, 1), mechanism.sampler
    examples = sampler.load(np.zeros(1, np.int64), 0, 1) if sampler else split_batch(job.task.batch(0, 1))[:1]
    try:
        with objective.around(draw):
            sum_clipped_gradients(objective, job.task.initial(), examples, draw, mechanism.clip)
    except Exception as error:  # user code may raise anything
        raise InputError(
            f"privacy: got a model that fails on a batch of one example ({type(error).__name__}: {error}); expected a "
            "model and a loss that treat examples separately, without batch norm"
        ) from error
