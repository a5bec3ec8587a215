"""The epsilon of a private run from Opacus's accountant, or the reason why none applies.

Each step is a Poisson-subsampled Gaussian mechanism for every example that it may sample, and everything that workers
then do with their noisy gradients is post-processing. :func:`find_obstacle` checks the conditions of that argument.

Neighboring datasets differ by adding or removing one example. Data sizes and the partition count as public, and the
most exposed data shard decides. A federated client counts only the steps in which it trains, and client sampling earns
no further amplification.
"""

from __future__ import annotations

import logging
import warnings
from collections.abc import Iterable
from functools import lru_cache
from importlib.util import find_spec
from typing import Any

import torch

from simdist._src.base.errors import format_install_command
from simdist._src.base.settings import declares
from simdist._src.runs.scenario import Scenario
from simdist._src.training.schedules import Job
from simdist._src.worker.codecs.config import get_cached_codec

_SEEDED = "the noise comes from the run's seed, so epsilon is for research and protects no real data or released model"
_COARSE_ORDERS = (128, 256, 512, 1024)


def find_obstacle(scenario: Scenario, job: Job, mesh_changed: bool = False) -> str | None:
    """Return why no epsilon applies to a private run, as a clause that follows "because", or None if one does."""
    settings, mechanism, schedule = scenario.privacy, job.privacy, scenario.schedule
    assert settings is not None
    assert mechanism is not None
    inner = schedule.averages("shards", job)
    if not settings.noise_multiplier:
        return "noise_multiplier is 0"
    if mechanism.step_weights != (1.0,):
        return (
            f"noise {settings.noise.name!r} is correlated over steps, which the accountant does not cover; the same "
            "noise_multiplier does not give the same privacy as with independent steps"
        )
    if settings.sampling == "replacement":
        return "sampling: replacement keeps the ordinary batches, and the accountant assumes Poisson sampling"
    if mechanism.sampler is None:
        return (
            "the data is not a set of separate examples: windows of text overlap, so protecting one protects no text, "
            "and synthetic data has no records"
        )
    if inner.gradient_rule is not None:
        return "each batch is differentiated twice, as in SAM, and the accountant assumes once"
    if job.precision.loss_scale is not None:
        return "loss scaling skips a step if one example's gradient overflows; set precision.param_dtype: bfloat16"
    if not declares(schedule, "samples_once"):
        return f"schedule {schedule.name!r} may differentiate a batch more than once (it does not declare samples_once)"
    if not declares(settings.noise, "holds_against"):
        return f"noise {settings.noise.name!r} does not declare whom it protects against (holds_against)"
    if job.task.data_shards is None and schedule.count_shard_steps(job) is not None:
        return "all clients sample the same examples; set workload.partition"
    if settings.noise.needs_exact_sum and (cause := _find_inexact_sum(scenario, inner, mesh_changed)):
        return f"noise {settings.noise.name!r} protects only the exact mean of the gradients, but {cause}"
    return None


def _find_inexact_sum(scenario: Scenario, job: Job, mesh_changed: bool) -> str | None:
    """Return what acts on single workers' gradients before the optimizer step of ``job`` averages them, if anything."""
    if mesh_changed:
        return "only the last of the run's meshes can be checked for that"
    if job.mesh.workers == 1:
        return None
    replicated = job.mesh.replicas > 1
    # A noisy gradient passes through each of these formats. Float32 and wider ones count as exact.
    codecs = {"wire.grads": scenario.wire.grads, "wire.vectors": scenario.wire.vectors}
    dtypes = {
        "precision.reduce_dtype": job.precision.reduce,
        "precision.param_dtype": job.precision.compute,
        "dtype": scenario.torch_dtype,
    }
    causes = {
        **{
            key: codec is not None and not get_cached_codec(codec).lossless(torch.float32)
            for key, codec in codecs.items()
        },
        **{key: dtype is not None and dtype.itemsize < torch.float32.itemsize for key, dtype in dtypes.items()},
        "attack": job.attack is not None,
        "compression.shards": job.mesh.shards > 1 and job.compressions.shards is not None,
        "compression.replicas": replicated and job.compressions.replicas is not None,
        "clip_grad_scope": job.clips_before_averaging,
        f"optimizer {job.rule.name!r}": replicated and not all(piece.synced for piece in job.layout().moving),
    }
    return next((f"{key} acts on single workers' gradients" for key, found in causes.items() if found), None)


def find_missing_accountant() -> str | None:
    """Return a clause that says how to install the accountant, or None if it is installed."""
    if find_spec("opacus") is None:
        return f"the accountant is not installed: {format_install_command('privacy')}"
    return None


def summarize_privacy(scenario: Scenario, job: Job, mesh_changed: bool = False) -> dict[str, Any]:
    """Return the ``privacy`` entry of ``summary.json``, or no entry for a run without privacy.

    Epsilon covers all of the scenario's steps, so it is also a bound for a run that stopped early.
    """
    settings, mechanism = scenario.privacy, job.privacy
    if settings is None or mechanism is None:
        return {}
    if reason := find_obstacle(scenario, job, mesh_changed) or find_missing_accountant():
        return {"privacy": {"epsilon": None, "reason": reason}}
    sampler, counts = mechanism.sampler, scenario.schedule.count_shard_steps(job)
    assert sampler is not None
    exposures = [
        (sampler.compute_rate(shard, assigned=counts is not None), job.steps if counts is None else counts[shard])
        for shard in range(len(sampler.data.lengths))
    ]
    epsilon, rate, steps = max(
        (compute_epsilon(settings.noise_multiplier, rate, steps, settings.delta), rate, steps)
        for rate, steps in _drop_dominated(exposures)
    )
    where = " in the most exposed data shard" if len(exposures) > 1 else ""
    assumptions = [
        "it is for adding or removing one training example; data sizes and the partition are public",
        f"Opacus's RDP accountant, for {steps} steps of Poisson sampling at the rate {rate:.3g}{where}",
        *([] if counts is None else ["the clients of each round are public, so their sampling amplifies nothing"]),
        f"it holds against {settings.noise.holds_against}",
        "it covers the parameters, but not the reported losses or hyperparameter tuning",
        _SEEDED,
    ]
    entry = {"epsilon": epsilon, "delta": settings.delta, "sample_rate": rate, "steps": steps}
    return {"privacy": {**entry, "assumptions": assumptions}}


def _drop_dominated(exposures: Iterable[tuple[float, int]]) -> list[tuple[float, int]]:
    """Return the pairs of sampling rate and steps that no other pair matches in both."""
    kept: list[tuple[float, int]] = []
    for rate, steps in sorted(exposures, reverse=True):
        if steps > (kept[-1][1] if kept else 0):
            kept.append((rate, steps))
    return kept


@lru_cache(maxsize=256)
def compute_epsilon(noise_multiplier: float, rate: float, steps: int, delta: float) -> float:
    """Return an upper bound on epsilon for ``steps`` Gaussian mechanisms with Poisson sampling at ``rate``."""
    # Importing Opacus would configure the user's root logger, unless that has a handler.
    logging.root.addHandler(handler := logging.NullHandler())
    try:
        from opacus.accountants import RDPAccountant
    finally:
        logging.root.removeHandler(handler)

    accountant = RDPAccountant()
    accountant.history = [(noise_multiplier, rate, steps)]
    with warnings.catch_warnings():
        # Every Rényi order gives a valid bound, even if the best one is at the end of the range.
        warnings.filterwarnings("ignore", "Optimal order is the")
        return max(0.0, float(accountant.get_epsilon(delta, [*RDPAccountant.DEFAULT_ALPHAS, *_COARSE_ORDERS])))
