"""What limits a step's time, and the words in which every command states it."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

Limit = Literal["compute", "bandwidth", "window", "buffer", "latency", "waiting"]

#: Tensors with less than this fraction of a link's bytes are not listed.
MIN_TRAFFIC_FRACTION = 0.05
#: Overlap or rounds are mentioned if the latencies that a step loses differ from its waits by more than this fraction.
_LATENCIES_TOLERANCE = 0.2
#: Fewer transfers per step are stated as the steps between them.
_RARE_TRANSFERS = 2 / 3
#: Beside another limit, a latency with a smaller share of the step gets no sentence.
_MIN_STATED_SHARE = 0.05
#: Other limits are not named if lifting them too saves less than this share of the step.
_MIN_JOINT_SHARE = 0.05
#: The part of a name after a layer index, and the suffix of a factor such as ``:P``.
_NAME_TAIL = re.compile(r"(?<=\.)\d+([.:].*)?$|:.*$")
#: The part of a stack's name in the ledger that counts the shards without a matrix.
_PADDING = re.compile(r"\+\d+ dummies")
_LABELS = {"window": "TCP window", "buffer": "NCCL buffer", "waiting": "idle workers"}


class Traffic(NamedTuple):
    """The transfers of one group of tensors for one purpose.

    Attributes:
        tensors: a parameter name, or a pattern such as ``blocks.*``.
        axis: the mesh axis of the collectives; empty for point-to-point messages.
        size: bytes per step, summed over workers.
    """

    tensors: str
    purpose: str
    axis: str
    size: float


class Latency(NamedTuple):
    """A latency that takes a large share of the step, and the transfers that wait for it.

    Attributes:
        setting: the network setting that causes at least half of it, and ``text`` the same with its value. None if no
            setting does, as with the links of a file or NCCL's fixed cost per collective.
        transfers, peak: the length of the longest chain of transfers that wait for it one after another: its mean per
            step, and the largest in one step. Transfers that wait at the same time count once.
        noun: ``collective``, ``message``, or ``transfer`` for both.
        latencies: the time that ``setting`` adds to a step, in multiples of what it adds to one message. A collective
            of several rounds raises it, and overlap with compute lowers it. None without a ``setting``.
    """

    setting: str | None
    text: str | None
    transfers: float
    peak: int
    noun: str
    latencies: float | None = None

    def describe_transfers(self) -> str:
        """Return a clause on how many transfers wait for it."""
        mean = _format_mean(self.transfers)
        if 0 < self.transfers < _RARE_TRANSFERS:
            who = f"{self.peak:,} {self.noun}s wait" if self.peak > 1 else f"1 {self.noun} waits"
            text = f"{who} for it every {_format_mean(max(1, self.peak) / self.transfers)} steps"
        else:
            text = f"{mean} {self.noun}s per step wait" if mean != "1" else f"1 {self.noun} per step waits"
            text += " for it" + " in turn" * (mean not in ("0", "1"))
            text += f", up to {self.peak:,} in one step" * (self.peak > 1.5 * self.transfers)
        if self.latencies is None or abs(self.latencies - self.transfers) <= _LATENCIES_TOLERANCE * self.transfers:
            return text
        if self.latencies < self.transfers:
            return f"{text}, partly hidden by overlap"
        return f"{text}, in several rounds of messages"


def _format_mean(count: float) -> str:
    return f"{count:,.0f}"


@dataclass(frozen=True)
class Bottleneck:
    """What limits the step time.

    Attributes:
        limit: ``compute``; the ``bandwidth`` of a link; the TCP ``window``; NCCL's ``buffer``; ``latency``; or
            ``waiting`` for other workers, as in pipeline bubbles.
        link: the network setting that gives the rate of the limiting links, or else of the slowest links in use. None
            if no such link carries traffic.
        size: bytes per step on these links, summed over workers.
        traffic: the largest parts of ``size``, in descending order.
        rate: the rate of ``link`` that is meant, in bit/s, if the slow links differ by direction or site.
        link_text: these links' setting with its value.
        shares: by limit, the fraction of the step that it takes. A limit that had no need to be measured is absent.
            With overlap, the shares may sum to more than 1.
        latency: set if latency is the limit or takes a large share besides.
        has_buffers: whether the limit is the window, but NCCL's buffer would keep most of its share.
        own_share: what lifting only the named links, window or buffer saves. None if the limit is another.
        partners: the limits that are almost as tight, and must be lifted too for the whole of ``shares``.
    """

    limit: Limit
    link: str | None
    size: float
    traffic: tuple[Traffic, ...]
    rate: float | None = None
    link_text: str = ""
    shares: Mapping[Limit, float] = field(default_factory=dict)
    latency: Latency | None = None
    has_buffers: bool = False
    own_share: float | None = None
    partners: tuple[str, ...] = ()

    @property
    def label(self) -> str:
        """A few words for a table cell, such as ``bandwidth + latency``."""
        has_both = self.latency is not None and self.limit not in ("compute", "latency")
        return _LABELS.get(self.limit, self.limit) + " + latency" * has_both

    @property
    def cause(self) -> str:
        """The limit with its setting, as a noun phrase, such as ``the links of network.upload=20Mbit/s``."""
        return self._name(self.limit)

    def describe(self, where: str = "") -> str:
        """Return the sentences on the limit, a large latency and a larger compute time, with their shares.

        Args:
            where: words that follow "Bottleneck", such as ``at 1Gbit/s``.
        """
        head = f"Bottleneck {where}".rstrip()
        share = self.shares[self.limit]
        own = share if self.own_share is None else self.own_share
        joint = f", and {share:.0%} together with {' and '.join(self.partners)}" * (share - own >= _MIN_JOINT_SHARE)
        sentences = [f"{head}: {self.cause}, {own:.0%} of the step{joint}."]
        if self.has_buffers:
            sentences.append(f"The next limit is {self._name('buffer')}.")
        if self.latency is not None and (self.limit == "latency" or self.shares["latency"] >= _MIN_STATED_SHARE):
            start = f"L{self._name('latency')[1:]} takes {self.shares['latency']:.0%}: "
            sentences.append(f"{start * (self.limit != 'latency')}{self.latency.describe_transfers()}.")
        # A step is compute-bound only with very little exposed communication, so compute can exceed the limit.
        if self.shares.get("compute", 0.0) > share:
            sentences.append(f"Compute takes {self.shares['compute']:.0%}.")
        return " ".join(sentences)

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as plain data."""
        tensors = [
            {"tensors": part.tensors, "purpose": part.purpose, "axis": part.axis, "bytes_per_step": part.size}
            for part in self.traffic
        ]
        latency = self.latency and {
            "setting": self.latency.setting and f"network.{self.latency.setting}",
            "transfers_per_step": self.latency.transfers,
            "max_transfers_per_step": self.latency.peak,
            "latencies_per_step": self.latency.latencies,
        }
        return {
            "limit": self.limit,
            "link": self.link and f"network.{self.link}",
            "bytes_per_step": self.size,
            "traffic": tensors,
            "shares": dict(self.shares),
            "own_share": self.shares[self.limit] if self.own_share is None else self.own_share,
            "latency": latency,
            "text": self.describe(),
        }

    def _name(self, limit: Limit) -> str:
        return {
            "compute": "compute",
            "bandwidth": f"the links of {self.link_text}",
            "window": "the TCP window (network.window, the bytes in flight per connection)",
            "buffer": "NCCL's buffer (network.collectives=nccl(buffer=SIZE), the bytes in flight per connection)",
            "latency": f"latency ({self.latency.text})" if self.latency and self.latency.text else "latency",
            "waiting": "workers waiting for each other, in pipeline bubbles or for slower workers",
        }[limit]


def list_largest_traffic(
    sizes: Mapping[tuple[str, str, str], int], steps: int, largest_parameters: Mapping[str, tuple[str, ...]]
) -> tuple[Traffic, ...]:
    """Return the largest groups of tensors, given the bytes of ``steps`` steps by (tensor, purpose, axis)."""
    groups = Counter[tuple[str, str, str]]()
    for (tensor, purpose, axis), size in sizes.items():
        groups[_group_tensors(tensor, largest_parameters), purpose, axis] += size
    parts = [(group, size) for group, size in groups.most_common(3) if size >= MIN_TRAFFIC_FRACTION * groups.total()]
    return tuple(Traffic(*group, size / steps) for group, size in parts or groups.most_common(1))


def _group_tensors(tensor: str, largest_parameters: Mapping[str, tuple[str, ...]]) -> str:
    """Return a short name for a ledger row's tensors, which the corresponding rows of other layers share.

    >>> _group_tensors("blocks.0.up.weight+blocks.1.up.weight:P", {}), _group_tensors("root", {"root": ("head.w",)})
    ('blocks.*', 'head.w')
    >>> _group_tensors("blocks.7:dispatch", {})
    'blocks.*'
    >>> _group_tensors("blocks.0.up.weight+3 dummies:P", {})
    'blocks.*'
    """
    parts = _PADDING.sub("", tensor).split("+")
    names = (name for part in parts for name in largest_parameters.get(part, (part,)))
    groups = dict.fromkeys(_NAME_TAIL.sub(lambda tail: "" if tail[0][0] == ":" else "*", name) for name in names)
    return ", ".join([*list(groups)[:3], *["..."] * (len(groups) > 3)])
