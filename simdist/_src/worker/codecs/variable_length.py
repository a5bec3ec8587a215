"""The base class for codecs whose encoded size depends on the data, such as entropy coders."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import ClassVar, Literal

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from simdist._src.base.errors import InputError
from simdist._src.base.settings import PositiveFloat
from simdist._src.worker.codecs.codec import Codec, Noise, Payload

#: The dtype in which the size of a message is sent.
SIZE_DTYPE = torch.int32


class VariableLengthCodec(Codec, ABC):
    """Base class for codecs that encode one message at a time into any number of bytes.

    The payload is ``(data, sizes)``: the bytes of the messages, ``[..., largest size]`` and padded with zeros, and
    their sizes, ``[..., 1]``. A single message of s bytes therefore takes s + 4. For collectives, see
    :mod:`simdist._src.worker.exchange.variable_length`.

    Attributes:
        expected_ratio: The size of a message in float32 divided by its encoded size. `simdist plan` needs it because
            it has no values to encode; runs count the bytes really encoded.
    """

    reduction: ClassVar[Literal["sum", "two_shot", "gather"]] = "gather"
    _has_fixed_size: ClassVar[bool] = False

    expected_ratio: PositiveFloat | None = None

    @abstractmethod
    def compress(self, x: Tensor, noise: Noise) -> Tensor:
        """Encode one message ``[length]`` into a uint8 vector of any size."""

    @abstractmethod
    def decompress(self, data: Tensor, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        """Decode the bytes that :meth:`compress` returned into a message ``[length]`` of the given ``dtype``."""

    def encode(self, x: Tensor, noise: Noise) -> Payload:
        lead = x.shape[:-1]
        if x.is_meta:
            data = x.new_empty((*lead, self.estimate_size(x.shape[-1])), dtype=torch.uint8)
            return data, x.new_empty((*lead, 1), dtype=SIZE_DTYPE)
        noise_of = _split_noise(noise, lead)
        rows = x.detach().reshape(lead.numel(), x.shape[-1])
        messages = [self._check_bytes(self.compress(row, noise_of(i))).to(x.device) for i, row in enumerate(rows)]
        data = pad_sequence(messages, batch_first=True)
        sizes = torch.tensor([len(message) for message in messages], dtype=SIZE_DTYPE, device=x.device)
        return data.reshape(*lead, data.shape[-1]), sizes.reshape(*lead, 1)

    def decode(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        data, sizes = payload
        lead = data.shape[:-1]
        result = data.new_empty((lead.numel(), length), dtype=dtype)
        if not data.is_meta:
            noise_of, rows = _split_noise(noise, lead), data.reshape(lead.numel(), data.shape[-1])
            for i, size in enumerate(sizes.flatten().tolist()):
                # Copy, because viewing the bytes as another dtype needs an aligned offset.
                message = self.decompress(rows[i, :size].clone(), length, dtype, noise_of(i))
                if message.shape != (length,):
                    raise InputError(f"{self.name}.decompress: got shape {tuple(message.shape)}; expected ({length},)")
                result[i] = message
        return result.reshape(*lead, length)

    def estimate_size(self, length: int) -> int:
        """Return the bytes that a plan assumes for a message of ``length`` elements.

        Raises:
            InputError: If ``expected_ratio`` is not set.
        """
        if self.expected_ratio is None:
            example = self.model_copy(update={"expected_ratio": 20}).as_text()
            raise InputError(
                f"got {self.label!r}, whose size depends on the data, but `simdist plan` only has shapes; expected the "
                f'codec setting expected_ratio (float32 bytes per encoded byte), as in "{example}"'
            )
        return math.ceil(length * torch.float32.itemsize / self.expected_ratio)

    def _check_payload_size(self, payload: Payload, x: Tensor) -> None:
        """Accept any size."""

    def _check_bytes(self, data: object) -> Tensor:
        if isinstance(data, Tensor) and data.dtype == torch.uint8 and data.ndim == 1:
            return data
        got = f"{data.dtype} of shape {tuple(data.shape)}" if isinstance(data, Tensor) else type(data).__name__
        raise InputError(
            f"{self.name}.compress: got {got}; expected a uint8 vector, as simdist.codecs.to_bytes returns"
        )


def _split_noise(noise: Noise, lead: torch.Size) -> Callable[[int], Noise]:
    """Return a function that gives each message of a batch its own row of every draw from ``noise``."""
    draws: list[Tensor] = []

    def select_row(row: int) -> Noise:
        count = 0

        def draw(shape: Sequence[int]) -> Tensor:
            nonlocal count
            batch = (*lead, math.prod(shape))
            if count == len(draws):
                draws.append(noise(batch).expand(batch))
            samples, count = draws[count], count + 1
            if samples.shape != batch:
                raise InputError(
                    f"a codec drew {batch[-1]} random numbers for one message and {samples.shape[-1]} for another of "
                    "the same length; expected draws that do not depend on the data, such as noise(x.shape)"
                )
            return samples.reshape(lead.numel(), batch[-1])[row].reshape(tuple(shape))

        return draw

    return select_row
