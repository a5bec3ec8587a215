"""Natural compression (arXiv 1905.10988), which rounds each element to a signed power of two."""

from __future__ import annotations

from typing import ClassVar, Literal

import torch
from torch import Tensor

from simdist._src.worker.codecs.codec import Codec, Noise, Payload, codecs
from simdist._src.worker.codecs.noise_source import draw_on_device
from simdist._src.worker.codecs.quantization_scales import Rounding

#: A code c from 1 to _TOP represents 2^(highest - _TOP + c). Code 0 represents zero.
_TOP = 127
#: Sentinel exponent for a message that contains a NaN or an infinity.
_DIVERGED = torch.iinfo(torch.int16).max


@codecs.register("natural")
class Natural(Codec):
    """Natural compression: unbiased rounding to a signed power of two, 1 byte per element (arXiv 1905.10988).

    Bytes: ``d + 2`` for d elements.

    Deviations: The paper sends 9 bits per float32, the sign and the exponent. Here one byte stores the sign and one of
    127 powers of two. The largest is the first power above the message's maximum magnitude, and its exponent is sent in
    2 bytes. The smallest is 2^126 times smaller; elements below it are rounded to it or to zero, still without bias. A
    message that contains a NaN or an infinity decodes to NaN.

    Checked against: Its definition only (``tests/worker/codecs/test_quantizers.py``).

    Attributes:
        rounding: ``stochastic`` picks one of the two adjacent powers, with a variance of at most x^2 / 8. ``nearest``
            picks the closer one, with an error of at most |x| / 3.
    """

    name: ClassVar[str] = "natural"
    random: ClassVar[Literal["no", "own", "shared"]] = "own"

    rounding: Rounding = "stochastic"

    def encode(self, x: Tensor, noise: Noise) -> Payload:
        finite = x.isfinite().all(-1, keepdim=True)
        magnitudes = torch.where(finite, x.abs(), 0)
        # magnitudes = mantissas * 2^exponents, with mantissas in [1/2, 1); zero is 0 * 2^0.
        highest = magnitudes.amax(-1, keepdim=True).frexp().exponent
        mantissas, exponents = magnitudes.frexp()
        below = exponents - 1 - highest + _TOP
        least = torch.exp2((exponents - highest + _TOP - 1).clamp(max=0).to(x.dtype))
        low = torch.where(magnitudes == 0, 0, below.clamp(min=0))
        fraction = torch.where(low > 0, 2 * mantissas - 1, mantissas * least)
        is_stochastic = self.rounding == "stochastic"
        draw = draw_on_device(noise, x.shape, x.device).to(magnitudes) if is_stochastic else 0.5
        codes = low + (draw < fraction)
        exponent = torch.where(finite, highest, _DIVERGED).to(torch.int16)
        return torch.where(x < 0, codes + _TOP + 1, codes).to(torch.uint8), exponent

    def decode(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        stored, exponent = payload
        codes, highest = (stored & _TOP).int(), exponent.int()
        powers = torch.where(codes == 0, 0, torch.exp2((highest - _TOP + codes).to(dtype)))
        return torch.where(highest == _DIVERGED, torch.nan, torch.where(stored > _TOP, -powers, powers))
