"""The gradient of DP-SGD (Abadi et al., arXiv 1607.00133), as a replacement for a job's objective.

A worker's gradient is ``(sum_i clip(g_i) + noise) / B`` for its expected number B of examples in the step. It is
complete before it leaves the worker, so reductions, codecs, optimizers and schedules need not know about privacy.

Simulated time covers the noise and a second backward pass for the expected batch. Plans omit the memory of norms and
noise. Correlated noise cancels only in linear operations, so it needs plain SGD, equal weights and no lossy codec.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, ClassVar, NamedTuple

import numpy as np
import torch
from torch import Tensor

from simdist._src.base.errors import ProgramError
from simdist._src.training.parallelism.layout import Layout
from simdist._src.training.parallelism.local_step import GradientTransform
from simdist._src.training.parallelism.privacy.noise import StreamWeights
from simdist._src.training.parallelism.privacy.per_example import split_batch, sum_clipped_gradients
from simdist._src.training.parallelism.privacy.sampling import PoissonSampler
from simdist._src.worker.program import Worker
from simdist._src.worker.program.objective import MicroBatch, MicroBatchResult, Objective, Params, RngKey
from simdist._src.worker.program.random import normal


class Examples(NamedTuple):
    """A micro-batch.

    Attributes:
        batches: One batch for each example.
        expected: The expected number of examples, which divides the gradient.
        empty: Whether no example was sampled. ``batches`` then holds one that serves only to report a loss.
    """

    batches: Sequence[Any]
    expected: int
    empty: bool = False


@dataclass(frozen=True, eq=False)
class GaussianMechanism(GradientTransform):
    """Per-example clipping and Gaussian noise for all workers of a run.

    Attributes:
        clip: Maximum norm of an example's gradient.
        noise_multiplier: The unit of ``streams``, in multiples of ``clip``.
        streams: The noise of each training replica. Its workers draw separate copies of each stream.
        workers: The workers that train, which excludes parameter servers.
        sampler: The source of Poisson samples, or None to use the workload's ordinary batches.
        single_pass: Whether the run's epsilon relies on one gradient per batch.
        step_weights: The weights of the streams' draws in the current step and in each earlier one.
    """

    clip: float
    noise_multiplier: float
    streams: StreamWeights
    workers: range
    seed: int
    sampler: PoissonSampler | None = None
    single_pass: bool = False
    step_weights: tuple[float, ...] = (1.0,)

    extra_backward_passes: ClassVar[int] = 1  # finds the examples' norms

    def adapt(self, objective: Objective, step: int, micros: Sequence[int], data_shard: int | None) -> Objective:
        """Return ``objective``, which :meth:`Job.objective` built from the other arguments, with private gradients."""

        def list_batches(worker: int) -> list[MicroBatch]:
            if self.sampler is None:
                split = [(split_batch(micro.data), micro.draw) for micro in objective.batches(worker)]
                return [MicroBatch(Examples(batches, len(batches)), draw) for batches, draw in split]
            slots = (worker * objective.count + micro for micro in micros)
            return [MicroBatch(_sample(self.sampler, slot, step, data_shard), RngKey(slot, step)) for slot in slots]

        # Each example's gradient is unscaled before it is clipped.
        return objective.override(
            batches=list_batches, differentiate=partial(self._differentiate, objective), scaler=None
        )

    def _differentiate(
        self,
        objective: Objective,
        params: Params,
        buffers: Params,
        micro: MicroBatch,
        part: Callable[[Tensor], Tensor],
    ) -> MicroBatchResult:
        examples: Examples = micro.data
        sums, loss = sum_clipped_gradients(objective, params, examples.batches, micro.draw, self.clip)
        if examples.empty:
            sums = {}
        # Parameters that this batch does not reach get noise too. Skipping them would reveal which examples it holds.
        names = [name for name in params if objective.requires_grad(name) and name not in objective.unreached]
        sizes = [params[name].numel() for name in names]
        worker, position = divmod(micro.draw.slot, objective.count)
        if self.noise_multiplier and position == objective.count - 1:
            flat = self.draw_noise(worker, micro.draw.step, sum(sizes)).to(loss.device)
        else:
            flat = loss.new_zeros(sum(sizes))
        for name, noise in zip(names, flat.split(sizes), strict=True):
            sums[name] = sums.get(name, 0) + noise.view(params[name].shape)
        dtype = objective.scaler.dtype if objective.scaler else next(iter(params.values())).dtype
        gradients = {name: part(x / examples.expected).to(dtype) for name, x in sums.items()}
        return MicroBatchResult(part(loss), gradients, buffers)

    def draw_noise(self, worker: int, step: int, size: int) -> Tensor:
        """Return the noise ``[size]`` that a worker adds to its sum of clipped gradients in a step, in float64."""
        replica, shard = divmod(self.workers.index(worker), len(self.workers) // len(self.streams))
        total = torch.zeros(size, dtype=torch.float64)
        for stream, weight in self.streams[replica].items():
            # Drawing earlier steps again leaves no state to checkpoint.
            for lag, factor in enumerate(self.step_weights[: max(step, 1)]):
                total.add_(normal((size,), self.seed, f"privacy/{stream}", shard, step - lag), alpha=weight * factor)
        return total.mul_(self.noise_multiplier * self.clip)

    async def simulate(self, worker: Worker, layout: Layout) -> None:
        """Simulate the time of drawing a step's noise: one kernel per draw, over an unsharded float32 gradient."""
        kernels = self._most_streams * len(self.step_weights) if self.noise_multiplier else 0
        elements = kernels * layout.mesh.shards * sum(piece.size for piece in layout.moving)
        await worker.labelled("privacy").compute(
            2.0 * elements, "noise", memory_bytes=8 * elements, work="elementwise", kernels=kernels
        )

    @cached_property
    def _most_streams(self) -> int:
        return max(map(len, self.streams))

    def allow_further_passes(self) -> None:
        """Raise ProgramError if a second gradient of a batch would invalidate the run's epsilon."""
        if self.single_pass:
            raise ProgramError(
                "got a gradient rule under privacy from a schedule that declares samples_once, so the run's epsilon "
                "would be wrong; expected samples_once = False"
            )


def _sample(sampler: PoissonSampler, slot: int, step: int, data_shard: int | None) -> Examples:
    offsets = sampler.select(slot, step, data_shard)
    if len(offsets):
        return Examples(sampler.load(offsets, slot, step), sampler.data.batch_size)
    stand_in = np.array([(slot + step) % sampler.data.lengths.sum()])
    return Examples(sampler.load(stand_in, slot, step), sampler.data.batch_size, empty=True)
