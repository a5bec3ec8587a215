"""Division of a command line into names and values, without knowing the script's parser."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from simdist._src.runs.storage.arguments.plain_values import (
    SENSITIVE_LETTERS,
    consists_of_words,
    is_sensitive,
    is_short_word,
)

_OPTION = re.compile(r"--?[a-zA-Z][\w.-]*")
#: ``--name=``, or ``name=`` and ``+name=`` as in Hydra's overrides. A final ``=`` alone may be the padding of base64,
#: and ``a=1,b=2`` is a list.
_ASSIGNMENT = re.compile(r"(--?[a-zA-Z][\w.-]*)=|[+~]*([a-zA-Z_][\w./-]*)=(?=[^=])(?!.*,[\w.]+=)")
#: Stand-in names for the last word of ``--set password VALUE``, and of ``--login USER PASSWORD``. They hide a word, but
#: do not make it a credential, because it may as well be an ordinary positional argument.
_AFTER_SENSITIVE_WORD, _AFTER_SENSITIVE_VALUE = "login", "login_value"


class Argument(NamedTuple):
    """One word of a command line, which is ``prefix + value``.

    Attributes:
        prefix: the part that only names something, such as ``--lr=``, or all of ``--verbose``.
        value: the rest.
        name: what the value belongs to, in this word or an earlier one.
    """

    prefix: str
    value: str
    name: str


def parse_arguments(words: Sequence[str]) -> Iterator[Argument]:
    """Yield each word in parts. A word is taken for a name only if it reads like one, and otherwise for a value.

    >>> [*map(tuple, parse_arguments(["--lr", "1", "-tabc", "a.b=c"]))]
    [('--lr', '', ''), ('', '1', '--lr'), ('-t', 'abc', 't'), ('a.b=', 'c', 'a.b')]
    """
    name, is_first = "", False
    for word in words:
        # The value of ``--password`` may look like an assignment, or start with a dash.
        expects_secret = is_first and is_sensitive(name)
        is_value = expects_secret and not re.fullmatch(r"--.*|-\w", word, re.DOTALL)
        argument = None if is_value else _parse_name(word, is_strict=expects_secret)
        if argument is None:
            # After a switch such as ``--use_auth_token``, a word with two dashes is more likely the next option.
            yield Argument("", word, _AFTER_SENSITIVE_WORD if expects_secret and not is_value else name)
            if is_sensitive(word):
                name = _AFTER_SENSITIVE_WORD
            else:
                name = _AFTER_SENSITIVE_VALUE if is_sensitive(name) or name == _AFTER_SENSITIVE_VALUE else ""
            is_first = False
        else:
            yield argument
            is_first = "=" not in word
            name = word if is_first else ""


def _parse_name(word: str, is_strict: bool) -> Argument | None:
    """Return the parts of a word that starts with a name, or else None. ``is_strict`` allows only short words."""
    assignment = _ASSIGNMENT.match(word)
    if not (assignment or _OPTION.fullmatch(word)):
        return None
    prefix, name = (assignment[0], assignment[1] or assignment[2]) if assignment else (word, word)
    if re.match(r"-\w\w", name) and _may_have_attached_value(name):
        return Argument(word[:2], word[2:], word[1])
    if not consists_of_words(name) or (is_strict and not all(map(is_short_word, re.split(r"[-_.]", name)))):
        return None
    return Argument(prefix, word[len(prefix) :], name if assignment else "")


def _may_have_attached_value(name: str) -> bool:
    """Return whether to read a word with one dash as ``-pVALUE``, and not as a long name such as ``-batch_size``."""
    if name in ("-password", "-token", "-key"):
        return False
    return name[1].lower() in SENSITIVE_LETTERS or not all(map(is_short_word, name[2:].split("_")))
