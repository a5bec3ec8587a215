"""Codecs, which encode tensors into payloads and decode them again."""

from simdist._src.base.settings.registry import export_lazily
from simdist._src.worker.codecs import (
    Cast,
    Codec,
    Noise,
    Payload,
    VariableLengthCodec,
    from_bytes,
    pack,
    to_bytes,
    unpack,
)

__all__ = ["Cast", "Codec", "Noise", "Payload", "VariableLengthCodec", "from_bytes", "pack", "to_bytes", "unpack"]

export_lazily(__name__)
