"""Codecs: pure functions that encode tensors into payloads and decode them again, registered by name.

To add a built-in codec, create a module in this package and list it below. It is imported when it is first used.
"""

from simdist._src.worker.codecs.bit_packing import pack, unpack
from simdist._src.worker.codecs.casts import native
from simdist._src.worker.codecs.codec import (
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
from simdist._src.worker.codecs.passthrough import Packed, from_bytes, to_bytes
from simdist._src.worker.codecs.variable_length import VariableLengthCodec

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
    "fp32": "simdist._src.worker.codecs.casts:Float32",
    "bf16": "simdist._src.worker.codecs.casts:BFloat16",
    "fp16": "simdist._src.worker.codecs.casts:Float16",
    "fp64": "simdist._src.worker.codecs.casts:Float64",
    "fedzip": "simdist._src.worker.codecs.fedzip:FedZipCodec",
    "fp4_e3m0": "simdist._src.worker.codecs.float4:Float4",
    "fp8_e4m3": "simdist._src.worker.codecs.float8:Float8E4M3",
    "fp8_e5m2": "simdist._src.worker.codecs.float8:Float8E5M2",
    "int8": "simdist._src.worker.codecs.integers:Int8",
    "int4": "simdist._src.worker.codecs.integers:Int4",
    "int16": "simdist._src.worker.codecs.integers:Int16",
    "minmax": "simdist._src.worker.codecs.minmax:MinMax",
    "natural": "simdist._src.worker.codecs.natural:Natural",
    "qsdp": "simdist._src.worker.codecs.shifted_lattice:ShiftedLattice",
    "sign": "simdist._src.worker.codecs.sign:Sign",
    "topk": "simdist._src.worker.codecs.sparse:TopK",
    "randk": "simdist._src.worker.codecs.sparse:RandomK",
    "sparseloco": "simdist._src.worker.codecs.sparseloco:SparseLoCo",
    "threshold": "simdist._src.worker.codecs.threshold:Threshold",
}

codecs.declare_lazily(_CODECS)
