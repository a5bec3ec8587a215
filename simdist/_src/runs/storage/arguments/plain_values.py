"""Which values of a script's arguments are plainly harmless, and so may be written and shared.

A value is harmless only if it has a known form. Its name can widen or narrow the forms, but a name that is not listed
here never makes a token, URL, login or sentence visible.
"""

from __future__ import annotations

import json
import os
import re

from simdist._src.base.url_redaction import MASK

#: Names under which a password can have the form of a word or a number, in the form that ``normalize_name`` gives them.
_SENSITIVE = (
    r"[a-z]*(token|key|pass|password|passwd|passphrase|passcode|pwd?|secrets?|signature|credentials?)(_?id)?"
    r"|o?auth|authorization|bearer|basic|jwt|hmac|sig|sas|delegation|pin|t?otp|psk|creds?|login|cookies?|session|header"
    r"|salt|licen[sc]e|(access|auth)_code|launch_args"
)
_SENSITIVE_END = re.compile(rf"(^|_)({_SENSITIVE})$")
_SENSITIVE_PART = re.compile(rf"(^|_)({_SENSITIVE})(_|$)")
#: The letters of ``-p PASSWORD``, ``-t TOKEN``, ``-k KEY`` and ``-u LOGIN``.
SENSITIVE_LETTERS = frozenset("ptku")
#: Terms of modeling that contain a sensitive word.
_MODELING_TERM = re.compile(
    r"(?<![a-z])((bos|eos|eod|eot|pad|unk|sep|cls|mask|class|special|start|end|stop|per)_?token"
    r"|(text|json|label|input|output|target|content|prompt|image|column|metric|sort)_key"
    r"|(forward|backward|single|two|multi)_pass)(?![a-z])"
)
#: Names that describe the model, the data or the training, whose values are often long.
_DESCRIPTIVE = re.compile(
    r"(^|_)(model|arch|architecture|backbone|net|tokenizer|data|dataset|corpus|task|config|input|output|out|save|load"
    r"|checkpoint|dir|path|file|folder|optimizer|opt|scheduler|schedule|criterion|type)(_|$)"
)
#: Names whose short words may end in digits, as ``llama3`` does, and names of numbers that may be long.
_LABEL = re.compile(r"(^|_)(name|run|tag|variant|flavor|experiment|project)$")
_QUANTITY = re.compile(r"(^|_)(size|seed|steps|tokens|samples)$")

_SWITCH = re.compile(r"true|false|none|null|-{0,2}", re.IGNORECASE)
_DEVICE_OR_SPECIAL_TOKEN = re.compile(r"cuda:\d{1,2}|<[|/]?[a-z_]{1,15}\|?>")
_NUMBER = re.compile(r"[-+]?(?=\.?\d)(?P<whole>[\d_]{0,20})(\.\d{0,20})?(e[-+]?\d{1,3})?", re.IGNORECASE)
#: ``gpt2``, ``8B``, ``AdamW``, ``RMSprop`` or ``fineweb10B``. Random strings change case and digits more often.
_WORD = re.compile(
    r"\d{0,6}|[a-z]{1,4}2[a-z]{1,4}|(\d{1,4}x?)?[A-Z]{0,5}[a-z]*([A-Z][a-z]{2,}){0,2}[A-Z]{0,2}(\d{1,4}[a-zA-Z]?)?"
)
#: Six consonants in a row, or a hexadecimal number.
_RANDOM = re.compile(r"[^aeiouy\d]{6}|^[\da-f]{8,}$", re.IGNORECASE)
#: The usual form of a password that somebody has made up, such as ``hunter2``.
_WORD_WITH_DIGITS = re.compile(r"(?<![a-z])(?!float)[a-z]{5,}(?<!bfloat)\d", re.IGNORECASE)
_LOCATION = re.compile(rf"file:|[a-z\d]+://({re.escape(MASK)}@)?")

#: The most significant digits, letters in a word, capitals and characters of a value under most names.
_MAX_DIGITS, _MAX_WORD, _MAX_CAPITALS, _MAX_LENGTH = 7, 12, 3, 16
#: The most letters in a word, and characters, of a name or of a value under a descriptive name.
_MAX_LONG_WORD, _MAX_LONG_LENGTH = 15, 200
#: The most characters of a list or a JSON object, which also bounds their depth.
_MAX_STRUCTURE = 200


def normalize_name(name: str) -> str:
    """Return the words of an option's name in lowercase, with underscores between them and without terms of modeling.

    >>> normalize_name("--hub.apiKey2"), normalize_name("pad_token_id")
    ('hub_api_key', 'term_id')
    """
    return _MODELING_TERM.sub("term", "_".join(re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+", name)).lower())


def is_sensitive(name: str) -> bool:
    """Return whether a name suggests that its value is a secret, whatever its form."""
    return bool(_SENSITIVE_END.search(normalize_name(name)))


def consists_of_words(text: str) -> bool:
    """Return whether a string is a name or path of readable words, such as ``meta-llama/Llama-3.2-1B``."""
    if len(text) > _MAX_LONG_LENGTH or MASK in text:
        return False
    words = re.split(r"[-_./~*+]", text)
    return all(len(x) <= _MAX_LONG_WORD and _WORD.fullmatch(x) and not _RANDOM.search(x) for x in words)


def is_short_word(text: str, is_label: bool = False) -> bool:
    """Return whether a string is one short word or a few, such as ``cosine`` or ``rand-m9-mstd0.5``."""
    is_short = len(text) <= _MAX_LENGTH and not re.search(rf"[a-zA-Z\d]{{{_MAX_WORD + 1}}}", text)
    is_cased = text.isupper() or sum(map(str.isupper, text)) <= _MAX_CAPITALS
    return is_short and is_cased and consists_of_words(text) and (is_label or not _WORD_WITH_DIGITS.search(text))


def is_plain(value: str, name: str, directory: str | None) -> bool:
    """Return whether an argument's value is plainly harmless.

    Args:
        name: the option or key that the value belongs to, or ``""`` for a positional argument.
        directory: where relative paths start, or None to go by the form alone.

    >>> [is_plain(value, "--mode", ".") for value in ("3e-4", "cosine", "[0.9, 0.95]", "me:pw", "9f8a7c6e5d")]
    [True, True, True, False, False]
    """
    key = normalize_name(name)
    if _SWITCH.fullmatch(value):
        return True
    if _SENSITIVE_END.search(key):
        return False
    path = os.path.expanduser(value) if value.startswith("~/") else value
    if directory is not None and os.path.exists(os.path.join(directory, path)):
        return True
    if number := _NUMBER.fullmatch(value):
        whole = number["whole"].replace("_", "")
        if key in SENSITIVE_LETTERS:
            return len(whole) < 4  # shorter than a PIN
        return bool(_QUANTITY.search(key)) or len(whole.rstrip("0")) <= _MAX_DIGITS
    if key in SENSITIVE_LETTERS or _SENSITIVE_PART.search(key):
        return False
    if _DEVICE_OR_SPECIAL_TOKEN.fullmatch(value):
        return True
    if (items := _split_structure(value, name)) is not None:
        # In ``[--password, VALUE]``, an item names the next one.
        names_secret = any(is_sensitive(item) for _, item in items[:-1])
        return not names_secret and all(
            consists_of_words(item_name) and is_plain(x, item_name, directory) for item_name, x in items
        )
    if not _DESCRIPTIVE.search(key):
        return is_short_word(value, is_label=bool(_LABEL.search(key)))
    if location := _LOCATION.match(value):
        path = value[location.end() :]
        return consists_of_words(path) and not _WORD_WITH_DIGITS.search(path.rpartition("/")[2])
    return consists_of_words(value)


def _split_structure(value: str, name: str) -> list[tuple[str, str]] | None:
    """Return the names and values in a list, a JSON object or ``a=1,b=2``, or None for any other string."""
    if len(value) > _MAX_STRUCTURE:
        return None
    if value.startswith("{"):
        try:
            pairs = json.loads(value, object_pairs_hook=_reject_repeated_keys)
        except ValueError:
            return None
        return [(key, item if isinstance(item, str) else json.dumps(item)) for key, item in pairs.items()]
    inner = value[1:-1] if value[:1] + value[-1:] in ("[]", "()") else value
    parts = [re.fullmatch(r"""\s*(?:([\w.]+)=)?['"]?(.*?)['"]?\s*""", part, re.DOTALL) for part in inner.split(",")]
    items = [(part[1] or name, part[2]) for part in parts if part]
    return None if items == [(name, value)] else items


def _reject_repeated_keys(pairs: list[tuple[str, object]]) -> dict[str, object]:
    if len(dict(pairs)) < len(pairs):
        raise ValueError("the first value of a repeated key would go unchecked")
    return dict(pairs)
