"""The search for a recording's bottleneck, by replaying it with one constraint lifted at a time.

A constraint's share of the step is the time that lifting it saves. Comparing link loads would be cheaper, but a busy
link does not delay the step if its transfers overlap with compute. Only links that carry bytes are tried, the slowest
first, and the search ends once the exposed communication is accounted for.

Link rates and the TCP window hide each other if they are close, so the tighter of two gets their joint saving. The
result also has what lifting the named limit alone saves.

The replays cover the first steps whose mean compute time, exposed time and bytes are within 2% of the whole run's, or
come closest within the budget. A run that changed its mesh is replayed on the last mesh.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping
from dataclasses import replace
from functools import cached_property, partial
from itertools import islice
from typing import Any, ClassVar, NamedTuple

import numpy as np

from simdist._src.clock.communication.algorithms import Moves, Phase, Plan, collectives_named
from simdist._src.clock.communication.ledger import Ledger, LedgerEntry
from simdist._src.clock.network.bottleneck_links import list_main_rates
from simdist._src.clock.network.builtin_topologies.star import Star
from simdist._src.clock.network.flow_simulator import Route, WindowLimit
from simdist._src.clock.network.network import Network
from simdist._src.clock.network.relaxed_network import UNLIMITED_RATE, PrebuiltTopology, RelaxedNetwork
from simdist._src.clock.network.topology import Topology, find_links, scale_rates
from simdist._src.clock.timing.event.types import MeshGroups
from simdist._src.clock.timing.link_traffic import LinkTraffic
from simdist._src.clock.timing.shared_results import SharedResults
from simdist._src.runs.replay.bottleneck import Bottleneck, Latency, Limit, list_largest_traffic
from simdist._src.runs.replay.core import RoutingCache, replay
from simdist._src.runs.replay.recording import WORK_BUDGET, RecordedSteps, Replay, Sample
from simdist._src.runs.scenario.link_rates import (
    UNLIMITED_WINDOW,
    describe_latency,
    describe_links,
    describe_named_links,
    list_latency_keys,
    list_matrices,
    list_rate_keys,
)
from simdist._src.runs.scenario.timing_config import HasTimingConfig
from simdist._src.runs.storage.repetition import get_repetition
from simdist._src.runs.storage.schemas import Column
from simdist._src.runs.storage.steady_steps import SteadySteps
from simdist._src.runs.timing_builders import replace_conditions

#: A step is compute-bound if less than this fraction of it is exposed communication.
MIN_EXPOSED_FRACTION = 0.1
#: Latency is named besides another limit if it takes these fractions of the exposed communication and of the step.
MIN_LATENCY_OF_EXPOSED = 0.2
MIN_LATENCY_OF_STEP = 0.01
#: The fraction of the exposed communication that may remain unexplained.
_MAX_UNEXPLAINED = 0.15
#: The first steps stand for all if their mean compute time, exposed time and bytes differ by at most this fraction.
_SAMPLE_TOLERANCE = 0.02
#: The budget of one replay, of which a search needs about eight.
_REPLAY_BUDGET = WORK_BUDGET / 8
#: The fraction of a step below which a saving counts as none.
_MIN_SAVING = 1e-3
#: How many of the lowest rates of directions, sites or single links are lifted in turn.
_MAX_RATES = 4
#: The savings that are not those of a link rate, in the order in which they win a tie.
_OTHER_LIMITS: tuple[Limit, ...] = ("window", "buffer", "latency", "waiting")
_NO_DELAY = Route((), 0.0)
#: Waits are counted under a latency of at least this many times the run's duration, so that other times round to 0.
_CHAIN_LATENCY_FACTOR = 100

_Routes = Callable[[int, int], Route]


class BottleneckFinder:
    """Finds the bottleneck of one recording under many timing settings, and reuses the replays that they share.

    Args:
        summary: the run's ``summary.json``, if it has one. It selects the steps of a launch that give its step time,
            and says how often the steps of a run with imported losses repeat.
        last_step: the last step to consider, if that is not the recording's.
        largest_parameters: by FSDP unit, the names of the parameters that stand for it in :attr:`Bottleneck.traffic`.
    """

    def __init__(
        self,
        recording: RecordedSteps,
        summary: Mapping[str, Any] | None = None,
        last_step: int | None = None,
        largest_parameters: Mapping[str, tuple[str, ...]] | None = None,
    ) -> None:
        summary = summary or {}
        steady = summary.get("steady_steps")
        if steady is None and "communication" in summary and summary.get("steps", 0) > 2:
            steady = {"first": 2, "last": summary["steps"] - 1}  # a launch that stored none, without setup and teardown
        self.weigh = SteadySteps(**steady).weigh if steady else get_repetition(summary).count_occurrences
        self.largest_parameters = largest_parameters or {}
        self.is_cycle = recording.is_cycle
        self._recording = recording
        self._is_cut_off = summary.get("status") in ("stopped", "interrupted", "failed", "diverged")
        self._last_step = last_step or (summary.get("steps") if self._is_cut_off else None)
        self._routing = RoutingCache()
        #: By the ``routes`` of :meth:`list_step_ends`, the shared results of the latest search.
        self.shared: dict[Hashable, SharedResults] = {}
        #: Likewise, the first network with such routes. Those with other link rates share its caches.
        self.networks: dict[Hashable, Network] = {}
        self._ends: dict[Hashable, list[float]] = {}

    def find(
        self, conditions: HasTimingConfig, replayed: Replay | None = None, shared: SharedResults | None = None
    ) -> Bottleneck:
        """Return what limits the mean step time under the given timing settings; see :meth:`prepare_search`."""
        return self.prepare_search(conditions, replayed, shared)()

    def prepare_search(
        self,
        conditions: HasTimingConfig,
        replayed: Replay | None = None,
        shared: SharedResults | None = None,
        ledger: Ledger | None = None,
    ) -> Callable[[], Bottleneck]:
        """Return a function that finds the bottleneck. It keeps only the totals of the replay's steps in memory.

        Args:
            replayed: the recording's replay under these settings, if the caller has one.
            shared: results from networks that differ from this one only in their link rates.
            ledger: has the transfers of ``replayed`` at any times, and saves building its own.

        Raises:
            InputError: if the settings do not suit the recording.
        """
        shared = shared or self._routing.get(conditions)
        replayed = replayed or self._replay(conditions, shared, self._last_step)
        search = _Search(self, conditions, replayed, replayed.ledger if ledger is None else ledger)
        return partial(self._run_search, search, shared)

    def _run_search(self, search: _Search, shared: SharedResults) -> Bottleneck:
        if self.shared.get(None) is not shared:
            self.shared = {None: shared}
            self.networks = {}
            self._ends = {}
        return search.run()

    def list_step_ends(
        self, conditions: HasTimingConfig, steps: int, sample: Sample | None, routes: Hashable, rates: Hashable
    ) -> list[float]:
        """Return the time at which each of the first ``steps`` steps ends on another network.

        Args:
            routes, rates: identify how its routes differ from those of the search (None: not), and its link rates.
        """
        key = repr(conditions.compute), steps, sample, routes, rates
        if key not in self._ends:
            shared = self.shared.setdefault(routes, SharedResults(self.shared[None].graphs))
            replayed = self._replay(conditions, shared, steps, sample=sample, budget=_REPLAY_BUDGET)
            self._ends[key] = replayed.columns["simulated_seconds"][:steps]
        return self._ends[key]

    def _replay(self, conditions: HasTimingConfig, shared: SharedResults, last_step: int | None, **more: Any) -> Replay:
        options = {"shared": shared, "last_step": last_step, "is_cut_off": self._is_cut_off}
        return replay(self._recording, conditions, shortcuts=True, **options, **more)


class _NamedLinks(NamedTuple):
    """Some links of a setting, with :attr:`Bottleneck.link`, ``rate`` and ``link_text``."""

    indices: frozenset[int]
    key: str
    rate: float | None
    text: str


class _Search:
    """The bottleneck of a recording under one set of timing settings. Savings are fractions of the step time."""

    def __init__(self, finder: BottleneckFinder, conditions: HasTimingConfig, replayed: Replay, ledger: Ledger) -> None:
        self._finder = finder
        self._conditions = conditions
        self._topology = conditions.network
        self._duration = replayed.seconds
        self._network = replayed.network
        self._all_links = frozenset(range(len(self._network.links)))
        self._entries = [(entry, count) for entry, count in ledger.count_entries(finder.weigh) if count]
        self._indices: dict[str, frozenset[int]] = {}
        self._traced = self._network.traced_links
        self._sizes: dict[frozenset[int], Counter[tuple[str, str, str]]] = {}
        self._seconds = np.diff(replayed.columns["simulated_seconds"], prepend=0.0)
        self._weights = np.array([finder.weigh(step) for step in range(1, len(self._seconds) + 1)])
        step = self._weights @ self._seconds
        compute = self._weights @ replayed.columns["compute_seconds"]
        self._exposed = max(0.0, float(1 - compute / step)) if step else 0.0
        affordable = min(1.0, _REPLAY_BUDGET / (replayed.work or 1.0))
        drawn = replayed.sample
        self._sample = drawn and drawn._replace(draws=max(1, int(affordable * drawn.draws)))
        self._is_resampled = self._sample != drawn
        self._sample_steps, self._is_typical = self._choose_sample(replayed, ledger, affordable) if step else (0, True)
        #: By limit, the others without which it saves more.
        self._partners: dict[str, list[str]] = defaultdict(list)
        self._savings: dict[str, float] = {}
        self._has_buffers = False

    def run(self) -> Bottleneck:
        """Lift the constraints, and return the one with the largest share."""
        is_compute_bound = self._exposed <= MIN_EXPOSED_FRACTION
        if not is_compute_bound:
            self._lift_constraints()
        elif self._exposed > MIN_LATENCY_OF_STEP:
            self._savings["latency"] = self._lift_latency()
        # Rounding makes replays with and without shortcuts give the same result, also in a tie.
        savings = {key: round(max(0.0, saving), 4) for key, saving in self._savings.items()}
        tightest = max((key for key in savings if key not in _OTHER_LIMITS), key=savings.__getitem__, default=None)
        shares: dict[Limit, float] = {"bandwidth": savings[tightest]} if tightest else {}
        shares |= {name: savings[name] for name in _OTHER_LIMITS if name in savings}
        limit = "compute" if is_compute_bound else max(shares, key=shares.__getitem__)
        shares["compute"] = round(1 - self._exposed, 4)
        least = max(MIN_LATENCY_OF_EXPOSED * self._exposed, MIN_LATENCY_OF_STEP)
        latency = self._explain_latency() if limit == "latency" or shares.get("latency", 0.0) >= least else None
        link = tightest if limit == "bandwidth" else next(self._iter_used_keys(), None)
        if link is None:
            return Bottleneck(limit, None, 0.0, (), shares=shares, latency=latency)
        named = self._find_limiting_links(link, limit == "bandwidth")
        sizes = self._count_bytes(named.indices)
        steps = int(self._weights.sum())
        traffic = list_largest_traffic(sizes, steps, self._finder.largest_parameters)
        text = named.text + " with network.trace" * (self._topology.trace is not None and not self._traced)
        text += " with network.outages" * (bool(self._topology.outages) and not self._finder.is_cycle)
        has_buffers = self._has_buffers and limit == "window"
        size = sizes.total() / steps
        found = Bottleneck(limit, named.key, size, traffic, named.rate, text, shares, latency, has_buffers)
        if limit not in ("bandwidth", "window", "buffer"):
            return found
        key = link if limit == "bandwidth" else "window"
        own = self._save(named.indices) if limit == "bandwidth" else self._lift(key)
        partners = [self._name_limit(other) for other in self._partners[key]]
        if self._lift(key) - own > _MIN_SAVING:
            partners.insert(0, f"the other links of {self._name_links(link).text}")
        return replace(found, own_share=round(own, 4), partners=tuple(partners))

    def _name_limit(self, key: str) -> str:
        return "the limit on bytes in flight" if key == "window" else f"the links of {self._name_links(key).text}"

    def _lift_constraints(self) -> None:
        savings = self._savings
        negligible = _MAX_UNEXPLAINED * self._exposed
        if self._conditions.mesh.stages > 1:  # bubbles may leave nothing to explain
            savings["waiting"] = self._exposed - self._lift_everything()
            if self._lift_everything() <= negligible:
                return
        keys = self._iter_used_keys()
        lifted = list(islice(keys, 1))
        savings |= {key: self._lift(key) for key in lifted}
        # Latency takes at most the time that is left without the limit of the slowest links.
        if 1 - self._lift(*lifted) >= MIN_LATENCY_OF_EXPOSED * self._exposed:
            savings["latency"] = self._lift_latency()
        # On long links, the window usually hides a part of the link rate's share.
        if self._exposed - sum(savings.values()) > _SAMPLE_TOLERANCE * self._exposed and self._has_windows:
            self._add_throughput_limit("window", lifted)
        if self._exposed - sum(savings.values()) > negligible:
            unlimited = max(self._save(self._all_links, has_windows=False), self._lift(*lifted))
            if self._exposed - unlimited - savings.get("latency", 0.0) > negligible:
                savings["waiting"] = self._exposed - self._lift_everything()
                # This includes the fixed cost that a library such as NCCL has for each collective.
                savings["latency"] = max(savings.get("latency", 0.0), self._lift_everything() - unlimited)
            for key in keys:
                if unlimited - self._lift(*lifted) <= max(savings[other] for other in lifted):
                    break  # the faster links together cannot be the limit
                self._add_throughput_limit(key, lifted)
        if savings.get("window", 0.0) > negligible:
            self._separate_buffers()

    def _add_throughput_limit(self, key: str, lifted: list[str]) -> None:
        """Add a link rate or the window to ``lifted``. Record its saving, and what it hides with one of the others."""
        added = self._lift(*lifted, key) - self._lift(*lifted)
        own = self._savings[key] = self._lift(key) if added > _MIN_SAVING else 0.0
        if added - own > _MIN_SAVING:
            partner = max(lifted, key=lambda other: self._lift(other, key) - self._lift(other))
            tighter, other = (key, partner) if own > self._lift(partner) + _MIN_SAVING else (partner, key)
            self._savings[tighter] += added - own
            self._partners[tighter].append(other)
        lifted.append(key)

    def _separate_buffers(self) -> None:
        """Find whether a library's buffers limit the bytes in flight once ``network.window`` does not."""
        wider = self._topology.model_copy(update={"window": UNLIMITED_WINDOW}).network(self._conditions.workers)
        limited = self._save(self._all_links)
        by_setting = self._measure(RelaxedNetwork(wider, self._all_links), "wider window") - limited
        self._has_buffers = by_setting < (self._save(self._all_links, has_windows=False) - limited) / 2
        if self._has_buffers and by_setting <= _MIN_SAVING:
            self._savings["buffer"] = self._savings.pop("window")

    @cached_property
    def _has_windows(self) -> bool:
        """Whether any route may be long enough to have a window. None is longer than a detour through worker 0."""
        pairs = [(0, worker) for worker in range(self._network.workers)]
        there = max(self._network.route(first, other).ack_latency for first, other in pairs)
        back = max(self._network.route(other, first).ack_latency for first, other in pairs)
        return self._topology.window_over(there + back) != WindowLimit()

    def _lift(self, *keys: str) -> float:
        """Return the saving without the limits of some link rates and of the ``window``."""
        links = frozenset[int]().union(*(self._get_links(key) for key in keys if key != "window"))
        return self._save(links, "window" not in keys) if keys else 0.0

    def _lift_latency(self) -> float:
        return self._measure(RelaxedNetwork(self._network, delays=lambda source, target: _NO_DELAY), "no latency")

    def _lift_everything(self) -> float:
        return self._measure_topology(Star(bandwidth=UNLIMITED_RATE, latency=0.0), "instant", None)

    def _save(self, links: frozenset[int], has_windows: bool = True) -> float:
        keeps_routes = has_windows or not self._has_windows
        relaxed = RelaxedNetwork(self._network, links, has_windows=keeps_routes)
        return self._measure(relaxed, None if keeps_routes else "no windows")

    def _measure(self, network: Network, routes: Hashable) -> float:
        network.route_results = self._finder.networks.setdefault(routes, network).route_results
        return self._measure_topology(network, routes, network.capacities.tobytes())

    def _measure_topology(self, network: Network | Topology, routes: Hashable, rates: Hashable) -> float:
        before = self._seconds[: self._sample_steps]
        if self._is_resampled:  # only the same draws show a saving
            before = self._time_steps(self._network, None, self._network.capacities.tobytes())
        weights = self._weights[: self._sample_steps]
        saved = np.average(before - self._time_steps(network, routes, rates), weights=weights)
        # Stragglers that the first steps lack lengthen the mean step, but not its transfers.
        step = (
            np.average(before, weights=weights) if self._is_typical else np.average(self._seconds, None, self._weights)
        )
        # Faster transfers can make a step slower, as when flows share links. That time is no other limit's share.
        return float(np.clip(saved / step, 0.0, 1.0))

    def _time_steps(self, network: Network | Topology, routes: Hashable, rates: Hashable) -> Column:
        changed = replace_conditions(self._conditions, network, self._conditions.compute.stragglers)
        return np.diff(
            self._finder.list_step_ends(changed, self._sample_steps, self._sample, routes, rates), prepend=0.0
        )

    def _choose_sample(self, replayed: Replay, ledger: Ledger, affordable: float) -> tuple[int, bool]:
        """Return the least number of first steps that have the means of the whole run, and whether they do.

        With stragglers, that can take the whole run, so those that come closest within the ``affordable`` part do.
        """
        compute = np.array(replayed.columns["compute_seconds"])
        sent = ledger.sum_bytes_by_step()
        sizes = [sent[step] for step in range(1, len(compute) + 1)]
        values = np.array([compute, self._seconds - compute, sizes], dtype=np.float64)
        counts = np.cumsum(self._weights)
        means = np.cumsum(values * self._weights, axis=1) / np.maximum(counts, 1)
        whole = means[:, -1:]
        is_close = (abs(means - whole) <= _SAMPLE_TOLERANCE * abs(whole)) & (counts > 0)
        steps = 1 + int(np.argmax(is_close.all(axis=0)))
        if self._conditions.compute.stragglers is None or self._network.varies or self._finder.is_cycle:
            return steps, True
        most = max(int(affordable * len(compute)), 1 + int(np.argmax(is_close[-1])))
        deviations = np.where(is_close[-1], abs(means - whole)[:2].sum(axis=0), np.inf)
        return (steps, True) if steps <= most else (1 + int(np.argmin(deviations[:most])), False)

    def _iter_used_keys(self) -> Iterator[str]:
        """Yield the rate settings of the links that carry bytes, slowest first. ``speed`` stands for other links."""
        return (key for key in (*list_rate_keys(self._topology), "speed") if self._count_bytes(self._get_links(key)))

    def _get_links(self, key: str) -> frozenset[int]:
        """Return the links that a setting stands for. All links with the rates of a trace count as one setting's."""
        own = self._find_nominal_links(key)
        return own | self._traced if key == self._traced_key else own - self._traced

    def _find_nominal_links(self, key: str) -> frozenset[int]:
        if key == "speed":
            return self._all_links.difference(*map(self._find_nominal_links, list_rate_keys(self._topology)))
        if key not in self._indices:
            self._indices[key] = find_links(self._topology, self._network, key)
        return self._indices[key]

    @cached_property
    def _traced_key(self) -> str | None:
        """The slowest setting of which a trace replaces a rate; None without such a trace."""
        keys = (*list_rate_keys(self._topology), "speed") if self._traced else ()
        return next((key for key in keys if self._find_nominal_links(key) & self._traced), None)

    def _count_bytes(self, links: frozenset[int]) -> Counter[tuple[str, str, str]]:
        """Return the bytes that cross any of the links, by (tensor, purpose, axis)."""
        if links not in self._sizes:
            mesh = self._conditions.mesh.shape
            traffic = LinkTraffic(self._topology, self._network, mesh.sizes, links, self._finder.shared[None])
            sizes = Counter[tuple[str, str, str]]()
            for entry, count in self._entries:
                sizes[entry.tensor, entry.purpose, entry.axis] += count * traffic.count(entry)
            self._sizes[links] = +sizes
        return self._sizes[links]

    def _name_links(self, key: str) -> _NamedLinks:
        """Return all links of a setting."""
        text = describe_links(self._topology, self._conditions.workers, [key], None)
        if key == self._traced_key:
            text = f"topology {self._topology.topology} with network.trace"
        return _NamedLinks(self._get_links(key), key, None, text)

    def _iter_links_by_rate(self, key: str) -> Iterator[_NamedLinks]:
        """Yield the parts of a setting's links that differ in their rates, the slowest first."""
        if key == self._traced_key:
            return
        workers = self._conditions.workers
        by_rate = list_main_rates(self._topology, workers, key)
        if by_rate and not (list(by_rate.values()) == [[key]] and isinstance(getattr(self._topology, key), float)):
            for rate, keys in by_rate.items():
                links = find_links(self._topology, self._network, key, rate)
                yield _NamedLinks(links, keys[0], rate, describe_links(self._topology, workers, keys, rate))
            return
        whole = self._name_links(key)
        indices = np.array(sorted(whole.indices))
        capacities = self._network.nominal.capacities[indices]
        # No setting names the single links of a file or a matrix.
        if np.ptp(capacities) and (key == "speed" or list_matrices(self._topology, key)):
            for capacity in np.unique(capacities).tolist():
                own = indices[capacities == capacity].tolist()
                text = describe_named_links(self._topology, [self._network.links[i] for i in own], capacity, whole.text)
                yield _NamedLinks(frozenset(own), key, None, text)

    def _find_limiting_links(self, key: str, is_limit: bool) -> _NamedLinks:
        """Among the directions, sites or single links in use, return those that cost most, or else the slowest."""
        used = list(
            islice((link for link in self._iter_links_by_rate(key) if self._count_bytes(link.indices)), _MAX_RATES)
        )
        best = used[0] if used else self._name_links(key)
        most = _MIN_SAVING
        for links in used if is_limit and len(used) > 1 else ():
            if (saving := self._save(links.indices)) > most:
                best = links
                most = saving
            if most >= self._savings[key] / 2:
                break
        return best

    def _explain_latency(self) -> Latency:
        """Return the setting whose removal saves at least half of the latency, and the transfers that it delays."""
        waiting = [entry for entry, _ in self._entries if entry.group_size > 1]
        networks = self._finder.networks
        for key in list_latency_keys(self._topology):
            if (key, 0.0) not in networks:
                changed = self._topology.model_copy(update=scale_rates(self._topology, key, 0.0))
                networks[key, 0.0] = changed.network(self._conditions.workers)
            delays = networks[key, 0.0].route
            if not (delayed := self._select_delayed(waiting, delays)):
                continue
            if networks[key, 0.0].has_latency:
                saving = self._measure(RelaxedNetwork(self._network, delays=delays), ("without", key))
            else:
                saving = self._lift_latency()  # the search has usually replayed this already
            if saving + _MIN_SAVING >= self._savings["latency"] / 2:
                seconds = saving * np.average(self._seconds, weights=self._weights)
                latency = self._count_waits(list(delayed), key, delays)
                text = describe_latency(self._topology, key, self._conditions.workers)
                return latency._replace(text=text, latencies=float(f"{seconds / max(delayed.values()):.4g}"))
        return self._count_waits(waiting, None, None)

    def _count_waits(self, waiting: list[LedgerEntry], key: str | None, delays: _Routes | None) -> Latency:
        """Return the longest chain of transfers that wait for the latency which ``delays`` lacks, or for any."""

        def is_delayed(source: int, target: int) -> bool:
            return delays is None or delays(source, target).latency < self._network.route(source, target).latency

        # A power of ten lets networks that differ only in their rates share the replay.
        unit = _CHAIN_LATENCY_FACTOR * 10.0 ** math.ceil(math.log10(self._duration))
        topology = build_chain_topology(self._network, self._topology.collectives, is_delayed, unit)
        chained = replace_conditions(self._conditions, topology, None)
        ends = self._finder.list_step_ends(chained, self._sample_steps, None, ("chain", key, unit), None)
        counts = np.diff(np.round(np.array(ends) / unit), prepend=0.0)
        weights = self._weights[: self._sample_steps]
        nouns = {"message" if entry.op == "send" else "collective" for entry in waiting}
        noun = nouns.pop() if len(nouns) == 1 else "transfer"
        return Latency(key, None, float(np.average(counts, weights=weights)), int(counts[weights > 0].max()), noun)

    def _select_delayed(self, entries: list[LedgerEntry], delays: _Routes) -> dict[LedgerEntry, float]:
        """Return the transfers between whose workers ``delays`` has a lower latency, with the largest difference."""
        by_axis = MeshGroups(self._conditions.mesh.shape.sizes).by_axis
        differences = {
            (axis, workers): max(
                self._network.route(first, other).latency - delays(first, other).latency
                for first, *others in ([workers] if workers else by_axis[axis])
                for other in others
            )
            for axis, workers in {(entry.axis, entry.workers) for entry in entries}
        }
        return {entry: seconds for entry in entries if (seconds := differences[entry.axis, entry.workers]) > 0}


class _SingleRound(Plan):
    """Every collective is one round of empty messages from the first rank to the others."""

    name: ClassVar[str] = "single_round"
    skew: float | None = None

    @property
    def meets(self) -> float | None:
        return self.skew

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        others = np.arange(1, members)
        zeros = np.zeros_like(others)
        return (Phase(1, lambda _: Moves(zeros, others, zeros, zeros)),)

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        return (0,) * members


def build_chain_topology(
    network: Network, collectives: str, is_delayed: Callable[[int, int], bool], latency: float
) -> PrebuiltTopology:
    """Return ``network`` with unlimited rates, on which only the delayed pairs of workers have a ``latency``.

    Every collective takes one round of messages there, and the latency dwarfs all other times. A step thus lasts one
    latency for each transfer in its longest chain of waits through streams, workers and steps, whatever the recording
    and the overlap policy.

    Args:
        collectives: the value of ``network.collectives``, which says whether a send waits for its receive.
    """

    def delay(source: int, target: int) -> Route:
        return Route((), latency * (source != target and is_delayed(source, target)))

    relaxed = RelaxedNetwork(network, range(len(network.links)), delay, has_windows=False)
    relaxed.first_window = math.inf
    algorithm: Any = _SingleRound(skew=collectives_named(collectives).meets)
    return PrebuiltTopology.model_construct(built=relaxed, collectives=algorithm)
