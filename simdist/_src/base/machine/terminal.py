"""Plain-text output that stays readable in a terminal and in a log file."""

from __future__ import annotations

import os
import re
import shutil
import sys
import textwrap

#: Maximum line length of prose, and the width assumed when output is piped.
WIDTH = 100
_UNBREAKABLE = re.compile(r"`[^`]+`|\d [kMGT]?(?:bit/s|B)\b")


def get_width() -> int:
    """Return the number of columns available to a table."""
    return shutil.get_terminal_size((WIDTH, 24)).columns


def get_prose_width() -> int:
    """Return the number of columns to which :func:`wrap` fills its lines."""
    return get_width() if "COLUMNS" in os.environ else min(WIDTH, get_width())


def wrap(text: str, indent: str = "") -> str:
    """Wrap text without splitting paths, quoted commands or quantities; ``indent`` prefixes continuation lines."""
    width = get_prose_width()
    wrapper = textwrap.TextWrapper(width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)
    protected = _UNBREAKABLE.sub(lambda match: match[0].replace(" ", "\0"), text)
    return "\n".join(map(wrapper.fill, protected.split("\n"))).replace("\0", " ")


def print_notice(text: str) -> None:
    """Print a status message to stderr."""
    print(f"simdist: {text}", file=sys.stderr)
