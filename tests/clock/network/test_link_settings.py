"""Link settings: headers, duplex, message overhead and intra-host transfers."""

from __future__ import annotations

import math
from typing import Any

import networkx as nx
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import ValidationError

from simdist._src.clock.network import LinkSettings, Network, Route, drain
from simdist._src.clock.network.builtin_topologies.rail_optimised import RailOptimised
from simdist._src.clock.network.builtin_topologies.star import Star
from simdist.errors import InputError


def line(**edge: Any) -> nx.DiGraph[str]:
    """Two hosts, a link of 1000 bit/s and 0.5 s in each direction."""
    graph: nx.DiGraph[str] = nx.DiGraph()
    for ends in [("a", "b"), ("b", "a")]:
        graph.add_edge(*ends, **{"bandwidth": 1000.0, "latency": 0.5} | edge)
    return graph


def seconds(network: Network, *messages: tuple[int, int, int]) -> list[float]:
    """When (from, to, bytes) arrive that start together."""
    routes = [network.route(source, target) for source, target, _ in messages]
    return [float(end) for end in drain(network.sharing, routes, [size for *_, size in messages])]


# -- headers ----------------------------------------------------------------------------------------------------------


def test_full_packets_of_tcp_over_ethernet_leave_94_percent_for_payload() -> None:
    """1448 of 1538 bytes; 8948 of 9038 with jumbo frames; 1448 of 1514 as Linux tc counts."""
    assert LinkSettings(mtu=1500).efficiency == 1448 / 1538
    assert LinkSettings(mtu=9000).efficiency == 8948 / 9038
    assert LinkSettings(mtu=1500, frame_bytes=14).efficiency == 1448 / 1514
    assert LinkSettings().efficiency == 1.0


@pytest.mark.slow
@given(st.integers(53, 10**5), st.integers(0, 52), st.integers(0, 100))
def test_efficiency_is_a_share_that_grows_with_the_packet(mtu: int, header: int, frame: int) -> None:
    small, large = (
        LinkSettings(mtu=size, header_bytes=header, frame_bytes=frame).efficiency for size in (mtu, 2 * mtu)
    )
    assert 0 < small <= large <= 1


def test_headers_make_the_capacity_and_the_time_of_a_network() -> None:
    network = Star(bandwidth=1e8, latency=0, mtu=1500).network(2)
    assert network.capacities.tolist() == [1e8 * 1448 / 1538] * 4
    assert seconds(network, (0, 1, 10**6)) == [pytest.approx(0.08 * 1538 / 1448, rel=1e-12)]


# -- duplex -----------------------------------------------------------------------------------------------------------


def test_full_duplex_links_carry_both_ways_at_once() -> None:
    assert seconds(Network(line(), "ab"), (0, 1, 125), (1, 0, 125)) == [1.5, 1.5]


@pytest.mark.parametrize(
    ("edge", "settings"), [({}, LinkSettings(duplex="half")), ({"duplex": "half"}, LinkSettings())]
)
def test_half_duplex_links_share_one_capacity(edge: dict[str, str], settings: LinkSettings) -> None:
    network = Network(line(**edge), "ab", links=settings)
    assert network.links == ("a<->b",)
    assert network.capacities.tolist() == [1000.0]
    assert seconds(network, (0, 1, 125), (1, 0, 125)) == [2.5, 2.5]
    assert seconds(network, (0, 1, 125)) == [1.5]


def test_the_duplex_of_an_edge_goes_before_that_of_the_settings() -> None:
    assert Network(line(duplex="full"), "ab", links=LinkSettings(duplex="half")).links == ("a->b", "b->a")


def test_a_half_duplex_link_has_one_bandwidth() -> None:
    graph = line()
    graph.edges["b", "a"]["bandwidth"] = 500.0
    assert Network(graph, "ab").capacities.tolist() == [1000.0, 500.0]
    with pytest.raises(InputError, match=r"1000 and 500 .*'b' -> 'a'.*half-duplex"):
        Network(graph, "ab", links=LinkSettings(duplex="half"))


# -- overhead, hosts --------------------------------------------------------------------------------------------------


def test_each_message_between_hosts_takes_its_overhead_once() -> None:
    network = Network(line(), "aab", links=LinkSettings(message_overhead="250ms"))
    assert seconds(network, (0, 2, 125)) == [1.75]
    assert seconds(network, (0, 2, 0)) == [0.75]
    assert network.route(0, 1) == Route((), 0.0)


def test_workers_of_one_host_exchange_at_once_over_no_link() -> None:
    network = Network(line(), "aab")
    assert network.route(0, 1) == Route((), 0.0)
    assert network.links == ("a->b", "b->a")
    assert network.workers == 3


def test_transfers_within_a_host_share_its_bandwidth() -> None:
    """Two at once halve it; those within the other host and between hosts are not touched."""
    settings = LinkSettings(host_bandwidth_shared=2000, host_latency=0.25, mtu=1500)
    network = Network(line(), "aabb", links=settings)
    assert network.links == ("a->b", "b->a", "a inside", "b inside")
    assert network.capacities.tolist()[2:] == [2000, 2000]
    assert network.route(0, 1) == Route((2,), 0.25, 0.25)
    assert seconds(network, (0, 1, 125)) == [0.75]
    assert seconds(network, (0, 1, 125), (1, 0, 125), (2, 3, 125))[:2] == [1.25, 1.25]
    assert seconds(network, (0, 1, 125), (1, 0, 125), (2, 3, 125))[2] == 0.75
    assert network.route(1, 1) == Route((), 0.0)


def test_each_worker_has_its_own_link_within_a_host() -> None:
    """As GPUs on NVSwitch: pairs do not disturb each other, and two messages to one worker share its way in."""
    settings = LinkSettings(host_bandwidth_per_worker=2000, host_latency=0.25)
    network = Network(line(), "aaaab", links=settings)
    assert len(network.links) == 2 + 2 * 4, "the worker on b is alone"
    assert [network.links[link] for link in network.route(0, 3).links] == ["worker0->a inside", "a inside->worker3"]
    assert seconds(network, (0, 1, 125), (1, 0, 125), (2, 3, 125)) == [0.75] * 3
    assert seconds(network, (0, 1, 125), (2, 1, 125), (3, 2, 125)) == [1.25, 1.25, 0.75]


def test_workers_of_a_host_may_have_links_of_their_own_and_one_that_they_share() -> None:
    settings = LinkSettings(host_bandwidth_per_worker=2000, host_bandwidth_shared=3000)
    network = Network(line(), "aaaab", links=settings)
    names = [network.links[link] for link in network.route(2, 1).links]
    assert names == ["worker2->a inside", "a inside", "a inside->worker1"]
    assert seconds(network, (0, 1, 125)) == [0.5]
    assert seconds(network, (0, 1, 125), (2, 3, 125)) == pytest.approx([2 / 3, 2 / 3])


def test_nvlink_s_figures_give_what_the_topology_of_such_servers_gives() -> None:
    """8 H100 in one server exchange at 450 GB/s each, whichever way it is written."""
    rate, hop = 3.6e12, 1e-6
    star = Star(workers_per_host=8, host_bandwidth_per_worker=rate, host_latency=2 * hop).network(8)
    rail = RailOptimised(server_bandwidth=rate, server_latency=hop).network(8)
    for messages in ([(w, (w + 1) % 8, 10**9) for w in range(8)], [(w, 0, 10**9) for w in range(1, 8)]):
        assert seconds(star, *messages) == pytest.approx(seconds(rail, *messages), rel=1e-12)


def test_what_acts_within_hosts_needs_hosts_of_several_workers() -> None:
    for key in ("host_bandwidth_per_worker", "host_bandwidth_shared", "host_latency"):
        with pytest.warns(UserWarning, match=f"{key}.*workers_per_host"):
            Star(**{key: 1.0})
        Star(**{key: 1.0}, placement=[0, 0, 1])


def test_a_host_with_one_worker_has_nothing_inside() -> None:
    settings = LinkSettings(host_bandwidth_per_worker=2000, host_bandwidth_shared=2000)
    assert Network(line(), "ab", links=settings).links == ("a->b", "b->a")


def test_latency_within_a_host_needs_no_bandwidth() -> None:
    assert Network(line(), "aab", links=LinkSettings(host_latency=0.25)).route(0, 1) == Route((), 0.25, 0.25)


# -- names, islands, bad input ----------------------------------------------------------------------------------------


def test_links_are_named_after_their_ends_or_as_they_say() -> None:
    assert set(Star().network(2).links) == {"host0->switch", "switch->host0", "host1->switch", "switch->host1"}
    assert Network(line(name="cable"), "ab").links == ("cable", "cable")


def test_workers_are_on_one_island_unless_told_otherwise() -> None:
    assert Network(line(), "ab").islands == (0, 0)
    assert Network(line(), "ab", islands=[0, 1]).islands == (0, 1)


@pytest.mark.parametrize(
    ("edge", "message"),
    [
        ({"bandwidth": None}, "bandwidth None .*'a' -> 'b'.*number"),
        ({"bandwidth": "fast"}, "bandwidth 'fast' .*'a' -> 'b'.*number"),
        ({"bandwidth": math.nan}, "got bandwidth nan"),
        ({"latency": math.inf}, "got latency inf"),
        ({"bandwidth": 0}, "bandwidth 0 .*'a' -> 'b'.*above zero"),
        ({"latency": -1}, "latency -1 .*'a' -> 'b'.*zero or more"),
    ],
)
def test_links_without_sensible_numbers_are_refused(edge: dict[str, Any], message: str) -> None:
    with pytest.raises(InputError, match=message):
        Network(line(**edge), "ab")


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"mtu": 0}, "number above zero"),
        ({"mtu": 52}, "mtu 52 .*header_bytes 52.*payload"),
        ({"header_bytes": -1}, "zero or more"),
        ({"duplex": "simplex"}, "full, half"),
        ({"host_bandwidth_shared": "1GB/s"}, "'1GB/s'.*'8Gbit/s'"),
        ({"host_bandwidth_per_worker": "900GB/s"}, "'900GB/s'.*'3.6Tbit/s'.*NVLink"),
        ({"host_bandwidth_per_worker": 0}, "above zero"),
        ({"message_overhead": -1}, "zero or more"),
        ({"jitter": {"sigma": 0.1, "every": 1}, "trace": {"path": "t.csv"}}, "got both jitter and trace"),
    ],
)
def test_impossible_settings_are_refused(wrong: dict[str, Any], message: str) -> None:
    with pytest.raises(ValidationError, match=message):
        LinkSettings(**wrong)
