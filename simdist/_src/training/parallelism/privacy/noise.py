"""Central and correlated privacy noise. :mod:`.privacy.noise_base` defines their covariance R."""

from __future__ import annotations

from typing import ClassVar

import torch
from pydantic import field_validator
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.base.settings import PositiveFloat
from simdist._src.training.parallelism.privacy.noise_base import IndependentNoise as IndependentNoise
from simdist._src.training.parallelism.privacy.noise_base import Noise as Noise
from simdist._src.training.parallelism.privacy.noise_base import NoisePeers as NoisePeers
from simdist._src.training.parallelism.privacy.noise_base import StreamWeights as StreamWeights
from simdist._src.training.parallelism.privacy.noise_base import noises as noises

#: Default weight of the noise before mixing in the objective of optimized covariances.
UNMIXED_WEIGHT = 1e-4
_MAX_ITERATIONS = 2000
#: Relative duality gap at which a covariance counts as optimal.
_TOLERANCE = 1e-6
_EAVESDROPPER = "an outsider who sees all messages, but not against a replica, which knows part of the others' noise"


@noises.register("central")
class CentralNoise(Noise):
    """DP-SGD as in Opacus: the workers of an optimizer step add the full noise once between them.

    Each of those n workers adds 1/n of the variance.

    Paper: arXiv 1607.00133.

    Checked against: Training with Opacus (``tests/training/parallelism/privacy/test_training.py``).
    """

    name: str = "central"
    holds_against: ClassVar[str] = "anyone who sees only averaged gradients, but not the messages that average them"
    needs_exact_sum: ClassVar[bool] = True

    def weigh_streams(self, peers: NoisePeers) -> StreamWeights:
        return [{replica: peers.group**-0.5} for replica in range(peers.replicas)]


@noises.register("decor")
class DecorNoise(Noise):
    """DECOR (arXiv 2405.01031): neighbors add noise with opposite signs, which cancels as they average.

    The covariance is proportional to ``I + ratio^2 L`` for the Laplacian L of the graph, whose edges join the replicas
    that communicate in any round. A schedule without a gossip graph uses the complete graph.

    Deviations: The noise is added to sums of per-example gradients, so epsilon is per example, not per replica. The
    default ``ratio`` is our choice.

    Checked against: The closed form of its covariance, and that of drawn noise
    (``tests/training/parallelism/privacy/test_noise.py``).

    Attributes:
        ratio: Standard deviation of an edge's noise relative to a replica's own. Null minimizes the objective of
            ``corn_dsgd``.
    """

    name: str = "decor"
    ratio: PositiveFloat | None = None
    holds_against: ClassVar[str] = _EAVESDROPPER

    def weigh_streams(self, peers: NoisePeers) -> StreamWeights:
        count = _count_correlated(self, peers)
        linked = torch.zeros(count, count, dtype=torch.bool)
        for mixing in peers.list_mixing():
            linked |= (mixing != 0) | (mixing.T != 0)
        adjacency = linked.fill_diagonal_(False).double()
        laplacian = torch.diag(adjacency.sum(1)) - adjacency
        values, vectors = torch.linalg.eigh(laplacian)
        # Rounding would otherwise hide the noise that never cancels, at a large ratio.
        values = values.where(values > 1e-10, 0.0)
        ratios = torch.logspace(-2, 3, 251, dtype=torch.float64)
        if self.ratio is not None:
            ratios = ratios.new_tensor([self.ratio])
        variances = (vectors.square() @ (1 + values[:, None] * ratios.square()).reciprocal()).amax(0)
        objective = peers.build_objective(UNMIXED_WEIGHT)
        best = (variances * (objective.trace() + ratios.square() * (objective * laplacian).sum())).argmin()
        own = float(variances[best].sqrt())
        shared = own * float(ratios[best])
        weights = [{replica: own} for replica in range(count)]
        for stream, (i, j) in enumerate(adjacency.triu().nonzero().tolist(), count):
            weights[i][stream] = shared
            weights[j][stream] = -shared
        return weights


@noises.register("covariance")
class CovarianceNoise(Noise):
    """Noise with a given covariance over the replicas.

    Checked against: The covariance of drawn noise (``tests/training/parallelism/privacy/test_noise.py``).

    Attributes:
        matrix: A symmetric, positive definite matrix with one row per training replica. Its scale does not matter,
            because ``noise_multiplier`` sets it.
    """

    name: str = "covariance"
    matrix: tuple[tuple[float, ...], ...]
    holds_against: ClassVar[str] = _EAVESDROPPER

    @field_validator("matrix")
    @classmethod
    def _check_matrix(cls, rows: tuple[tuple[float, ...], ...]) -> tuple[tuple[float, ...], ...]:
        if not rows or any(len(row) != len(rows) for row in rows):
            raise ValueError(f"got {len(rows)} rows of lengths {[len(row) for row in rows]}; expected a square matrix")
        matrix = torch.tensor(rows, dtype=torch.float64)
        if (matrix - matrix.T).abs().max() > 1e-9 * matrix.abs().max():
            raise ValueError("got a matrix that differs from its transpose; expected a symmetric matrix")
        smallest, largest = torch.linalg.eigvalsh(matrix)[[0, -1]].tolist()
        if smallest <= 1e-12 * largest:
            raise ValueError(
                f"got a matrix with the eigenvalue {smallest:.3g}; expected a positive definite matrix, because noise "
                "that cancels completely gives no privacy: add to its diagonal"
            )
        return rows

    def weigh_streams(self, peers: NoisePeers) -> StreamWeights:
        if (size := len(self.matrix)) != peers.replicas:
            raise InputError(
                f"privacy.noise.matrix: got {size} rows; expected {peers.replicas}, one for each training replica"
            )
        return factor_covariance(torch.tensor(self.matrix, dtype=torch.float64))


@noises.register("corn_dsgd")
class CornDSGDNoise(Noise):
    """CorN-DSGD (arXiv 2501.14644): the covariance that leaves the least noise after a round of gossip.

    It minimizes ``Tr(W R W^T) + unmixed_weight * Tr(R)`` subject to ``(R^-1)_ii <= 1``, averaged over the mixing
    matrices W of the rounds. A schedule without a gossip graph uses the plain mean.

    Deviations: Epsilon is per example, as for ``decor``, and ``unmixed_weight`` is our addition. R is fixed for the
    run: it is designed for all rounds of a periodic graph, or the first 64 of a redrawn one.

    Checked against: SciPy's general solver (``tests/training/parallelism/privacy/test_noise.py``).

    Attributes:
        unmixed_weight: Weight of the noise before mixing. The paper has no such term, but without it the noise is
            unbounded if W is singular, as on the complete graph.
    """

    name: str = "corn_dsgd"
    unmixed_weight: PositiveFloat = UNMIXED_WEIGHT
    holds_against: ClassVar[str] = _EAVESDROPPER

    def weigh_streams(self, peers: NoisePeers) -> StreamWeights:
        _count_correlated(self, peers)
        covariance = optimize_covariance(peers.build_objective(self.unmixed_weight))
        if covariance is None:
            raise InputError(
                f"privacy.noise.unmixed_weight: got {self.unmixed_weight:g}, for which the covariance did not "
                "converge; expected a larger weight"
            )
        return factor_covariance(covariance)


def optimize_covariance(objective: Tensor) -> Tensor | None:
    """Return the R that minimizes ``Tr(A R)`` subject to ``(R^-1)_ii <= 1``, or None if the iteration fails.

    For Lagrange multipliers D = diag(d) and ``S = (D^1/2 A D^1/2)^1/2``, the minimizer is ``D^1/2 S^-1 D^1/2``, which
    meets the constraints if ``d = diag(S)``. Iterating that equation ends when a feasible R is as good as the dual
    bound ``Tr(S)^2 / Tr(D)``.
    """
    multipliers = torch.ones(len(objective), dtype=torch.float64)
    for _ in range(_MAX_ITERATIONS):
        values, vectors = torch.linalg.eigh(objective * torch.outer(multipliers, multipliers).sqrt())
        if values[0] <= 1e-14 * values[-1]:
            return None
        roots = values.sqrt()
        bound = roots.sum().square() / multipliers.sum()
        multipliers = vectors.square() @ roots
        covariance: Tensor = (vectors / roots) @ vectors.T * torch.outer(multipliers, multipliers).sqrt()
        if (objective * covariance).sum() <= (1 + _TOLERANCE) * bound:
            return covariance
    return None


def factor_covariance(covariance: Tensor) -> StreamWeights:
    """Return the rows of a Cholesky factor of R, scaled so that the largest ``(R^-1)_ii`` is 1."""
    factor = torch.linalg.cholesky(covariance)
    factor = factor * torch.cholesky_inverse(factor).diagonal().max().sqrt()
    return [{stream: weight for stream, weight in enumerate(row) if weight} for row in factor.tolist()]


def _count_correlated(noise: Noise, peers: NoisePeers) -> int:
    if peers.replicas < 2:
        raise InputError(
            f"privacy.noise: got {noise.name!r}, which correlates replicas, with {peers.replicas} training replica; "
            "expected a larger mesh.replicas, or 'independent' or 'central'"
        )
    return peers.replicas
