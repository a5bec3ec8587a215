"""The form of a script's arguments that is written and shared.

A plain value stays. A named credential becomes ``***``. Any other value becomes a *reference*: ``***`` and its digest
in the user's private store, which tells runs apart without revealing the value.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from simdist._src.base.url_redaction import MASK, mask_copies, redact_secrets
from simdist._src.runs.storage.arguments.credentials import drop_credentials, find_credentials
from simdist._src.runs.storage.arguments.parsing import Argument, parse_arguments
from simdist._src.runs.storage.arguments.plain_values import is_plain
from simdist._src.runs.storage.arguments.store import DIGITS, compute_digest, has_entry

#: A reference ends its word, after any name.
REFERENCE = re.compile(rf"(?P<prefix>(-\w|[\w./+~-]+=)?){re.escape(MASK)}(?P<digest>[0-9a-f]{{{DIGITS}}})")
#: Shorter strings occur in any message by chance.
_MIN_COPY_LENGTH = 4


def mask_arguments(words: Sequence[str], directory: str) -> tuple[list[str], list[str]]:
    """Return the arguments of a script that runs in ``directory`` as they may be shared, and the referenced values."""
    masked, values = [], []
    for word, (prefix, value, name) in zip(words, parse_arguments(words), strict=True):
        value = drop_credentials(value, name)
        if REFERENCE.fullmatch(word):
            masked.append(word)
        # A stored value stays masked, or else an output path would change its form once the first launch has made it.
        elif value == MASK or (is_plain(value, name, directory) and not _is_stored_path(value, name)):
            masked.append(prefix + value)
        else:
            masked.append(prefix + MASK + compute_digest(value))
            values.append(value)
    return masked, values


def mask_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the contents of a file of settings, which need not be valid, with a script's arguments masked."""
    script = settings.get("launch")
    if not isinstance(script, Mapping) or not isinstance(script.get("args"), list | tuple):
        return dict(settings)
    masked, _ = mask_arguments([*map(str, script["args"])], str(script.get("directory", ".")))
    return {**settings, "launch": {**script, "args": masked}}


def mask_command(words: Sequence[str]) -> list[str]:
    """Return a program and its arguments, such as ``sys.argv``, with ``***`` for every value that is not plain.

    >>> mask_command(["train.py", "--lr=0.1", "--mode", "fast", "-t", "abc", "me:abc"])
    ['train.py', '--lr=0.1', '--mode', 'fast', '-t', '***', '***']
    """
    arguments = ((prefix, drop_credentials(value, name), name) for prefix, value, name in parse_arguments(words[1:]))
    return [
        *words[:1],
        *(prefix + (value if is_plain(value, name, ".") else MASK) for prefix, value, name in arguments),
    ]


def mask_argument_copies(text: str, words: Sequence[str], masked: Sequence[str]) -> str:
    """Mask what ``masked`` hides of the arguments ``words`` in a string, such as the script's exception."""
    arguments = zip(parse_arguments(words), words, masked, strict=True)
    hidden = [argument for argument, word, shown in arguments if word != shown]
    for argument in hidden:
        text = mask_copies(text, {argument.value, repr(argument.value)[1:-1]})
        text = redact_secrets(text, argument.value)
    return mask_copies(
        text, {part for secret in hidden for part in _split_value(secret) if len(part) >= _MIN_COPY_LENGTH}
    )


def _is_stored_path(value: str, name: str) -> bool:
    return not is_plain(value, name, None) and has_entry(value)


def _split_value(argument: Argument) -> Iterator[str]:
    """Yield the parts of a masked value that a script may print alone."""
    value = argument.value
    yield from (value[span] for span in find_credentials(value, argument.name))
    yield value.rpartition(":")[2].strip()
    for separators in (r"""[\s,;:=@&?'"{}\[\]]""", r"""[\s,;:=@&?'"{}\[\]/]"""):
        yield from (part for part in re.split(separators, value) if not is_plain(part, "", None))
