"""Codecs: pure functions that encode tensors into payloads and decode them again, registered by name.

To add a built-in codec, create a module in this package and list it below. It is imported when it is first used.
"""

from simdist.codecs.bit_packing import pack, unpack
from simdist.codecs.casts import native
from simdist.codecs.codec import (
    Cast,
    Codec,
    Messages,
    Noise,
    Payload,
    codec_named,
    codecs,
    decoding,
    encoding,
    payload_bytes,
    silent,
)
from simdist.codecs.passthrough import Packed, from_bytes, to_bytes
from simdist.codecs.variable_length import VariableLengthCodec
from simdist.settings.registry import export_lazily

__all__ = [
    "Cast",
    "Codec",
    "Messages",
    "Noise",
    "Packed",
    "Payload",
    "VariableLengthCodec",
    "codec_named",
    "codecs",
    "decoding",
    "encoding",
    "from_bytes",
    "native",
    "pack",
    "payload_bytes",
    "silent",
    "to_bytes",
    "unpack",
]

_CODECS = {
    "fp32": "simdist.codecs.casts:Float32",
    "bf16": "simdist.codecs.casts:BFloat16",
    "fp16": "simdist.codecs.casts:Float16",
    "fp64": "simdist.codecs.casts:Float64",
    "fedzip": "simdist.codecs.fedzip:FedZipCodec",
    "fp4_e3m0": "simdist.codecs.float4:Float4",
    "fp8_e4m3": "simdist.codecs.float8:Float8E4M3",
    "fp8_e5m2": "simdist.codecs.float8:Float8E5M2",
    "int8": "simdist.codecs.integers:Int8",
    "int4": "simdist.codecs.integers:Int4",
    "int16": "simdist.codecs.integers:Int16",
    "minmax": "simdist.codecs.minmax:MinMax",
    "natural": "simdist.codecs.natural:Natural",
    "qsdp": "simdist.codecs.shifted_lattice:ShiftedLattice",
    "sign": "simdist.codecs.sign:Sign",
    "topk": "simdist.codecs.sparse:TopK",
    "randk": "simdist.codecs.sparse:RandomK",
    "sparseloco": "simdist.codecs.sparseloco:SparseLoCo",
    "threshold": "simdist.codecs.threshold:Threshold",
}

codecs.declare_lazily(_CODECS)
export_lazily(__name__, [])
