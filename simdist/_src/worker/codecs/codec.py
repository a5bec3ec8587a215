"""Base classes and registry for codecs, which cast, quantize or sparsify tensors for communication.

A codec is immutable and stateless, and its fields are its settings. A scenario refers to it as ``int8`` or
``int8(bucket=256)``. The encoded tensors that it produces are called the *payload*.
"""

from __future__ import annotations

import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import astuple, dataclass, replace
from functools import cache, cached_property
from typing import Any, ClassVar, Literal, Protocol, TypeAlias

import torch
from pydantic import ValidationError
from torch import Tensor

from simdist._src.base.compute_types import CodingCost
from simdist._src.base.errors import InputError
from simdist._src.base.settings import Settings, describe_first_error
from simdist._src.base.settings.registry import Registry, get_import_path, parse_call
from simdist._src.worker.codecs.noise_source import NoiseSource, draw_on_device
from simdist._src.worker.counting.codecs import count_coding
from simdist._src.worker.counting.counter import is_counting

Payload: TypeAlias = "tuple[Tensor, ...]"

#: Cached, because torch dispatches it as an operator, several times for every message.
_promote_types = cache(torch.promote_types)


class Noise(Protocol):
    """A codec's source of randomness: ``noise(shape)`` returns float32 samples, uniform in [0, 1).

    The samples depend on the run's seed, the step and which tensor is sent, but not on how workers are executed. If
    ``Codec.random`` is ``"own"``, they also depend on the rank. If ``Codec.random`` is ``"no"``, drawing is an error.
    ``Codec.decode`` gets a generator with the sender's seed. Drawing the same shapes in the same order reproduces the
    sender's samples, so they need not be sent.

    The samples are on the device of the input. They are drawn on the CPU, so they are the same on every device. Only
    the built-in codecs' stochastic rounding draws on the GPU.
    """

    def __call__(self, shape: Sequence[int], /) -> Tensor:
        """Return uniform samples in [0, 1) of the given ``shape``, for stochastic rounding or sampling in a codec.

        A codec encodes a batch of vectors ``[*batch, length]``. The shape ``[*batch, k]`` gives k samples per vector.
        Samples that ``decode`` regenerates must have this form. Other samples may have more dimensions after k.
        """
        ...


@dataclass(frozen=True)
class Messages:
    """The size of a batch of equally long vectors (messages), for estimating the cost of encoding or decoding them.

    Attributes:
        length: Elements per message.
        dtype: The dtype before encoding or after decoding.
        payload: Encoded bytes per message.
        count: Number of messages.
        summed: Whether the messages are summed into one while they are decoded.
    """

    length: int
    dtype: torch.dtype
    payload: float
    count: int = 1
    summed: bool = False

    @property
    def numbers(self) -> int:
        """Total number of elements in this batch of vectors, before encoding."""
        return self.count * self.length

    @property
    def plain_bytes(self) -> int:
        """Total bytes of all messages before encoding."""
        return self.numbers * self.dtype.itemsize

    @property
    def payload_bytes(self) -> float:
        """Total bytes of all messages after encoding."""
        return self.count * self.payload


class Codec(Settings, ABC):
    """Base class for codecs, which compress vectors (messages) into tensors to send (the payload) and decode them.

    A message is a vector along the last dimension of the input tensor. All leading dimensions index messages (by worker
    or by destination), and each message is encoded independently.

    Attributes:
        name: The codec's name in scenarios and in the communication log's ``codec`` column.
        reduction: The method for reducing encoded messages. ``sum``: payloads can be summed hop by hop, so any
            collective algorithm works. ``two_shot``: an all-to-all sends each slice to one rank, which decodes, sums in
            the run's dtype and encodes the sum for an all-gather. ``gather``: each rank receives and sums all payloads.
        pointwise: Whether elements are encoded independently into a single tensor of the same shape. Inputs of any
            shape are then passed without flattening.
        random: Whether encoding uses random numbers: ``no``, a separate stream per rank (``own``), or one stream for
            all ranks (``shared``).
    """

    name: ClassVar[str]
    reduction: ClassVar[Literal["sum", "two_shot", "gather"]] = "two_shot"
    pointwise: ClassVar[bool] = False
    random: ClassVar[Literal["no", "own", "shared"]] = "no"
    _has_fixed_size: ClassVar[bool] = True

    @abstractmethod
    def encode(self, x: Tensor, noise: Noise) -> Payload:
        """Encode the vectors ``x`` (``[..., length]``) into the tensors to send, whose size sets the simulated traffic.

        Each output must keep the leading dimensions of ``x``, so that callers can index one vector's encoding.
        ``noise(shape)`` returns uniform samples in [0, 1).
        """

    @abstractmethod
    def decode(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        """Decode the output of :meth:`encode` to ``[..., length]`` in ``dtype``; ``noise`` replays the sender's RNG."""

    def select_for(self, name: str, role: str) -> Codec:
        """Return the codec for the gradient of parameter ``name``, to allow per-layer compression; by default ``self``.

        ``role`` is ``matrix``, ``embedding``, ``head`` or ``vector``. This method is called only for codecs in the
        config's ``compression`` section. Codecs in the ``wire`` section encode several parameters at once.
        """
        return self

    def encode_slices(self, x: Tensor, noise: Noise) -> Payload:
        """Encode vectors that are split into one slice per receiver, as ``x`` of shape ``[..., receivers, length]``.

        By default, each slice is encoded separately. Override this to compute statistics over a whole vector. The
        encoded size must match :meth:`encode`, and :meth:`decode` must work on each slice alone. ``noise(shape)``
        returns uniform samples in [0, 1).
        """
        return self.encode(x, noise)

    def to_wire(self, x: Tensor, noise: Noise, slices: bool = False) -> Payload:
        """Encode ``x`` into the tensors to send, first upcasting it to at least float32 if the codec is lossy.

        In 16 bits, a quantizer's scale factors and integer levels would be inexact. With ``slices``, ``x`` is ``[...,
        receivers, length]``, and each receiver's slice can be decoded alone (see :meth:`encode_slices`).
        """
        inner = x.dtype if self.lossless(x.dtype) else _promote_types(x.dtype, torch.float32)
        encode = self.encode_slices if slices else self.encode
        payload = self._reuse_shapes((slices,), (x,), lambda: encode(x.to(inner), _move_noise(noise, x.device)))
        if not self.pointwise:
            self._check_payload_size(payload, x)
        return payload

    @cached_property
    def sizes_seen(self) -> dict[tuple[int, torch.dtype], int]:
        """Cache of payload bytes by (message length, dtype), used to detect data-dependent payload sizes."""
        return {}

    def _check_payload_size(self, payload: Payload, x: Tensor) -> None:
        """Raise InputError if ``x`` was encoded to another size than earlier vectors of the same length and dtype."""
        size = payload_bytes(payload) // max(1, x.shape[:-1].numel())
        first = self.sizes_seen.setdefault((x.shape[-1], x.dtype), size)
        if size != first:
            raise InputError(
                f"got codec {self.label!r}, which encoded {x.shape[-1]} elements in {size} bytes here and in {first} "
                "bytes before; expected a size that depends only on the number of elements: always send the same "
                "number of entries, as topk(k=3) does, or derive from simdist.codecs.VariableLengthCodec"
            )

    def from_wire(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        """Decode the received tensors ``payload`` to ``[..., length]`` in ``dtype``; the inverse of :meth:`to_wire`.

        A lossy codec computes in at least float32. ``noise`` replays the sender's random numbers.
        """
        inner = dtype if self.lossless(dtype) else _promote_types(dtype, torch.float32)
        if payload:
            noise = _move_noise(noise, payload[0].device)
        (decoded,) = self._reuse_shapes((length, dtype), payload, lambda: (self.decode(payload, length, inner, noise),))
        return decoded.to(dtype)

    @cached_property
    def _meta_outputs(self) -> dict[object, list[tuple[torch.Size, torch.dtype]]]:
        return {}

    def _reuse_shapes(self, options: object, inputs: Payload, call: Callable[[], Payload]) -> Payload:
        """Return ``call()``, which encodes or decodes ``inputs``, but skip repeated calls on meta tensors for speed.

        Output shapes are cached by the inputs' shapes and dtypes and by ``options``, the call's non-tensor arguments.
        """
        if self.pointwise or not inputs or not all(x.is_meta for x in inputs) or is_counting():
            return call()
        key = options, *((x.shape, x.dtype) for x in inputs)
        if (known := self._meta_outputs.get(key)) is not None:
            return tuple(torch.empty(shape, dtype=dtype, device="meta") for shape, dtype in known)
        outputs = call()
        if isinstance(outputs, tuple) and all(isinstance(x, Tensor) and x.is_meta for x in outputs):
            self._meta_outputs[key] = [(x.shape, x.dtype) for x in outputs]
        return outputs

    def encode_cost(self, sent: Messages) -> CodingCost:
        """Return the least FLOPs, memory traffic and kernel launches of encoding vectors with the sizes in ``sent``.

        The operators of :meth:`encode` are counted, so override this only for work outside PyTorch. The default is one
        kernel that reads the input and writes the output. It is not called for lossless codecs.
        """
        return CodingCost(sent.numbers, sent.plain_bytes + sent.payload_bytes, 1)

    def decode_cost(self, received: Messages) -> CodingCost:
        """Return the least FLOPs, memory traffic and kernel launches of decoding the vectors ``received``.

        The default is one kernel that reads the encoded data and writes the output. With ``received.summed``, only the
        vectors' sum is written, as in fused kernels like DeepSpeed's ``dequant_reduce``.
        """
        written = received.plain_bytes // (received.count if received.summed else 1)
        return CodingCost(received.numbers, received.payload_bytes + written, 1)

    def estimate_cost(self, messages: Messages, encodes: bool) -> CodingCost:
        """Return the counted cost of encoding or decoding, with each amount raised to any that the class declares.

        Raises InputError if the declared cost is invalid.
        """
        method = "encode_cost" if encodes else "decode_cost"
        counted = count_coding(self, messages.length, messages.dtype, self._has_fixed_size)[not encodes]
        if counted is None:
            return _validate_cost(self, method, getattr(self, method)(messages))
        # The payload is read or written once, and so is the sum of messages that are decoded together.
        repeated = counted.memory_bytes + messages.payload
        plain = 0 if encodes else messages.plain_bytes // (messages.count if messages.summed else 1)
        flops = messages.count * counted.flops or messages.numbers  # a codec that only casts
        cost = CodingCost(flops, messages.count * repeated + plain, max(1, counted.kernels))
        if getattr(type(self), method) is getattr(Codec, method):
            return cost
        declared = _validate_cost(self, method, getattr(self, method)(messages))
        return CodingCost(*map(max, astuple(cost), astuple(declared), strict=True))

    def lossless(self, dtype: torch.dtype) -> bool:
        """Return whether values of ``dtype`` are decoded unchanged, which allows summing them before encoding."""
        return False

    def sum_dtype(self, dtype: torch.dtype) -> torch.dtype:
        """Return the dtype in which a reduction accumulates decoded tensors whose original dtype is ``dtype``."""
        return dtype

    def returned(self, total: Tensor, noise: Callable[[], Noise] | None = None) -> Tensor:
        """Return the tensor that ranks receive from an all-reduce, given ``total``, the sum of their decoded inputs.

        This applies only to codecs whose encoded tensors can be added directly (``reduction = "sum"``). The default
        encodes and decodes ``total``, with ``noise()`` as the random source. A real all-reduce does not encode again.
        So a codec that does more than cast, say rescale, should override this to only round to the sent dtype.
        """
        return self.round_trip(total, noise)

    @property
    def memory(self) -> Literal["optional", "needed", "harmful"]:
        """Whether the codec should be combined with error feedback.

        ``needed`` for strongly biased codecs. ``harmful`` for codecs that scale values up to be unbiased, which makes
        the error-feedback residual grow without bound. ``optional`` otherwise.
        """
        return "optional"

    @property
    def label(self) -> str:
        """The codec's name with its non-default settings, in the syntax that :func:`codec_named` parses.

        >>> codec_named("bf16(accumulate=wire)").label
        'bf16(accumulate=wire)'
        """
        settings = [f"{key}={value}" for key, value in self.model_dump(exclude_defaults=True).items()]
        return f"{self.name}({', '.join(settings)})" if settings else self.name

    def as_text(self) -> str:
        """Return the string that recreates this codec: its name or a user class's import path, and its settings."""
        cls = type(self)
        name = self.name if cls in dict(codecs.items()).values() else get_import_path(cls)
        return f"{name}{self.label.removeprefix(self.name)}"

    def round_trip(self, x: Tensor, noise: Callable[[], Noise] | None = None) -> Tensor:
        """Encode and decode ``x``, and return the result, which is what a receiver would see.

        Stochastic codecs need ``noise``. Every call to ``noise()`` must return a new generator with the same seed.
        """
        restart = noise or (lambda: silent)
        return self.from_wire(self.to_wire(x, restart()), x.shape[-1] if x.ndim else 1, x.dtype, restart())


def encoding(codec: Codec, sent: Messages) -> CodingCost | None:
    """Return the FLOPs, memory traffic and kernels of encoding the vectors ``sent``; None if ``codec`` is lossless.

    Raises InputError if the codec reports an invalid cost.
    """
    if codec.lossless(sent.dtype):
        return None
    return replace(codec.estimate_cost(sent, encodes=True), numbers=sent.numbers)


def decoding(codec: Codec, received: Messages) -> CodingCost | None:
    """Return the compute cost of decoding a batch of vectors, and of summing them if ``received.summed`` is set.

    Returns None if ``codec`` is lossless and there is nothing to sum. Raises InputError if the codec's cost is invalid.
    """
    if codec.lossless(received.dtype):
        if not received.summed or received.count == 1:
            return None
        output_bytes = received.plain_bytes // received.count
        return CodingCost(received.numbers, received.payload_bytes + output_bytes, 1, received.numbers)
    return replace(codec.estimate_cost(received, encodes=False), numbers=received.numbers)


def _validate_cost(codec: Codec, method: str, cost: Any) -> CodingCost:
    if isinstance(cost, CodingCost) and all(
        0 <= each < float("inf") for each in (cost.flops, cost.memory_bytes, cost.kernels)
    ):
        return cost
    raise InputError(f"{codec.name}.{method}: got {cost!r}; expected a CodingCost with finite, non-negative amounts")


def silent(shape: Sequence[int]) -> Tensor:
    """Stand in for the random source of a codec that declares ``random = "no"``. Any call raises AssertionError."""
    raise AssertionError(f"a codec that declares random = 'no' drew noise of shape {tuple(shape)}")


def _move_noise(noise: Noise, device: torch.device) -> Noise:
    """Wrap the random number source ``noise`` so that it returns its samples on ``device``."""

    def draw(shape: Sequence[int], drawn_on: torch.device) -> Tensor:
        samples = draw_on_device(noise, shape, drawn_on)
        # Messages that share samples get an expanded view. Copy only its distinct elements to the device.
        distinct = samples[tuple(slice(None) if stride else slice(1) for stride in samples.stride())]
        return distinct.to(device).expand(samples.shape)

    return noise if device.type == "cpu" else NoiseSource(draw)


def payload_bytes(payload: Payload, copies: int = 1) -> int:
    """Return the bytes per worker of the encoded tensors ``payload``, which hold the data of ``copies`` workers."""
    total = sum(part.numel() * part.element_size() for part in payload)
    assert total % copies == 0, "stacked workers have equal payloads"
    return total // copies


class Cast(Codec):
    """Base class for codecs that only change the dtype.

    Attributes:
        accumulate: The precision of the additions in an all-reduce or reduce-scatter. With ``run``, the inputs are
            cast back to the model's dtype and then added. With ``wire``, each partial sum is rounded to the sent dtype.
            Additions follow a pairwise tree over the ranks; a ring would round differently.
    """

    accumulate: Literal["run", "wire"] = "run"

    dtype: ClassVar[torch.dtype]
    reduction: ClassVar[Literal["sum", "two_shot", "gather"]] = "sum"
    pointwise: ClassVar[bool] = True

    def lossless(self, dtype: torch.dtype) -> bool:
        return _promote_types(self.dtype, dtype) == self.dtype

    def sum_dtype(self, dtype: torch.dtype) -> torch.dtype:
        return dtype if self.accumulate == "run" or self.lossless(dtype) else self.dtype

    def encode(self, x: Tensor, noise: Noise) -> Payload:
        return (x.to(self.dtype),)

    def decode(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        return payload[0].to(dtype)


codecs: Registry[type[Codec]] = Registry("codec", usage="a codec: set it under wire, or in compression.replicas.groups")


def codec_named(text: str) -> Codec:
    """Create a codec from its name or the import path of a class or instance, with optional settings in parentheses.

    Examples are ``fp32``, ``int8(bucket=256)`` and ``path/to/file.py:MyCodec(levels=3)``.

    Raises:
        InputError: If the name or a setting is unknown, or the path does not refer to a codec.

    >>> codec_named("bf16") == codec_named("bf16(accumulate=run)")
    True
    """
    name, settings = parse_call("codec", text)
    entry: Any = codecs.get(name)
    if isinstance(entry, Codec) and not settings:
        return _check_signature(entry, text)
    if not (isinstance(entry, type) and issubclass(entry, Codec)):
        raise InputError(
            f"got codec {text!r}, which is {entry!r}; expected a subclass of simdist.codecs.Codec, or an "
            f"instance of one (without settings in parentheses)"
        )
    try:
        return _check_signature(entry(**settings), text)
    except ValidationError as error:
        raise InputError(f"got codec {text!r}: {describe_first_error(error, entry)}") from None


def _check_signature(codec: Codec, text: str) -> Codec:
    if list(inspect.signature(codec.encode).parameters) != ["x", "noise"]:
        raise InputError(
            f"got codec {text!r}, whose encode has the parameters {list(inspect.signature(codec.encode).parameters)}; "
            "expected encode(self, x, noise) and decode(self, payload, length, dtype, noise): use these signatures "
            "(noise is for stochastic rounding), and `reduction` instead of `linear`"
        )
    return codec
