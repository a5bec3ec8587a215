"""Credentials that a script's arguments name as such. They are stored nowhere, and do not tell runs apart.

This decides nothing about what is shown: a credential that is missed here is still masked, unless it is a plain value.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from simdist._src.base.url_redaction import MASK, is_redacted, redact
from simdist._src.runs.storage.arguments.plain_values import consists_of_words, is_plain, is_sensitive, normalize_name

_CREDENTIAL_NAME = re.compile(
    r".*(password|passwd|passphrase|secret|credentials?|authorization)|(.*_)?(pwd|jwt|auth)|token|pass"
    r"|(.*_)?(api|access|auth|account|secret|private|hf|hub|wandb|db)_?(token|key|pass)(_?id)?"
)
#: What a service issues. Under a name such as ``--dataset_key``, only this form is a credential.
_ISSUED_KEY = re.compile(r"[\w+/=.~-]{16,}")
#: The start of ``name=value``, ``name: value`` or ``--name value`` within one argument, as in JSON or a header.
_INNER_NAME = re.compile(r"""(?<![\w.-])(?P<option>--)?(?P<name>\w[\w.-]*+)(?:['"]?[=:] *|(?(option) +(?!--)|(?!)))""")
_VALUE = re.compile(r"""['"]?(?:(?:Bearer|Basic|Token) +)?([^\s,&\]}'"]+)""", re.IGNORECASE)


def find_credentials(value: str, name: str) -> Iterator[slice]:
    """Yield the position of each named credential in the value of the option ``name``."""
    for field_name, span in _find_named_values(value, name):
        key, text = normalize_name(field_name), value[span]
        is_issued = key.endswith(("token", "key")) and _ISSUED_KEY.fullmatch(text) and not consists_of_words(text)
        if is_issued or (_CREDENTIAL_NAME.fullmatch(key) and not is_plain(text, field_name, None)):
            yield span


def drop_credentials(value: str, name: str) -> str:
    """Return the value of the option ``name`` with a mask for each named credential, also in URLs.

    >>> drop_credentials("Authorization: Bearer abc", "--header"), drop_credentials("a b", "--password")
    ('Authorization: Bearer ***', '***')
    """
    value = redact(value)
    parts, end = [], 0
    for span in find_credentials(value, name):
        if span.start >= end:
            parts += [value[end : span.start], MASK]
            end = span.stop
    return "".join(parts) + value[end:]


def lacks_credentials(value: str, name: str) -> bool:
    """Return whether a mask stands for a credential in a value. Other stars, as in a glob, are part of the value."""
    return is_redacted(value) or any(value[span] == MASK for _, span in _find_named_values(value, name))


def _find_named_values(value: str, name: str) -> Iterator[tuple[str, slice]]:
    """Yield each sensitive name with the position of its value, starting with the whole."""
    if is_sensitive(name):
        yield name, slice(0, len(value))
    end = 0
    for match in _INNER_NAME.finditer(value):
        if match.start() >= end and is_sensitive(match["name"]) and (found := _VALUE.match(value, match.end())):
            end = found.end()
            yield match["name"], slice(*found.span(1))
