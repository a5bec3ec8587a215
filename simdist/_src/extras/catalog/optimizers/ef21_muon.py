"""EF21-Muon (arXiv 2510.00643): Muon on a momentum estimate that is updated by compressed differences.

Replica j keeps its own momentum M_j and an estimate G_j of it. Every replica also keeps G = mean G_j. X is the
parameter, W the copy of it that the model uses, C and C_s are compressors, and NS is Newton-Schulz orthogonalization:

    M_j <- mu M_j + (1 - mu) grad_j(W)      (the paper's beta is 1 - mu)
    R_j  = C(M_j - G_j);  G_j += R_j;  G += mean R_j
    X <- (1 - lr wd) X - lr scale NS(G);    W <- W + C_s(X - W), or W = X

In the paper, an iteration starts with the parameter update and a server broadcasts W. Here it starts with the gradient
at W, which gives the same cycle. There is no server: all replicas compute bitwise identical G, X and W from the
gathered messages.

The compressor C acts on this worker's rows of one matrix, including padding, so results depend on the number of shards.
NS acts on full matrices (:mod:`simdist._src.training.optimizers.matrix_gather`). A single replica sends nothing but
still applies C, as the formula requires.

The exchange replaces the gradient all-reduce over R replicas. Dummy (padding) matrices are not sent. Bytes sent per
worker and matrix (``rows`` x n on this worker, d elements), where s is the size of one encoded message:

- ``exchange="gather"``: ``(R-1) s``. With a rank r there are two messages, of ``rows r`` and ``n r`` elements.
- ``exchange="codec"``: the codec's own reduction (:func:`simdist._src.worker.exchange.exact_mean`). ``topk`` is
  all-gathered as above; ``randk`` and casts are all-reduced. ``natural``, ``int8`` and ``sign`` send each slice to the
  replica that averages it, as a separate message (the signs of one matrix share one scale), and the means return in the
  run's dtype. That costs ``(R-1) (s' + d' b)``, where s' is the encoded size of a slice of d' = ceil(d / R) elements of
  b bytes each.

Not confirmed against the paper: the compressor settings, the low-rank approximation method (here one power iteration
from the previous right factor), and the initial G_j (``start``).
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, Literal, NamedTuple

import torch
from pydantic import model_validator
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.base.settings import PositiveInt
from simdist._src.extras.catalog.optimizers.ef21_muon_low_rank import all_gather_low_rank, sample_basis, stack_matrices
from simdist._src.training.optimizers.base import MeshShape, Stack, optimizers
from simdist._src.training.optimizers.muon import MuonBase
from simdist._src.training.optimizers.padding import non_padding_mask
from simdist._src.training.optimizers.real_matrices import StackAxis
from simdist._src.training.optimizers.spectral import update_scale
from simdist._src.worker.codecs import Codec
from simdist._src.worker.codecs.config import ErrorFeedbackCodec, get_cached_codec
from simdist._src.worker.exchange import Channel, as_it_is, average, common_noise, exact_mean, gathered, over_replicas
from simdist._src.worker.program import Worker, together
from simdist._src.worker.program.replica_drift import measure_drift
from simdist._src.worker.program.state_layout import StateLayout
from simdist._src.worker.program.step_pattern import StepPattern


class EF21MuonState(NamedTuple):
    """EF21-Muon state. Fields other than ``basis`` and ``step`` hold this worker's rows of each matrix.

    Attributes:
        momentum: this replica's momentum.
        own: the estimate of that momentum, built from this replica's compressed messages.
        estimate: the mean of ``own`` over replicas, identical on all of them.
        model: the exact parameters if the model uses a copy compressed by the ``server`` codec; otherwise empty.
        basis: previous right factor of the low-rank approximation of ``momentum - own``, ``[matrices, cols, rank]``;
            empty if ``rank`` is not set.
        step: number of steps taken (a scalar).
    """

    momentum: Tensor
    own: Tensor
    estimate: Tensor
    model: Tensor
    basis: Tensor
    step: Tensor


@optimizers.register("ef21_muon")
class EF21Muon(MuonBase):
    """EF21-Muon: Muon in which replicas exchange compressed momentum differences (arXiv 2510.00643).

    Set ``codec``, ``rank``, or both. See :mod:`simdist._src.extras.catalog.optimizers.ef21_muon` for the formulas. The
    momentum is a moving average without a Nesterov term, as in the paper. With a lossless compressor this is Muon.

    Newton-Schulz pushes even the smallest singular values of the momentum estimate to 1, which amplifies compression
    noise. The diagnostics record the distance between that estimate and the mean momentum, and the conditioning of
    both.

    Bytes: As ``muon``. In place of the gradient all-reduce, each of R replicas sends ``(R-1) s`` bytes for a compressed
    difference of s bytes, or uses the codec's own reduction (``exchange``).

    Deviations: There is no server, and each shard is compressed separately. The compressor settings, the low-rank
    method and ``start`` are not confirmed against the paper. The public code defaults to no momentum.

    Checked against: Recorded outputs of the third-party intsystems/SignMuon 0690641, which covers one node with the
    sign codec and ``kernel: svd`` (``tests/training/optimizers/test_references.py``), and a dense implementation
    (``tests/extras/catalog/optimizers/test_ef21_muon.py``).

    Attributes:
        mu: momentum factor; the paper's beta is ``1 - mu``.
        codec: compressor for the differences, such as ``topk(fraction=0.1)`` or ``natural``. With ``rank``, it encodes
            the factors instead (None means fp32). It should be a contraction, which excludes ``randk(rescale=True)``.
        rank: if set, compress this worker's rows to two factors of this rank with one power iteration.
        warm_start: start the power iteration from the previous factor; if false, from a new Gaussian at every step.
        exchange: ``gather`` all-gathers the messages; ``codec`` uses the codec's own reduction.
        start: each replica's initial momentum estimate: ``zero``, or ``dense`` for the first momentum. ``dense``
            all-reduces that momentum in the run's dtype so that the shared estimate starts at the mean of the replicas'
            own.
        server: codec for the paper's server broadcast: the model's weights track the exact parameters through
            compressed differences. The broadcast's bytes are not counted. None uses the exact parameters.
    """

    name: str = "ef21_muon"
    convention: Literal["ema"] = "ema"
    nesterov: Literal[False] = False
    codec: ErrorFeedbackCodec | None = None
    rank: PositiveInt | None = None
    warm_start: bool = True
    exchange: Literal["gather", "codec"] = "gather"
    start: Literal["zero", "dense"] = "zero"
    server: ErrorFeedbackCodec | None = None

    @model_validator(mode="after")
    def _require_compressor(self) -> EF21Muon:
        if self.codec is None and self.rank is None:
            raise ValueError(
                "got neither codec nor rank; expected at least one: set codec='topk(fraction=0.1)' or rank=16"
            )
        if self.rank is not None and self.exchange == "codec":
            raise ValueError(
                "got exchange=codec with a rank, but low-rank factors of different workers cannot be summed; "
                "expected exchange=gather"
            )
        if self.rank is None and not self.warm_start:
            raise ValueError("got warm_start=false without a rank; expected a rank: set one, or remove warm_start")
        return self

    def check(self, shape: tuple[int, ...], name: str, mesh: MeshShape) -> None:
        super().check(shape, name, mesh)
        max_rank = min(-(-shape[0] // mesh.shards), shape[1])
        if self.rank is not None and self.rank > max_rank:
            raise InputError(
                f"got optimizer.rank {self.rank}, but each worker's shard of {name!r} is "
                f"{-(-shape[0] // mesh.shards)} x {shape[1]}; expected at most {max_rank}"
            )

    def syncs_replicas(self, shape: tuple[int, ...], mesh: MeshShape) -> bool:
        return mesh.replicas > 1

    @property
    def compressor(self) -> Codec:
        """Codec that encodes the momentum differences, or their low-rank factors."""
        return get_cached_codec("fp32" if self.codec is None else self.codec)

    @property
    def step_pattern(self) -> StepPattern:
        return StepPattern(startup=int(self.start == "dense"))

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> EF21MuonState:
        zeros, empty = torch.zeros_like(x), x.new_zeros(0)
        basis = empty if self.rank is None else sample_basis(stack, self.rank, x, worker)
        model = x.clone() if self.server else empty
        return EF21MuonState(zeros, zeros.clone(), zeros.clone(), model, basis, torch.zeros((), dtype=torch.int64))

    def describe_state(self) -> dict[str, StateLayout]:
        # The shared estimate stays the mean of the replicas' own.
        return {"momentum": "mean_rows", "own": "mean_rows", "basis": "warm_start"}

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, EF21MuonState]:
        momentum, _ = self.accumulate(state.momentum, grad)
        state = state._replace(momentum=momentum, step=state.step + 1)
        if self.start == "dense" and int(state.step) == 1:
            axis = StackAxis(as_it_is(worker.mesh.replicas, momentum.dtype), len(stack.names), stack.count, worker)
            estimate = await axis.mean(momentum, "start", "packed")
            state = state._replace(own=momentum, estimate=estimate)
        else:
            mean, own, basis = await self._exchange_differences(stack, momentum - state.own, state, worker)
            state = state._replace(own=state.own + own, estimate=state.estimate + mean, basis=basis)
        m, n = stack.shape
        step_size = lr * update_scale(self.scale, *stack.fans, min(m, n))
        model = self.decayed(stack, state.model if self.server else x, lr)
        model = (model - step_size * await self.whole_update(stack, state.estimate, worker)).to(x.dtype)
        if worker.measures:
            await record_estimate_diagnostics(stack, worker, state.momentum, state.own, state.estimate)
        if self.server is None:
            return model, state
        return self._apply_server_update(stack, x, model, int(state.step), worker), state._replace(model=model)

    async def _exchange_differences(
        self, stack: Stack, difference: Tensor, state: EF21MuonState, worker: Worker
    ) -> tuple[Tensor, Tensor, Tensor]:
        """Compress ``difference`` (the momentum minus its estimate) and average it over replicas.

        Returns the mean, this worker's own compressed difference, and the next basis for low-rank compression.
        """
        codec, step, real = self.compressor, int(state.step), non_padding_mask(stack, difference, worker)
        if self.rank is not None:
            basis = state.basis
            if not self.warm_start:
                basis = sample_basis(stack, self.rank, difference, worker, step)
            mean, own, basis = await all_gather_low_rank(stack, difference, basis, codec, step, worker)
        else:
            exchange = _gathered_mean if self.exchange == "gather" else exact_mean
            channels = [
                over_replicas(worker, name, "difference", step, mask) for name, mask in _flat_matrices(stack, real)
            ]
            messages = zip(_flat_matrices(stack, difference), channels, strict=True)
            results = await together(*(exchange(codec, message, channel) for (_, message), channel in messages))
            mean, own = (stack_matrices(stack, list(parts)) for parts in zip(*results, strict=True))
            basis = state.basis
        # A codec can decode zeros to nonzero values, but padding must stay zero.
        return torch.where(real, mean, 0), torch.where(real, own, 0), basis

    def allow_external_updates(self, shards: int) -> EF21Muon:
        if self.server is not None:
            raise InputError(
                f"optimizer.server: got {self.server!r}, whose exact copy of the parameters would overwrite the "
                "schedule's changes to them; expected null, or schedule 'every_step'"
            )
        return self

    def _apply_server_update(self, stack: Stack, x: Tensor, model: Tensor, step: int, worker: Worker) -> Tensor:
        """Move the model weights ``x`` toward the exact parameters ``model`` by their compressed difference.

        Every replica computes the same result, because the ``server`` codec draws from a shared RNG stream.
        """
        assert self.server is not None
        codec, decoded = get_cached_codec(self.server), []
        for name, message in _flat_matrices(stack, model - x):
            channel = over_replicas(worker, name, "model", step)
            decoded.append(codec.round_trip(message, partial(common_noise, codec, channel)))
        return x + torch.where(non_padding_mask(stack, x, worker), stack_matrices(stack, decoded), 0)


async def _gathered_mean(codec: Codec, x: Tensor, channel: Channel) -> tuple[Tensor, Tensor]:
    messages, own = await gathered(codec, x, channel)
    return average(messages), own


def _flat_matrices(stack: Stack, x: Tensor) -> Iterator[tuple[str, Tensor]]:
    """Yield each parameter's name and its matrix in ``x``, flattened; a single column is first broadcast to all."""
    flat = x.expand(*x.shape[:-1], stack.shape[1]).flatten(-2)
    yield from ((name, flat[..., i, :]) for i, name in enumerate(stack.names))


async def record_estimate_diagnostics(
    stack: Stack, worker: Worker, momentum: Tensor, own: Tensor, estimate: Tensor
) -> None:
    """Record one diagnostics row per matrix after the step.

    All tensor arguments hold this worker's rows, ``[..., matrices, rows, cols]``. M_j is replica j's momentum, G_j its
    compressed estimate, and G the running mean of the G_j that all replicas share. The recorded values are:

    - ``estimate_error``: ``||G - mean M_j||_F / ||mean M_j||_F``, the remaining compression error;
    - ``invariant``: ``||G - mean G_j||_F / ||G||_F``, which should be rounding error only;
    - ``condition``, ``condition_exact``: smallest over largest singular value of G and of mean M_j. Directions with
      singular values near zero still take full-size steps, even if they are noise;
    - ``state_norm``, ``state_drift``: :func:`simdist._src.worker.program.replica_drift.measure_drift` of the G_j over
      replicas.

    A ratio with a zero denominator is recorded as zero.
    """
    mesh = worker.mesh.measuring()
    mean_momentum, mean_own = await mesh.replicas.mean(momentum.double()), await mesh.replicas.mean(own.double())
    estimate64 = estimate.double()
    parts = (estimate64 - mean_momentum, mean_momentum, estimate64 - mean_own, estimate64)
    squares = [await mesh.shards.sum(part.square().sum((-2, -1))) for part in parts]
    conditions = []
    for rows in (estimate64, mean_momentum):
        whole = await mesh.shards.all_gather(rows, -2)
        conditions.append(_condition(whole[..., : stack.shape[0], :]))
    drift = await measure_drift(worker, own)
    columns = {
        "estimate_error": _ratio(squares[0], squares[1]).sqrt(),
        "invariant": _ratio(squares[2], squares[3]).sqrt(),
        "condition": conditions[0],
        "condition_exact": conditions[1],
        "state_norm": drift.norm,
        "state_drift": drift.drift,
    }
    for i, name in enumerate(stack.names):
        worker.observe(matrix=name, **{key: value[..., i] for key, value in columns.items()})


def _condition(x: Tensor) -> Tensor:
    """Return the ratio of smallest to largest singular value, or NaN for a non-finite matrix."""
    finite = x.isfinite().all(-1).all(-1)
    values = torch.linalg.svdvals(torch.where(finite[..., None, None], x, 0))
    return torch.where(finite, _ratio(values[..., -1], values[..., 0]), torch.nan)


def _ratio(numerator: Tensor, denominator: Tensor) -> Tensor:
    return torch.where(denominator > 0, numerator / denominator, 0)
