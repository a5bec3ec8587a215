"""The user's private store of masked values: ``simdist/arguments`` under ``$XDG_STATE_HOME`` or ``~/.local/state``.

Each entry is a file with mode 0600, named by an HMAC of its contents under the random key in the same folder. Equal
values thus have equal digests, but nobody without the key can test a guess against one. This is not in the cache, which
is pruned, and which CI systems and containers often share.
"""

from __future__ import annotations

import hmac
import os
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Literal

#: Digests depend on the kind, so that no value of an argument can pose as a command that the user has launched.
Kind = Literal["value", "command"]

#: Hexadecimal digits of a digest.
DIGITS = 12
_KEY_BYTES = 32
#: Keeps digests apart, for the life of this process, where the store has no key.
_TEMPORARY_KEY = os.urandom(_KEY_BYTES)


def get_store_folder() -> Path:
    """Return the folder of the store, which need not exist yet."""
    return Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"), "simdist", "arguments")


def compute_digest(text: str, kind: Kind = "value") -> str:
    """Return the name under which this user's store has, or would have, a string."""
    try:
        key = _load_key()
    except OSError:
        key = _TEMPORARY_KEY
    return hmac.new(key, _encode(f"{kind} {text}"), "sha256").hexdigest()[:DIGITS]


def save_entry(text: str, kind: Kind = "value") -> None:
    """Store a string under its digest; raise OSError if the store cannot be written."""
    _load_key()
    _create_file(get_store_folder() / compute_digest(text, kind), _encode(text))


def load_entry(digest: str, kind: Kind = "value") -> str | None:
    """Return the string with this digest, or None if the store lacks it or its file is damaged."""
    with suppress(OSError, UnicodeError):
        text = (get_store_folder() / digest).read_bytes().decode(errors="surrogatepass")
        return text if compute_digest(text, kind) == digest else None
    return None


def has_entry(text: str, kind: Kind = "value") -> bool:
    """Return whether a string was stored. This does not create the store."""
    return os.path.isdir(get_store_folder()) and load_entry(compute_digest(text, kind), kind) == text


def _encode(text: str) -> bytes:
    return text.encode(errors="surrogatepass")


def _load_key() -> bytes:
    file = get_store_folder() / "key"
    if not file.exists():
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=file.parent, buffering=0) as draft, suppress(FileExistsError):
            draft.write(os.urandom(_KEY_BYTES))
            os.link(draft.name, file)  # unlike a rename, this keeps the key of a launch that was faster
    if len(key := file.read_bytes()) != _KEY_BYTES:
        raise OSError(f"{file} is damaged")
    return key


def _create_file(file: Path, data: bytes) -> None:
    with tempfile.NamedTemporaryFile(dir=file.parent, delete_on_close=False) as draft:
        draft.write(data)
        draft.close()
        os.replace(draft.name, file)
