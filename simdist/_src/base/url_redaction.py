"""Redaction of credentials in URLs.

Settings keep the full form in memory. Messages and files get the redacted one, which also identifies the resource when
runs are compared, so a renewed token does not make a different run.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import PurePath
from typing import Any
from urllib.parse import quote, unquote

MASK = "***"
#: Environment variable with whitespace-separated full URLs that stand in for their redacted forms.
URLS_VARIABLE = "SIMDIST_URLS"

# One slash is enough, because pathlib collapses the two of a URL.
_USER_INFO = re.compile(
    r"""
    (?<![a-z0-9])(?P<scheme>[a-z][a-z0-9]{1,31})://?
    (?P<user>
        [^\s/]+
        | [^\s/:\[]* : (?![/:] | \d+/) (?:(?!::|://)[^\s@])+  # a password with slashes, as in AWS secret keys
    )@
    """,
    re.IGNORECASE | re.VERBOSE,
)
#: Schemes in which ``a:b@c`` names a file or a revision.
_WITHOUT_LOGIN = ("file", "local", "git", "github", "hf", "zip", "tar")
_QUERY = re.compile(r"(?P<path>:/[^\s?]{0,2048}\?)(?P<query>(?:(?!::|,\w+:[:/])[^\s'\"`<>\\])*(?<![.,;:)\]}]))")
_SECRET_NAME = re.compile(
    r".*(token|secret|password|passwd|signature|credentials?|(api|access|account|secret|rl|[_-])key([_-]?id)?)"
    r"|key|sig|sas|pwd|pass|auth|authorization|jwt|hmac|delegation",
    re.IGNORECASE,
)
#: Parameters that change whenever a URL is signed again.
_VALIDITY_NAME = re.compile(r"(x-\w+-)?expires|x-\w+-date|policy|sk?[et]", re.IGNORECASE)

_remembered: dict[str, str] = {}


def redact(text: str) -> str:
    """Mask the credentials of every URL in a string.

    >>> redact("simplecache::sftp://me:pw@host/run and https://host/a.txt?v=2&token=abc")
    'simplecache::sftp://***@host/run and https://host/a.txt?v=2&token=***'
    """
    return _QUERY.sub(_mask_query, _USER_INFO.sub(_mask_user_info, text)) if ":/" in text else text


def redact_data(data: Any) -> Any:
    """Return nested plain data with the credentials masked in every string."""
    return _map_strings(data, redact)


def redact_secrets(text: str, url: str) -> str:
    """Mask the URL credentials in a third-party error message, as well as any bare copies of the secrets in ``url``."""
    secrets = {form for found in _find_secrets(url) for form in (found, unquote(found), quote(unquote(found), safe=""))}
    return mask_copies(redact(text), secrets)


def mask_copies(text: str, secrets: set[str]) -> str:
    """Mask each of ``secrets`` wherever it is not part of a longer word."""
    for secret in sorted(secrets - {""}, key=len, reverse=True):
        text = re.sub(rf"(?<![^\W_]){re.escape(secret)}(?![^\W_])", MASK, text)
    return text


def is_redacted(url: str) -> bool:
    """Return whether a URL has a mask in place of a credential."""
    return MASK in url and MASK in _find_secrets(url)


def remember_url(url: str) -> None:
    """Store a full URL in memory, so that this process can resume runs that saved only its redacted form."""
    if (redacted := redact(url)) != url:
        _remembered[redacted] = url


def restore_data(data: Any) -> Any:
    """Return a string or nested plain data with redacted URLs replaced by the full ones, where those are known.

    The whole URL must match, so a stored scenario cannot direct a credential to another host or path.
    """
    known = _remembered | {redact(url): url for url in os.environ.get(URLS_VARIABLE, "").split()}
    return _map_strings(data, lambda text: known.get(text, text)) if known else data


def _is_login(match: re.Match[str]) -> bool:
    scheme = match["scheme"].lower()
    # A name without a password is a token in HTTP, but a user or a container elsewhere.
    has_secret = ":" in match["user"] or match["user"] == MASK or scheme in ("http", "https")
    return has_secret and scheme not in _WITHOUT_LOGIN


def _mask_user_info(match: re.Match[str]) -> str:
    return f"{match.string[match.start() : match.start('user')]}{MASK}@" if _is_login(match) else match[0]


def _split_query(match: re.Match[str]) -> list[tuple[str, str, str]]:
    return [parameter.partition("=") for parameter in match["query"].split("&")]


def _mask_query(match: re.Match[str]) -> str:
    parameters = _split_query(match)
    if not any(_SECRET_NAME.fullmatch(name) for name, _, _ in parameters):
        return match[0]
    return match["path"] + "&".join(
        name + equals + (MASK if value and (_SECRET_NAME.fullmatch(name) or _VALIDITY_NAME.fullmatch(name)) else value)
        for name, equals, value in parameters
    )


def _find_secrets(url: str) -> Iterator[str]:
    for match in filter(_is_login, _USER_INFO.finditer(url)):
        user, _, password = match["user"].partition(":")
        yield password or user
        if "/" in password:  # urllib ends the host at the slash and reports what precedes it as an invalid port
            yield from password.split("/")
    for match in _QUERY.finditer(url):
        yield from (value for name, _, value in _split_query(match) if _SECRET_NAME.fullmatch(name))


def _map_strings(data: Any, convert: Callable[[str], str]) -> Any:
    if isinstance(data, str | PurePath):
        converted = convert(str(data))
        return data if converted == str(data) else converted
    if isinstance(data, Mapping):
        return {_map_strings(name, convert): _map_strings(value, convert) for name, value in data.items()}
    return type(data)(_map_strings(item, convert) for item in data) if type(data) in (list, tuple) else data
