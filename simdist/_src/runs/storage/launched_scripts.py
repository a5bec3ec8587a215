"""Descriptions of the script in a run folder from ``simdist launch``. The script is never read or imported."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from pathlib import PurePath
from typing import Any

from simdist._src.base.settings.units import format_size
from simdist._src.base.url_redaction import redact
from simdist._src.worker.program.mesh_shape import parse_axis

#: Number of hexadecimal digits of a script's hash that identify its version in comparisons.
_VERSION_DIGITS = 8
_OPTION = re.compile(r"--?[^\W\d]")


def is_launched(scenario: Mapping[str, Any]) -> bool:
    """Return whether the contents of a ``scenario.yaml`` describe a launched script."""
    return scenario.get("launch") is not None


def add_script_version(scenario: Mapping[str, Any], environment: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings with the script's hash as ``launch.version``, so that an edited script is another method."""
    digest = environment.get("script_sha256")
    return {**scenario, "launch": {**scenario["launch"], "version": digest and str(digest)[:_VERSION_DIGITS]}}


def format_words(words: Sequence[str]) -> str:
    r"""Join words as in a shell command, on one line and without control characters or the credentials of URLs.

    >>> print(format_words(["train.py", "--name", "a b\n"]))
    train.py --name 'a b\n'
    """
    text = shlex.join(map(redact, words))
    return "".join(letter if letter.isprintable() else repr(letter)[1:-1] for letter in text)


def format_script(settings: Mapping[str, Any], args: Sequence[str] = ()) -> str:
    """Return the script's file or module name followed by ``args``, given settings by dotted key; else ``""``."""
    script = settings.get("launch.script")
    return "" if script is None else format_words([PurePath(script).name, *args])


def find_distinct_arguments(settings: Mapping[str, Any], everyone: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return a run's arguments without the options that all runs of a script with the same name share.

    >>> runs = [{"launch.script": "a.py", "launch.args": ["--steps", "9", "--lr", lr]} for lr in ("1", "9")]
    >>> find_distinct_arguments(runs[1], runs)
    ['--lr', '9']
    """
    others = [_split_options(words) for words in everyone if format_script(words) == format_script(settings)]
    return [
        word for option in _split_options(settings) if any(option not in words for words in others) for word in option
    ]


def _split_options(settings: Mapping[str, Any]) -> list[list[str]]:
    """Split the arguments into options with their values, and positional arguments."""
    options: list[list[str]] = []
    for word in settings.get("launch.args") or ():
        is_value = options and _OPTION.match(options[-1][0]) and "=" not in options[-1][0] and not _OPTION.match(word)
        if is_value:
            options[-1].append(word)
        else:
            options.append([word])
    return options


def describe_memory_shortage(summary: Mapping[str, Any]) -> list[str]:
    """Return a note if the script of a launch with ``--shapes-only`` reserves more memory than its device has."""
    memory = summary.get("peak_memory") or {}
    if not (device := memory.get("device_bytes")) or memory["reserved_bytes"] <= device:
        return []
    needed = format_size(memory["reserved_bytes"], digits=3)
    return [f"does not fit in memory ({needed} reserved of {format_size(device)} per worker)"]


def merge_groups(axis: str) -> str:
    """Return the same name for all process groups of one size, which the ledger lists by their ranks.

    >>> merge_groups("workers[0,2]"), merge_groups("workers")
    ('groups of 2', 'workers')
    """
    ranks = parse_axis(axis)[1]
    return axis if ranks is None else f"groups of {len(ranks)}"
