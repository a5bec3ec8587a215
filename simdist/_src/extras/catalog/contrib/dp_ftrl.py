"""Privacy noise that is correlated over steps."""

from simdist.parallelism.privacy import Noise, NoisePeers
from simdist.settings import IterationCount


class DPFTRLNoise(Noise):
    """DP-FTRL: each step's noise cancels part of the earlier steps' noise. It reports no epsilon.

    Step t adds ``sum_k b_k z_(t-k)`` for independent Gaussian z of the size that ``central`` adds. The weights ``b =
    (1, -1/2, -1/8, -1/16, ...)`` invert the square root of the matrix of prefix sums. The noise is not scaled up for
    that root's sensitivity, so it protects less than ``central`` does at the same ``noise_multiplier``.

    Paper: "Multi-Epoch Matrix Factorization Mechanisms for Private Machine Learning" and "Correlated Noise Provably
    Beats Independent Noise".

    Bytes: None.

    Deviations: The weights are a standard choice, as in jax_privacy, and not confirmed to be those of either paper.
    They end after ``bands`` steps, and run on across the rounds and clients of a federated schedule.

    Checked against: The matrix of prefix sums, and that filter applied to the noise of ``central``
    (``tests/extras/catalog/contrib/test_dp_ftrl.py``).

    Attributes:
        bands: Number of weights. Each costs one draw of the model's size per worker and step.
    """

    name: str = "dp_ftrl"
    bands: IterationCount = 32

    def weigh_streams(self, peers: NoisePeers) -> list[dict[int, float]]:
        return [{replica: peers.group**-0.5} for replica in range(peers.replicas)]

    def weigh_steps(self) -> tuple[float, ...]:
        weights = [1.0]
        for lag in range(1, self.bands):
            weights.append(weights[-1] * (lag - 1.5) / lag)
        return tuple(weights)
