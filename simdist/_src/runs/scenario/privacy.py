"""The scenario section for differentially private training."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import BeforeValidator, Field, SerializeAsAny

from simdist._src.base.settings import Coerced, NonNegativeFloat, PositiveFloat, Settings
from simdist._src.base.settings.named_config import ComponentKind
from simdist._src.training.parallelism.privacy.noise_base import IndependentNoise, Noise, noises

NOISE = ComponentKind(noises, Noise, "simdist._src.training.parallelism.privacy.noise")


class PrivacySettings(Settings):
    """Per-example gradient clipping with Gaussian noise (DP-SGD), and its epsilon (docs/catalogue.md).

    Attributes:
        clip: maximum norm of one example's gradient, over all parameters.
        noise_multiplier: standard deviation of the noise on a sum of clipped gradients, in multiples of ``clip``. 0
            only clips.
        noise: how the noise is distributed over the workers; see ``simdist list noises``.
        delta: the delta for which epsilon is reported.
        sampling: ``poisson`` includes each example independently, as the accountant assumes, so that ``workload.batch``
            is the expected size. ``replacement`` keeps the batches of a run without privacy, and gives no epsilon. Null
            is ``poisson`` for a dataset of examples, and ``replacement`` for text and synthetic data.
    """

    clip: PositiveFloat = 1.0
    noise_multiplier: NonNegativeFloat = 1.0
    noise: Annotated[Coerced[SerializeAsAny[Noise]], BeforeValidator(NOISE.instantiate)] = Field(
        default_factory=IndependentNoise
    )
    delta: Annotated[PositiveFloat, Field(lt=1)] = 1e-5
    sampling: Literal["poisson", "replacement"] | None = None
