"""Parsing of ``compute.codec``, which sets whether payload encoding and decoding is estimated, free or measured.

Measured times come from a YAML or JSON file. Its keys are codec names as shown by ``simdist list codecs`` and the run's
communication log, with or without settings. Each entry maps element counts to durations. If every worker decodes n
messages, the elements of all n count::

    topk: {encode: {1e6: 0.3ms, 1e8: 8ms}, decode: {1e6: 20us, 1e8: 1.1ms}}
    int8(bucket=256): {encode: {1e8: 300us}}

Anything missing from the file is estimated from the device. ``python -m analysis.fidelity.measure_codecs`` writes such
a file.
"""

from __future__ import annotations

from collections.abc import Mapping
from difflib import get_close_matches
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError, suggest
from simdist._src.base.files.key_matching import canonicalize_keys, drop_remarks
from simdist._src.base.files.text_reader import read_text
from simdist._src.base.files.yaml_io import parse_yaml
from simdist._src.base.settings.units import parse_time
from simdist._src.clock.timing.compute.codec_times import FREE_CODEC_TIMES, CodecTimes, Measurements

CODEC_ESTIMATED = "priced"
#: Also shown in tables, next to results that assume free compression.
CODEC_FREE = "free"
CODEC_KEYWORDS = (CODEC_ESTIMATED, CODEC_FREE)
#: Similarity to a built-in codec name above which an unknown name is treated as a typo.
_TYPO_CUTOFF = 0.8
_DIRECTIONS = ("encode", "decode")
_EXPECTED = "expected codecs with encode and decode, such as topk: {encode: {1e6: 0.3ms, 1e8: 8ms}}"


def load_codec_times(chosen: str) -> CodecTimes | None:
    """Return the codec times selected by ``compute.codec``, or None to estimate them from the device.

    Raises:
        InputError: if the file is unreadable or malformed; the message names the file and key.
    """
    if chosen in CODEC_KEYWORDS:
        return FREE_CODEC_TIMES if chosen == CODEC_FREE else None
    data = parse_yaml(read_text(Path(chosen), "compute.codec", "YAML or JSON file, or the word priced or free"), chosen)
    if not isinstance(data, Mapping) or not drop_remarks(data):
        raise InputError(f"{chosen}: got {data!r}; {_EXPECTED}")
    measured: dict[tuple[str, str], Measurements] = {}
    for codec, directions in drop_remarks(data).items():
        name = _normalize_name(str(codec), chosen)
        if not isinstance(directions, Mapping) or not directions:
            raise InputError(f"{chosen}, {codec}: got {directions!r}; {_EXPECTED}")
        for direction, times in canonicalize_keys(drop_remarks(directions), _DIRECTIONS).items():
            if direction not in _DIRECTIONS:
                raise InputError(
                    f"{chosen}, {codec}: got an unknown key {direction!r}; {_EXPECTED}."
                    f"{suggest(str(direction), _DIRECTIONS)}"
                )
            measured[name, direction] = _parse_points(times, f"{chosen}, {codec}.{direction}")
    return CodecTimes(measured)


def _normalize_name(codec: str, chosen: str) -> str:
    """Normalize a codec name and its settings to the key used by :class:`CodecTimes`.

    A name that is not built in is assumed to be a user-defined codec; no user code is loaded to verify it.
    """
    from simdist._src.worker.codecs import codec_named, codecs  # imported lazily because it loads torch

    name = codec.partition("(")[0]
    if name not in codecs.names():
        matches = get_close_matches(name.lower(), codecs.names(), 1, _TYPO_CUTOFF)
        if matches or ":" in name:
            hint = (
                f"Did you mean {matches[0]!r}?"
                if matches
                else "Expected the codec's `name` from the ledger, not a path."
            )
            raise InputError(f"{chosen}, {codec}: got an unknown codec. {hint}")
        return codec
    try:
        label = codec_named(codec).label
    except InputError as error:
        raise InputError(f"{chosen}, {codec}: {error}") from error
    return f"{label}()" if "(" in codec and "(" not in label else label


def _parse_points(times: Any, where: str) -> Measurements:
    if not isinstance(times, Mapping) or not times:
        raise InputError(
            f"{where}: got {times!r}; expected element counts with durations, such as {{1e6: 0.3ms, 1e8: 8ms}}"
        )
    points = []
    for elements, time in times.items():
        try:
            count, seconds = float(elements), parse_time(time)
        except (TypeError, ValueError) as error:
            raise InputError(
                f"{where}: {error}; expected element counts with durations, such as {{1e6: 0.3ms}}"
            ) from error
        if not 0 < count < float("inf") or seconds < 0:
            raise InputError(
                f"{where}: got {elements!r}: {time!r}; expected a positive element count and zero or more seconds"
            )
        points.append((count, seconds))
    return tuple(sorted(points))
