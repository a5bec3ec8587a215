"""Differentially private training: per-example gradient clipping with Gaussian noise."""

from simdist._src.training.parallelism.privacy.noise_base import IndependentNoise, Noise, NoisePeers

__all__ = ["IndependentNoise", "Noise", "NoisePeers"]
