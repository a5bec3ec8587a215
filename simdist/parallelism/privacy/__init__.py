"""Differentially private training: per-example gradient clipping with Gaussian noise (docs/privacy.md)."""

from simdist.parallelism.privacy.noise import (
    CentralNoise,
    CornDSGDNoise,
    CovarianceNoise,
    DecorNoise,
    IndependentNoise,
    Noise,
    NoisePeers,
    noises,
)

__all__ = [
    "CentralNoise",
    "CornDSGDNoise",
    "CovarianceNoise",
    "DecorNoise",
    "IndependentNoise",
    "Noise",
    "NoisePeers",
    "noises",
]
