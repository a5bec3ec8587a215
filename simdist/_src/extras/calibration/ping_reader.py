"""A reader for the output of ping: iputils, BSD and macOS, BusyBox and Windows.

Windows and iputils translate their messages and units, so lines are recognized by their numbers and punctuation.
"""

from __future__ import annotations

import math
import re
import statistics
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from simdist._src.base.errors import InputError
from simdist._src.base.files.log_reader import separate_processes

#: Longer lines are not ping's.
_MAX_LINE = 1000
_NUMBER, _UNIT = r"\d{1,9}(?:[.,]\d{1,9})?", r"[^\s\d=<(.,/]{1,12}"
#: Any other unit is a translation of ms.
_SECONDS = {"s": 1.0, "sec": 1.0, **dict.fromkeys(("us", "usec", "µs", "μs"), 1e-6)}
_HEX = r"[\da-f]{1,4}"
_IPV6 = rf"(?:(?:{_HEX}:){{7}}|(?:{_HEX}(?::{_HEX}){{0,6}})?::(?:{_HEX}:){{0,6}}){_HEX}"
_ADDRESS = re.compile(rf"(?<![\w.])(?=[\da-f]{{0,4}}[.:])(?:(?:\d{{1,3}}\.){{3}}\d{{1,3}}|{_IPV6})(?!\w)", re.ASCII)
_ALIAS = re.compile(rf"(?<![\w.:%-])([\w.:%-]+)(?:\(\S{{1,255}})? ?[(\[]({_ADDRESS.pattern})[%)\]]", re.ASCII)
_START = re.compile(r"PING6?(?:\(\d+=| [^\s(]{1,255}(?: ?\(|: \d))")
_TITLE = re.compile(r"-- ?[^-\s].{0,300}--")
_TIME = re.compile(rf"([=<]) ?({_NUMBER}) ?(ms\b|{_UNIT}(?=\.? *(?:TTL|\(|$)))")
_REPLY = re.compile(r"(?:ttl|TTL|hlim|icmp_seq) ?=\d")
#: Windows prints no TTL for IPv6.
_IPV6_REPLY = re.compile(rf"(?<!\S){_IPV6}(?![\da-z])[^=<]{{0,60}}: [^=<:]{{1,20}}[=<][^=<]*$")
_UNIX_COUNTS = re.compile(
    rf"(?<![\d.])(\d{{1,9}})[^\d,，]{{0,60}}[,，]\D{{1,60}}(\d{{1,9}})\D[^%]{{0,100}}?(?:({_NUMBER}) ?%|%({_NUMBER}))"
)
_THREE = r"= ?(\d{1,9})[^\d=\n]{1,60}= ?(\d{1,9})[^\d=\n]{1,60}= ?(\d{1,9})"
_WINDOWS_COUNTS = re.compile(rf"{_THREE},? *(?:[(（][^%]{{0,40}}%|$)")
_UNIX_MEAN = re.compile(rf"= {_NUMBER}/({_NUMBER})/{_NUMBER}(?:/{_NUMBER}|/-?nan)? ?({_UNIT})")
_WINDOWS_MEAN = re.compile(rf"{_THREE} ?({_UNIT})")
_SIGNATURE = re.compile(
    rf"icmp_seq ?=|TTL=\d+ [^\s=]{{1,20}}={_NUMBER} ms|"
    rf"packets transmitted|rtt [^=\n]{{1,80}}{_UNIX_MEAN.pattern}|PING\S{{0,20}} .{{1,300}}\d+ data bytes"
    rf"|\) 56 ?\(84\)|[=<] ?\d{{1,9}} ?{_UNIT} TTL=\d|{_THREE},?\s*(?:\S{{1,100}} +)?[(（][^%\n]{{0,40}}%"
)
_ERROR = re.compile(r"^(?:ping6?: |connect: |Ping request could not find host).{0,200}", re.MULTILINE)


class Ping(NamedTuple):
    """One run of ping.

    Attributes:
        target: the host's name or address.
        round_trip: seconds; the median of the replies, the mean if only the summary was printed, or NaN if none came.
        sent, received: numbers of packets.
    """

    target: str
    round_trip: float
    sent: int
    received: int


@dataclass
class _Run:
    target: str
    sent: int
    received: int
    is_windows: bool
    seconds: list[float]


def is_ping_output(text: str, *, alone: bool) -> bool:
    """Return whether a text contains output of ping. An error counts only if it is ``alone``, without another tool."""
    return bool(_SIGNATURE.search(text) or (alone and (_ERROR.search(text) or _START.search(text))))


def parse_ping(text: str, where: str) -> list[Ping]:
    """Parse every run in a text; ``where`` names it in messages.

    Raises:
        InputError: if no run got a reply, or one is cut off or too fast for the resolution of its clock.
    """
    pings = []
    for run in _find_runs(separate_processes(text, _START), where):
        # Windows counts "Destination host unreachable" as received.
        if run.received == 0 or (run.is_windows and not run.seconds):
            pings.append(Ping(run.target, math.nan, run.sent, 0))
        elif not run.seconds and not text.endswith("\n"):
            raise _cut_off(where)
        elif not run.seconds:
            raise InputError(f"{where}: got no times for {run.target}; expected the output of `ping -c 20 HOST`")
        elif seconds := statistics.median(run.seconds):
            pings.append(Ping(run.target, seconds, run.sent, run.received))
        else:
            raise InputError(
                f"{where}: got round trips to {run.target} below the resolution of this ping (time<1ms); expected a "
                "ping that prints microseconds, as on Linux and macOS"
            )
    if not pings:
        error = _ERROR.search(text)
        got = f"ping's error {error[0].strip()!r}" if error else "ping output without replies or statistics"
        raise InputError(f"{where}: got {got}; expected the results of `ping -c 20 HOST`")
    if not any(ping.received for ping in pings):
        target, _, sent, _ = pings[0]
        raise InputError(f"{where}: got no reply from {target} to {sent} pings; expected a host that answers")
    return pings


def _find_runs(text: str, where: str) -> list[_Run]:
    """Return a run for each line of packet counts, with the earlier replies of the host that its title names."""
    runs: list[_Run] = []
    replies: dict[str, list[float]] = {}
    hosts: dict[str, tuple[str, str]] = {}  # name and address, by either
    title, has_summary = "", False
    for line in text.split("\n"):
        if not 0 < len(line) <= _MAX_LINE:
            continue
        if (time := _TIME.search(line)) and (_REPLY.search(line) or _IPV6_REPLY.search(line)):
            has_summary = False
            if "!)" not in line:  # a duplicate or damaged reply
                seconds = 0.0 if time[1] == "<" else _parse_seconds(time[2], time[3])
                replies.setdefault(_find_source(line.partition("=")[0]), []).append(seconds)
        elif counts := _parse_counts(line, title):
            words = [*re.findall(r"[\w.-]*\w", title, re.ASCII), *(addresses := _ADDRESS.findall(title))]
            named = [hosts.get(word, (word, word)) for word in words if word in hosts or word in addresses]
            name, address = named[-1] if named else (next(iter(replies), "") or title.strip(" -:") or "the host", "")
            # Replies come from other addresses after a broadcast, or from a host that has several.
            sources = [address] if address in replies else list(replies) if counts[1] else []
            runs.append(_Run(name, *counts, [seconds for source in sources for seconds in replies.pop(source)]))
            title = ""
        elif mean := _UNIX_MEAN.search(line) or _WINDOWS_MEAN.search(line):
            has_summary = True
            if runs and not runs[-1].seconds and runs[-1].is_windows == (mean.re is _WINDOWS_MEAN):
                runs[-1].seconds = [_parse_seconds(*mean.groups()[-2:])]
        elif alias := _ALIAS.search(line):
            hosts[alias[1]] = hosts.setdefault(alias[2], (alias[1], alias[2]))
        elif _TITLE.search(line) or (line.rstrip().endswith((":", "：")) and (not title or _ADDRESS.search(line))):
            title = line
    if replies and (not runs or not hosts.keys().isdisjoint(replies) or runs[-1].is_windows):
        if has_summary:
            raise InputError(f"{where}: got replies without packet counts; expected the output of `ping -c 20 HOST`")
        raise _cut_off(where)
    return runs


def _parse_counts(line: str, title: str) -> tuple[int, int, bool] | None:
    """Return packets sent and received, and whether Windows printed them, if the loss in the line agrees."""
    if (match := _WINDOWS_COUNTS.search(line)) and ("%" in line or (title and "--" not in title)):
        if 0 < int(match[1]) == int(match[2]) + int(match[3]):
            return int(match[1]), int(match[2]), True
    elif match := re.search(r"(?<!\d)(\d{1,9}) packets transmitted, (\d{1,9}) ", line):
        return int(match[1]), int(match[2]), False
    elif "--" in title and "%" in line and "=" not in line and (match := _UNIX_COUNTS.search(line)):
        sent, received, loss = int(match[1]), int(match[2]), float((match[3] or match[4]).replace(",", "."))
        if abs(100 * (sent - received) - loss * sent) < sent:
            return sent, received, False
    return None


@lru_cache(maxsize=64)
def _find_source(start: str) -> str:
    """Return the last address in the start of a reply, since a launcher's prefix may hold another."""
    return str(next(reversed(_ADDRESS.findall(start)), ""))


def _parse_seconds(number: str, unit: str) -> float:
    return float(number.replace(",", ".")) * _SECONDS.get(unit, 1e-3)


def _cut_off(where: str) -> InputError:
    return InputError(
        f"{where}: got ping output that is cut off before the end of its statistics; expected the complete output, "
        "such as that of `ping -c 20 HOST`"
    )
