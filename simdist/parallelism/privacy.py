"""The noise of differentially private training."""

from simdist._src.training.parallelism.privacy import Noise, NoisePeers

__all__ = ["Noise", "NoisePeers"]
