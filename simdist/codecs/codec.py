"""Codecs: what is really put on the wire for a tensor, and what the receiver makes of it.

A codec is a value: its fields are its settings, and a scenario names it as ``int8`` or ``int8(bucket=256)``. Codecs are
pure tensor functions, so that algorithms with memory (error feedback) may use them as well as the wire does.
"""

from __future__ import annotations

import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, ClassVar, Literal, Protocol, TypeAlias

import torch
from pydantic import ValidationError
from torch import Tensor

from simdist.compute_types import CodingCost
from simdist.errors import InputError
from simdist.registry import Registry, called, name_of
from simdist.settings import Settings, first_problem

Payload: TypeAlias = "tuple[Tensor, ...]"


class Noise(Protocol):
    """What codecs draw random numbers from: ``noise(shape)`` returns float32, uniform in [0, 1).

    The stream is keyed by the run's seed, the step, what travels and, for ``random = "own"``, the worker: the same run
    draws the same numbers on every engine. ``decode`` is given the stream of the message's sender from its start, so
    that what both sides draw, in the same order and of the same shapes, need not travel. A codec whose ``random`` is
    ``"no"`` draws nothing.
    """

    def __call__(self, shape: Sequence[int], /) -> Tensor:
        """Draw numbers for messages ``x``.

        Args:
            shape: the dimensions of ``x`` that count messages, then how many numbers each takes: ``x.shape``, say. What
                ``decode`` draws again has one such last dimension.
        """
        ...


@dataclass(frozen=True)
class Messages:
    """Messages of equal size, as far as it decides what encoding or decoding them costs.

    Attributes:
        length: numbers of each.
        dtype: their format, before they are encoded or after they are decoded.
        payload: encoded bytes of each.
        count: how many there are.
        summed: whether they are added up to one, as they are decoded.
    """

    length: int
    dtype: torch.dtype
    payload: float
    count: int = 1
    summed: bool = False

    @property
    def numbers(self) -> int:
        """Numbers in all of them."""
        return self.count * self.length

    @property
    def plain_bytes(self) -> int:
        """Bytes of all numbers when they are not encoded."""
        return self.numbers * self.dtype.itemsize

    @property
    def payload_bytes(self) -> float:
        """Encoded bytes of all of them."""
        return self.count * self.payload


class Codec(Settings, ABC):
    """Encodes messages into the tensors that travel, and back.

    A message is the last dimension of ``x``; all dimensions before it count messages (of workers, of destinations),
    and each is treated by itself.

    Attributes:
        name: what scenarios and the ledger's ``codec`` column call it.
        reduction: how sums of encoded messages are formed. ``sum``: payloads may be summed hop by hop, as any plan
            does. ``two_shot``: slices go to their owners (all-to-all), who decode, sum in the run's dtype, encode the
            sum anew and give it to all (all-gather). ``gather``: everybody receives all payloads and sums them.
        pointwise: whether every number is encoded by itself, to a payload of one tensor of the same shape; then
            messages of any shape are passed as they are.
        random: whether encoding draws ``noise``: each member its ``own``, or all the same (``shared``).
    """

    name: ClassVar[str]
    reduction: ClassVar[Literal["sum", "two_shot", "gather"]] = "two_shot"
    pointwise: ClassVar[bool] = False
    random: ClassVar[Literal["no", "own", "shared"]] = "no"

    @abstractmethod
    def encode(self, x: Tensor, noise: Noise) -> Payload:
        """Return the tensors that travel for messages ``x`` ``[..., length]``; their bytes are the payload.

        Each has the leading dimensions of ``x``, so that one message's part can be cut out.
        """

    @abstractmethod
    def decode(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        """Return what the receiver gets, ``[..., length]`` in the run's ``dtype``."""

    def encode_slices(self, x: Tensor, noise: Noise) -> Payload:
        """Return payloads of messages that travel cut in slices ``[..., slices, length]``, each to another receiver.

        As a rule, every slice is a message of its own; a codec whose statistics are the whole message's says so here.
        The bytes are those of :meth:`encode`, and :meth:`decode` takes each slice by itself.
        """
        return self.encode(x, noise)

    def to_wire(self, x: Tensor, noise: Noise, slices: bool = False) -> Payload:
        """Return :meth:`encode` of messages of any floating type: codecs are given single precision or better.

        A code above 256 or a scale would be rounded in bfloat16, and 32767 becomes 32768, which no int16 holds.

        Args:
            slices: of one message; :meth:`encode_slices` is asked.
        """
        inner = x.dtype if self.lossless(x.dtype) else torch.promote_types(x.dtype, torch.float32)
        payload = (self.encode_slices if slices else self.encode)(x.to(inner), noise)
        if not self.pointwise:
            self._hold_to_size(payload, x)
        return payload

    @cached_property
    def sizes_seen(self) -> dict[tuple[int, torch.dtype], int]:
        """Bytes of a message by length and dtype, as they were first seen."""
        return {}

    def _hold_to_size(self, payload: Payload, x: Tensor) -> None:
        """Refuse payloads whose size depends on what is in them: engines encode other messages together, and pad them.

        Raises:
            InputError: with both sizes.
        """
        size = payload_bytes(payload) // max(1, x.shape[:-1].numel())
        first = self.sizes_seen.setdefault((x.shape[-1], x.dtype), size)
        if size != first:
            raise InputError(
                f"got codec {self.label!r}, which makes {size} bytes of {x.shape[-1]} numbers here and {first} before; "
                "expected a size that follows from how many numbers there are: always send as many entries, as "
                "topk(k=3) does"
            )

    def from_wire(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        """Return :meth:`decode` in the run's ``dtype``, computed in single precision or better."""
        inner = dtype if self.lossless(dtype) else torch.promote_types(dtype, torch.float32)
        return self.decode(payload, length, inner, noise).to(dtype)

    def encode_cost(self, sent: Messages) -> CodingCost:
        """Return what encoding takes a device that has a kernel for it: numbers are read once, payloads written.

        For a codec that reads the numbers more often, or takes more kernels, say so here. One that loses nothing is
        never asked (:func:`encoding`).
        """
        return CodingCost(sent.numbers, sent.plain_bytes + sent.payload_bytes, 1)

    def decode_cost(self, received: Messages) -> CodingCost:
        """Return what decoding takes: payloads are read, numbers written, or where they are added up their sums only.

        So it is in kernels that read all members' payloads of a number before they write it (DeepSpeed's
        ``dequant_reduce``).
        """
        written = received.plain_bytes // (received.count if received.summed else 1)
        return CodingCost(received.numbers, received.payload_bytes + written, 1)

    def lossless(self, dtype: torch.dtype) -> bool:
        """Return True when values of ``dtype`` arrive unchanged (payloads may then be summed before encoding)."""
        return False

    def sum_dtype(self, dtype: torch.dtype) -> torch.dtype:
        """Return the number format in which decoded messages are summed, in a run of ``dtype``."""
        return dtype

    def returned(self, total: Tensor, noise: Callable[[], Noise] | None = None) -> Tensor:
        """Return what everybody gets of a sum of decoded messages ``[..., length]``, for ``reduction = "sum"``.

        As a rule, the sum encoded like any message. Otherwise where encoding a second time would change more than the
        number format: what travels back is the sum of the payloads.
        """
        return self.round_trip(total, noise)

    @property
    def memory(self) -> Literal["optional", "needed", "harmful"]:
        """Whether what encoding leaves out should be remembered and sent later.

        ``needed`` where much is left out in one direction; ``harmful`` where numbers are blown up to be right on
        average, so that a remembered error grows without bound.
        """
        return "optional"

    @property
    def label(self) -> str:
        """The name, with the settings that are not the defaults; :func:`codec_named` understands it.

        >>> codec_named("bf16(accumulate=wire)").label
        'bf16(accumulate=wire)'
        """
        given = [f"{key}={value}" for key, value in self.model_dump(exclude_defaults=True).items()]
        return f"{self.name}({', '.join(given)})" if given else self.name

    def as_text(self) -> str:
        """Return the label; of a user's class it begins with the import path."""
        own = type(self)
        name = self.name if own in dict(codecs.items()).values() else name_of(own)
        return f"{name}{self.label.removeprefix(self.name)}"

    def round_trip(self, x: Tensor, noise: Callable[[], Noise] | None = None) -> Tensor:
        """Return what becomes of messages ``x`` on their way; ``noise()`` begins the stream anew."""
        begin = noise or (lambda: silent)
        return self.from_wire(self.to_wire(x, begin()), x.shape[-1] if x.ndim else 1, x.dtype, begin())


def encoding(codec: Codec, sent: Messages) -> CodingCost | None:
    """Return what it costs to encode messages; None where their numbers travel as they are.

    Raises:
        InputError: where the codec states a cost that is none.
    """
    if codec.lossless(sent.dtype):
        return None
    return _stated(codec, "encode_cost", codec.encode_cost(sent), sent.numbers)


def decoding(codec: Codec, received: Messages) -> CodingCost | None:
    """Return what it costs to decode messages, and to add them up; None where neither is done.

    Raises:
        InputError: as :func:`encoding`.
    """
    if codec.lossless(received.dtype):
        if not received.summed or received.count == 1:
            return None
        one = received.plain_bytes // received.count
        return CodingCost(received.numbers, received.payload_bytes + one, 1, received.numbers)
    return _stated(codec, "decode_cost", codec.decode_cost(received), received.numbers)


def _stated(codec: Codec, method: str, cost: Any, numbers: int) -> CodingCost:
    if isinstance(cost, CodingCost) and all(
        0 <= each < float("inf") for each in (cost.flops, cost.memory_bytes, cost.kernels)
    ):
        return replace(cost, numbers=numbers)
    raise InputError(f"{codec.name}.{method}: got {cost!r}; expected a CodingCost of finite amounts, zero or more")


def silent(shape: Sequence[int]) -> Tensor:
    """Stand in as the noise of codecs that draw none."""
    raise AssertionError(f"a codec that says random = 'no' draws noise of shape {tuple(shape)}")


def payload_bytes(payload: Payload, copies: int = 1) -> int:
    """Count the bytes of an encoded payload; ``copies`` is the number of workers stacked in it."""
    total = sum(part.numel() * part.element_size() for part in payload)
    assert total % copies == 0, "stacked workers have equal payloads"
    return total // copies


class Cast(Codec):
    """Base of the codecs that change the number format only (card 15).

    Attributes:
        accumulate: where sums are taken: in the ``run``'s dtype (what an all-to-all with local sums gives), or in the
            ``wire``'s, rounding after every addition, as native low-precision reductions do. Additions follow the
            pairwise tree over the members; a ring's order would round differently.
    """

    accumulate: Literal["run", "wire"] = "run"

    dtype: ClassVar[torch.dtype]
    reduction: ClassVar[Literal["sum", "two_shot", "gather"]] = "sum"
    pointwise: ClassVar[bool] = True

    def lossless(self, dtype: torch.dtype) -> bool:
        return torch.promote_types(self.dtype, dtype) == self.dtype

    def sum_dtype(self, dtype: torch.dtype) -> torch.dtype:
        return dtype if self.accumulate == "run" or self.lossless(dtype) else self.dtype

    def encode(self, x: Tensor, noise: Noise) -> Payload:
        return (x.to(self.dtype),)

    def decode(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        return payload[0].to(dtype)


codecs: Registry[type[Codec]] = Registry("codec")


def codec_named(text: str) -> Codec:
    """Return a codec by name or import path, with settings in parentheses if need be.

    ``fp32``, ``int8(bucket=256)``, ``path/to/file.py:MyCodec(levels=3)``; a path may also lead to an instance.

    Raises:
        InputError: for an unknown name or setting, or a path to something that is no codec.

    >>> codec_named("bf16") == codec_named("bf16(accumulate=run)")
    True
    """
    name, settings = called("codec", text)
    found: Any = codecs.get(name)
    if isinstance(found, Codec) and not settings:
        return _checked(found, text)
    if not (isinstance(found, type) and issubclass(found, Codec)):
        raise InputError(
            f"got codec {text!r}, which is {found!r}; expected a subclass of simdist.codecs.Codec, or an "
            f"instance of one (without settings in parentheses)"
        )
    try:
        return _checked(found(**settings), text)
    except ValidationError as error:
        raise InputError(f"got codec {text!r}: {first_problem(error, found)}") from None


def _checked(codec: Codec, text: str) -> Codec:
    if list(inspect.signature(codec.encode).parameters) != ["x", "noise"]:
        raise InputError(
            f"got codec {text!r}, whose encode has the parameters {list(inspect.signature(codec.encode).parameters)}; "
            f"expected encode(self, x, noise) and decode(self, payload, length, dtype, noise): write those (the "
            f"noise is for codecs that round at random), and `reduction` in place of `linear`"
        )
    return codec
