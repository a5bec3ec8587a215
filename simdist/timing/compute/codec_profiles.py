"""``compute.codec``: whether encoding and decoding take time, or the times that were measured, from a file.

The file is YAML or JSON: codecs as ``simdist list codecs`` and the ledger call them, with their settings or without,
and the seconds of so many numbers. Of n messages that everybody decodes, the numbers of all count::

    topk: {encode: {1e6: 0.3ms, 1e8: 8ms}, decode: {1e6: 20us, 1e8: 1.1ms}}
    int8(bucket=256): {encode: {1e8: 300us}}

What a file does not name is priced as without one. ``python -m analysis.fidelity.measure_codecs`` writes such a file.
"""

from __future__ import annotations

from collections.abc import Mapping
from difflib import get_close_matches
from pathlib import Path
from typing import Any

from simdist.errors import InputError, suggest
from simdist.files.key_matching import drop_remarks, respell_keys
from simdist.files.text_reader import read_text
from simdist.files.yaml_io import parse
from simdist.timing.compute.codec_times import FREE, CodecTimes, Points
from simdist.units import parse_time

PRICED = "priced"
#: shown in tables beside what was reckoned so
FREE_OF_CHARGE = "free"
WORDS = (PRICED, FREE_OF_CHARGE)
#: how alike a name is that is taken for a mistake
_NEARLY = 0.8
_WAYS = ("encode", "decode")
_EXPECTED = "expected codecs with encode and decode, such as topk: {encode: {1e6: 0.3ms, 1e8: 8ms}}"


def codec_times(chosen: str) -> CodecTimes | None:
    """Return the times that ``compute.codec`` names; None: those that the device is reckoned to take.

    Raises:
        InputError: for a file that cannot be read or says something else, with file and key.
    """
    if chosen in WORDS:
        return FREE if chosen == FREE_OF_CHARGE else None
    data = parse(read_text(Path(chosen), "compute.codec", "YAML or JSON file, or the word priced or free"), chosen)
    if not isinstance(data, Mapping) or not drop_remarks(data):
        raise InputError(f"{chosen}: got {data!r}; {_EXPECTED}")
    measured: dict[tuple[str, str], Points] = {}
    for codec, ways in drop_remarks(data).items():
        name = _label(str(codec), chosen)
        if not isinstance(ways, Mapping) or not ways:
            raise InputError(f"{chosen}, {codec}: got {ways!r}; {_EXPECTED}")
        for way, times in respell_keys(drop_remarks(ways), _WAYS).items():
            if way not in _WAYS:
                raise InputError(
                    f"{chosen}, {codec}: got an unknown key {way!r}; {_EXPECTED}.{suggest(str(way), _WAYS)}"
                )
            measured[name, way] = _points(times, f"{chosen}, {codec}.{way}")
    return CodecTimes(measured)


def _label(codec: str, chosen: str) -> str:
    """Return a codec's name as :class:`CodecTimes` looks it up, however its settings are written.

    A name that is none of simdist's is taken for the user's own: no code is loaded to look.
    """
    from simdist.codecs import codec_named, codecs  # here, as they load torch

    name = codec.partition("(")[0]
    if name not in codecs.names():
        meant = get_close_matches(name.lower(), codecs.names(), 1, _NEARLY)
        if meant or ":" in name:
            hint = f"Did you mean {meant[0]!r}?" if meant else "Expected its `name`, as the ledger has it, not a path."
            raise InputError(f"{chosen}, {codec}: got an unknown codec. {hint}")
        return codec
    try:
        label = codec_named(codec).label
    except InputError as error:
        raise InputError(f"{chosen}, {codec}: {error}") from error
    return f"{label}()" if "(" in codec and "(" not in label else label


def _points(times: Any, where: str) -> Points:
    if not isinstance(times, Mapping) or not times:
        raise InputError(
            f"{where}: got {times!r}; expected numbers with their seconds, such as {{1e6: 0.3ms, 1e8: 8ms}}"
        )
    found = []
    for numbers, time in times.items():
        try:
            count, seconds = float(numbers), parse_time(time)
        except (TypeError, ValueError) as error:
            raise InputError(
                f"{where}: {error}; expected numbers with their seconds, such as {{1e6: 0.3ms}}"
            ) from error
        if not 0 < count < float("inf") or seconds < 0:
            raise InputError(f"{where}: got {numbers!r}: {time!r}; expected some numbers, and zero or more seconds")
        found.append((count, seconds))
    return tuple(sorted(found))
