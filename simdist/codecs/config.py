"""The type of a setting that names a codec."""

from simdist._src.worker.codecs.config import CodecName

__all__ = ["CodecName"]
