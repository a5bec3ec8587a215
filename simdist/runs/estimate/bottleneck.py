"""What limits an estimate's step time, and which tensors load the links concerned.

The limit is found by retiming the step with one constraint removed at a time. Comparing link loads would be cheaper,
but a busy link does not delay the step if its transfers overlap with compute.

The tightest of the rates and the TCP window is credited with their joint saving. If directions or sites differ, their
four lowest rates are relieved in turn.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Protocol

from simdist.network import Star
from simdist.network.bottleneck_links import list_main_rates, scale_rates
from simdist.runs.estimate.retiming import RecordedPlan, change_network, retime_step
from simdist.runs.timing_builders import build_link_traffic
from simdist.scenario.link_rates import UNLIMITED_SPEED, UNLIMITED_WINDOW, get_other_rate_settings
from simdist.timing.shared_results import SharedResults

if TYPE_CHECKING:
    from simdist.communication.ledger import Ledger
    from simdist.scenario import Scenario

Limit = Literal["compute", "bandwidth", "window", "latency", "waiting"]

#: A step is compute-bound if less than this fraction of it is exposed communication.
MIN_EXPOSED_FRACTION = 0.1
#: Tensors with less than this fraction of a link's bytes are not listed.
MIN_TRAFFIC_FRACTION = 0.05
#: How many of the lowest rates are relieved in turn, and the fraction of a step below which a saving counts as none.
_MAX_RATES, _MIN_SAVING = 4, 1e-3
#: The part of a name after a layer index, and the suffix of a factor such as ``:P``.
_NAME_TAIL = re.compile(r"(?<=\.)\d+([.:].*)?$|:.*$")


class TimedSteps(RecordedPlan, Protocol):
    """The parts of a :class:`simdist.runs.estimate.core.RunEstimate` from which its bottleneck is found."""

    @property
    def scenario(self) -> Scenario: ...

    @property
    def steps(self) -> int: ...

    @property
    def ledger(self) -> Ledger: ...

    @property
    def largest_parameters(self) -> Mapping[str, tuple[str, ...]]: ...

    @property
    def step_seconds(self) -> float: ...

    @property
    def busy(self) -> Mapping[str, float]: ...

    @property
    def split(self) -> Mapping[str, float]: ...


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


@dataclass(frozen=True)
class Bottleneck:
    """What limits the step time.

    Attributes:
        limit: ``compute``; the ``bandwidth`` of a link; the TCP ``window``; ``latency``; or ``waiting`` for other
            workers, as in pipeline bubbles.
        link: the network setting that gives the rate of the limiting links, or else of the slowest links in use. None
            if no such link carries traffic.
        size: bytes per step on these links, summed over workers.
        traffic: the largest parts of ``size``, in descending order.
        rate: the rate of ``link`` that is meant, in bit/s, if the slow links differ by direction or site.
    """

    limit: Limit
    link: str | None
    size: float
    traffic: tuple[Traffic, ...]
    rate: float | None = None

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as plain data."""
        tensors = [
            {"tensors": part.tensors, "purpose": part.purpose, "axis": part.axis, "bytes_per_step": part.size}
            for part in self.traffic
        ]
        link = self.link and f"network.{self.link}"
        return {"limit": self.limit, "link": link, "bytes_per_step": self.size, "traffic": tensors}


def find_bottleneck(plan: TimedSteps, shared: SharedResults | None = None) -> Bottleneck:
    """Find what limits the step time of ``plan``, reusing the results in ``shared`` from its network at other rates."""
    shared = shared or SharedResults()

    def retime(scenario: Scenario, only_rates: bool = True) -> float:
        return retime_step(plan, scenario, shared if only_rates else SharedResults(shared.graphs))

    topology = plan.scenario.network
    rates = {"bandwidth": topology.bandwidth, **get_other_rate_settings(topology)}
    for key, by_site in rates.items():
        if isinstance(by_site, tuple):
            rates[key] = min((rate for rate in by_site if isinstance(rate, float)), default=None)
    # ``upload`` belongs to the links of ``bandwidth``, and ``speed`` selects all links, such as those of a file.
    keys = [key for key, rate in rates.items() if isinstance(rate, float) and key not in topology.bandwidth_overrides]
    network = topology.network(plan.scenario.workers)
    entries = plan.ledger.count_entries()
    group_tensors = cache(partial(_group_tensors, largest_parameters=plan.largest_parameters))

    @cache
    def count(key: str) -> Counter[tuple[str, str, str]]:
        links, sizes = build_link_traffic(plan.scenario, network, key), Counter[tuple[str, str, str]]()
        for entry, repeats in entries:
            tensors = group_tensors(entry.tensor)
            sizes[tensors, entry.purpose, entry.axis] += repeats * links.count(entry)
        return +sizes

    def list_used_links() -> Iterator[str]:
        used = False
        for key in filter(count, sorted(keys, key=rates.__getitem__)):
            used = True
            yield key
        if not used and count("speed"):
            yield "speed"

    limit, link = _find_limit(plan, list_used_links, retime)
    link = link or next(list_used_links(), None)
    sizes = count(link) if link else Counter()
    total = sum(sizes.values())
    parts = [(group, size) for group, size in sizes.most_common(3) if size >= MIN_TRAFFIC_FRACTION * total]
    traffic = tuple(Traffic(*group, size / plan.steps) for group, size in parts or sizes.most_common(1))
    rate = None
    if link == "bandwidth" and any(getattr(topology, key, None) for key in topology.bandwidth_overrides):
        link, rate = _find_limiting_rate(plan, retime if limit == "bandwidth" else None)
    return Bottleneck(limit, link, total / plan.steps, traffic, rate)


def _find_limiting_rate(plan: TimedSteps, retime: Callable[[Scenario], float] | None) -> tuple[str, float | None]:
    """Return the setting and rate, among directions and sites, whose relief saves the most time, or else the lowest."""
    scenario = plan.scenario
    keys = list_main_rates(scenario.network, scenario.workers)
    if list(keys.values()) == [["bandwidth"]]:
        return "bandwidth", None
    best, most = min(keys), _MIN_SAVING * plan.step_seconds
    if retime is not None and len(keys) > 1:
        for rate in list(keys)[:_MAX_RATES]:
            faster = change_network(scenario, **scale_rates(scenario.network, "bandwidth", UNLIMITED_SPEED, rate))
            if (saving := plan.step_seconds - retime(faster)) > most:
                best, most = rate, saving
            if most >= plan.split["exposed_comm_seconds"] / 2:
                break
    return keys[best][0], best


def _find_limit(
    plan: TimedSteps, list_links: Callable[[], Iterator[str]], retime: Callable[..., float]
) -> tuple[Limit, str | None]:
    """Return the constraint whose removal saves the most time, and its link setting if it is a bandwidth."""
    scenario, step, exposed = plan.scenario, plan.step_seconds, plan.split["exposed_comm_seconds"]
    if exposed <= MIN_EXPOSED_FRACTION * step:
        return "compute", None

    @cache
    def retime_instantly() -> float:
        return retime(scenario.model_copy(update={"network": Star(bandwidth=1e24, latency=0.0)}), only_rates=False)

    # If a pipeline's bubbles are most of the exposed time, no change of the network can save as much.
    mostly_waiting = plan.split["compute_seconds"] + exposed / 2
    if scenario.mesh.stages > 1 and (_bound_step_seconds(plan) > mostly_waiting or retime_instantly() > mostly_waiting):
        return "waiting", None
    savings: dict[tuple[Limit, str | None], float] = {}
    for key in list_links():
        faster = change_network(scenario, **scale_rates(scenario.network, key, UNLIMITED_SPEED))
        savings["bandwidth", key] = step - retime(faster)
        if savings["bandwidth", key] >= exposed / 2:
            return "bandwidth", key
    unlimited = change_network(scenario, window=UNLIMITED_WINDOW)
    savings["window", None] = step - retime(unlimited, only_rates=False)
    # Link rates and the window hide each other if they are close, so the tightest is credited with their joint saving.
    tightest = max(savings, key=savings.__getitem__)
    if savings[tightest] > exposed / 2:  # latency and waiting together are the rest
        return tightest
    unthrottled = retime(change_network(unlimited, speed=UNLIMITED_SPEED), only_rates=False)
    savings[tightest] = step - unthrottled
    if savings[tightest] > exposed / 2:
        return tightest
    savings["latency", None] = unthrottled - retime_instantly()
    savings["waiting", None] = retime_instantly() - plan.split["compute_seconds"]
    return max(savings, key=savings.__getitem__)


def _bound_step_seconds(plan: TimedSteps) -> float:
    """Return a lower bound on the step time on any network: the busiest worker's compute, if all are equally fast."""
    compute = plan.scenario.compute
    if compute.speeds or compute.groups or compute.stragglers:
        return 0.0
    return sum(plan.busy.values())


def _group_tensors(tensor: str, largest_parameters: Mapping[str, tuple[str, ...]]) -> str:
    """Return a short name for a ledger row's tensors, which the corresponding rows of other layers share.

    >>> _group_tensors("blocks.0.up.weight+blocks.1.up.weight:P", {}), _group_tensors("root", {"root": ("head.w",)})
    ('blocks.*', 'head.w')
    >>> _group_tensors("blocks.7:dispatch", {})
    'blocks.*'
    """
    names = (name for part in tensor.split("+") for name in largest_parameters.get(part, (part,)))
    groups = dict.fromkeys(_NAME_TAIL.sub(lambda tail: "" if tail[0][0] == ":" else "*", name) for name in names)
    return ", ".join([*list(groups)[:3], *["..."] * (len(groups) > 3)])
