"""Redaction of credentials in URLs and in command-line arguments.

Settings keep the full form in memory. Messages and files get the redacted one, which also identifies the resource when
runs are compared, so a renewed token does not make a different run.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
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

#: Further names of secrets on a command line. The last one gives a repeated launch its masked argument again.
_SECRET_ARGUMENT = re.compile(r".*([_.-](pass|pwd|auth|authorization|jwt|key)|passphrase)|launch\.args\.\d+", re.I)
#: Arguments that describe the model or the data, and so distinguish runs, although they end like the name of a secret.
_ORDINARY_ARGUMENT = re.compile(
    r"(.*[_.-])?((bos|eos|eod|eot|pad|unk|sep|cls|mask|class|special|start|end|stop|per)[_-]?token"
    r"|(text|json|label|input|output|target|content|prompt|image|column|metric|sort)[_-]key"
    r"|(forward|backward|single|two|multi)[_-]pass)",
    re.IGNORECASE,
)
_SWITCH = re.compile(r"true|false|none|null|", re.IGNORECASE)
_OPTION = re.compile(r"--.*|-\w", re.DOTALL)
#: ``--name value`` in a command, a printed list or a message.
_OPTION_IN_TEXT = re.compile(r"""(?<![\w-])--(?P<name>\w[\w.-]*)(?:=|['"]?(?:, *| +))""")
#: ``name=value`` or ``name: value`` within one argument, as in Hydra's overrides and in JSON.
_ASSIGNMENT = re.compile(r"""(?<![\w.-])-*(?P<name>\w[\w.-]*)(?:=|['"]?: *)""")
_QUOTED_VALUE = re.compile(r"""(?<=")[^"]*|(?<=')[^']*""")
_BARE_VALUE = re.compile(r"""[^\s,&\]}'"`]*""")
#: The keys under which settings and ``environment.json`` store a command line.
_COMMAND_KEYS = ("args", "launch.args", "command")

_remembered: dict[str, str] = {}


def redact(text: str) -> str:
    """Mask the credentials of every URL, and the values of options such as ``--hf_token``, in a string.

    >>> redact("simplecache::sftp://me:pw@host/run and https://host/a.txt?v=2&token=abc")
    'simplecache::sftp://***@host/run and https://host/a.txt?v=2&token=***'
    """
    if ":/" in text:
        text = _QUERY.sub(_mask_query, _USER_INFO.sub(_mask_user_info, text))
    return _mask_spans(text, _find_values(text, _OPTION_IN_TEXT)) if "--" in text else text


def redact_arguments(words: Sequence[str]) -> list[str]:
    """Mask the credentials in a command line.

    >>> redact_arguments(["--hf_token", "abc", "wandb.api_key=abc", "--eos_token", "</s>"])
    ['--hf_token', '***', 'wandb.api_key=***', '--eos_token', '</s>']
    """
    return [redact(_mask_spans(word, spans)) for word, spans in _find_argument_spans(words)]


def redact_data(data: Any) -> Any:
    """Return nested plain data with the credentials masked in every string and every command line."""
    return _map_strings(data, redact, redact_arguments)


def redact_secrets(text: str, url: str) -> str:
    """Mask the URL credentials in a third-party error message, as well as any bare copies of the secrets in ``url``."""
    secrets = {form for found in _find_secrets(url) for form in (found, unquote(found), quote(unquote(found), safe=""))}
    return _mask_copies(redact(text), secrets)


def redact_argument_copies(text: str, words: Sequence[str]) -> str:
    """Mask any bare copies of the secrets in the command line ``words``, such as those in a script's exception."""
    return _mask_copies(text, {word[span] for word, spans in _find_argument_spans(words) for span in spans})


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


def _is_secret_argument(name: str, value: str) -> bool:
    is_named = _SECRET_NAME.fullmatch(name) or _SECRET_ARGUMENT.fullmatch(name)
    return bool(is_named) and not (_ORDINARY_ARGUMENT.fullmatch(name) or _SWITCH.fullmatch(value))


def _find_argument_spans(words: Sequence[str]) -> Iterator[tuple[str, list[slice]]]:
    """Yield each argument with the positions of its secrets."""
    for previous, word in zip(["", *words], words, strict=False):
        option = re.fullmatch(r"--?([\w.-]+)", previous)
        assigned = re.fullmatch(r"[-+]*([\w.-]+)=(.*)", word, re.DOTALL)
        if option and not _OPTION.fullmatch(word) and _is_secret_argument(option[1], word):
            yield word, [slice(0, len(word))]
        elif assigned and _is_secret_argument(*assigned.groups()):
            yield word, [slice(*assigned.span(2))]
        else:
            # URLs have their own rules, under which a renewed signature gives the same masked form.
            plain = re.sub(r"(?<=:/)[^\s,'\"]*", lambda url: " " * len(url[0]), word)
            yield word, [*_find_values(plain, _ASSIGNMENT), *_find_values(plain, _OPTION_IN_TEXT)]


def _find_values(text: str, names: re.Pattern[str]) -> Iterator[slice]:
    """Yield the position of each secret that follows a match of ``names``, without its quotes."""
    for match in names.finditer(text):
        start = match.end()
        value = _QUOTED_VALUE.match(text, start + 1) or _BARE_VALUE.match(text, start)
        if value and not _OPTION.fullmatch(value[0]) and _is_secret_argument(match["name"], value[0]):
            yield slice(*value.span())


def _mask_spans(text: str, spans: Iterable[slice]) -> str:
    parts, end = [], 0
    for span in sorted(spans, key=lambda span: span.start):
        if span.start >= end:
            parts += [text[end : span.start], MASK]
        end = max(end, span.stop)
    return "".join(parts) + text[end:]


def _mask_copies(text: str, secrets: set[str]) -> str:
    for secret in sorted(secrets - {""}, key=len, reverse=True):
        text = re.sub(rf"(?<![^\W_]){re.escape(secret)}(?![^\W_])", MASK, text)
    return text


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


def _map_strings(
    data: Any, convert: Callable[[str], str], convert_command: Callable[[Sequence[str]], list[str]] | None = None
) -> Any:
    def visit(item: Any, key: object = None) -> Any:
        if isinstance(item, str | PurePath):
            converted = convert(str(item))
            return item if converted == str(item) else converted
        if isinstance(item, Mapping):
            return {visit(name): visit(value, name) for name, value in item.items()}
        if type(item) not in (list, tuple):
            return item
        if convert_command and key in _COMMAND_KEYS and all(isinstance(word, str) for word in item):
            return type(item)(convert_command(item))
        return type(item)(map(visit, item))

    return visit(data)
