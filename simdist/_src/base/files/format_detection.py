"""Detection of binary file formats from a file's first bytes.

Libraries such as ``filetype`` are unsuitable for corpora: they take a text that starts with ``BMW`` for a bitmap, and
do not know NumPy or Parquet files.
"""

from __future__ import annotations

import re

#: Number of leading bytes needed for detection. The farthest signature, tar's, is at offset 257.
SIGNATURE_BYTES = 512

#: File signatures that almost never start a text file. Callers compare some of the descriptions.
_FORMATS = tuple(
    (re.compile(pattern, re.DOTALL), kind)
    for pattern, kind in (
        (rb"\x1f\x8b", "compressed by gzip"),
        (rb"BZh[1-9]1AY&SY", "compressed by bzip2"),
        (rb"\xfd7zXZ\0", "compressed by xz"),
        (rb"\x28\xb5\x2f\xfd", "compressed by zstd"),
        (rb"\x04\x22\x4d\x18", "compressed by lz4"),
        (rb"PK(\x03\x04|\x05\x06)", "a zip archive (as .npz, .docx, .xlsx and torch's .pt are)"),
        (rb"7z\xbc\xaf\x27\x1c", "a 7-zip archive"),
        (rb"Rar!\x1a\x07", "a RAR archive"),
        (rb".{257}ustar", "a tar archive"),
        (rb"\x93NUMPY", "a NumPy array file"),
        # PROTO opcode and version (pickletools). No text encoding has a control character after 0x80.
        (rb"\x80[\x02-\x05]", "a pickle"),
        # The first page header is a struct that starts with an i32 field (Thrift compact protocol).
        (rb"PAR1\x15", "a Parquet file"),
        (rb"ARROW1\0\0", "an Arrow file"),
        (rb"\x89HDF\r\n\x1a\n", "an HDF5 file"),
        (rb"SQLite format 3\0", "an SQLite database"),
        (rb"GGUF[\x01-\x09]\0", "a GGUF model"),
        (rb"MMIDIDX\0\0", "the index of a Megatron data set"),
        (rb"%PDF-", "a PDF document"),
        (rb"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1", "a legacy Microsoft Office document"),
        (rb"\x89PNG\r\n\x1a\n", "a PNG image"),
        (rb"\xff\xd8\xff", "a JPEG image"),
        (rb"GIF8[79]a", "a GIF image"),
        (rb"RIFF.{4}(WAVE|AVI |WEBP)|.{4}ftyp|OggS\0|ID3[\x02-\x04]|\x1aE\xdf\xa3", "an audio, video or image file"),
        (rb"wOFF|wOF2|OTTO\0|\0\x01\0{3}", "a font"),
        # Version-specific magic number, followed by flags (PEP 552).
        (rb".[\x0c-\x0f]\r\n[\0-\x03]\0{3}", "compiled Python"),
        (rb"\x7fELF", "a program (ELF)"),
        (rb"\xca\xfe\xba\xbe|[\xce\xcf]\xfa\xed\xfe", "a program (Mach-O or Java)"),
        (rb"\0asm", "a WebAssembly program"),
    )
)


def detect_binary_format(head: bytes) -> str | None:
    """Describe a file's binary format from its leading bytes; return None if no signature matches.

    >>> detect_binary_format(b"\\x1f\\x8b\\x08")
    'compressed by gzip'
    >>> detect_binary_format("naïve".encode("latin-1"))
    """
    return next((kind for pattern, kind in _FORMATS if pattern.match(head)), None)
