"""On fast links, NCCL's collectives reach the rates per channel in src/graph/tuning.cc of NCCL 2.30, in GB/s."""

import pytest

from simdist._src.clock.communication.algorithms.nccl_model import LL128, SIMPLE, HopLatencies, NcclCostModel

#: Large enough that latencies do not count.
PAYLOAD = 10**15
HOPS = HopLatencies(0.0, 0.0)


@pytest.mark.parametrize(("gpu", "rate"), [("pcie", 20), ("v100", 20), ("a100", 20), ("h100", 36.7), ("b200", 40)])
def test_a_ring_with_ll128(gpu, rate):
    seconds = NcclCostModel(16, 2, 1, gpu).ring_seconds("broadcast", LL128, PAYLOAD, 0.0, HOPS)
    assert PAYLOAD / seconds / 1e9 == pytest.approx(rate)


@pytest.mark.parametrize(
    ("gpu", "simple", "ll128"),
    [
        ("pcie", (24, 23.6, 17.8), (20, 20, 20)),
        ("v100", (26.5, 18.5, 10), (20, 20, 20)),
        ("a100", (24, 23.6, 17.8), (20, 20, 20)),
        ("h100", (38.7, 41.4, 36), (36.7, 36.7, 29)),
        ("b200", (70, 42.8, 24), (55.6, 31.67, 20)),
    ],
)
def test_a_tree_on_one_two_and_four_servers(gpu, simple, ll128):
    for index, (servers, channels, efficiency) in enumerate([(1, 64, 7 / 9), (2, 1, 120 / 128), (4, 1, 120 / 128)]):
        model = NcclCostModel(8 * servers, servers, 1, gpu)
        times = [model.tree_seconds(protocol, PAYLOAD, 0.0, HOPS, choosing=False) for protocol in (SIMPLE, LL128)]
        expected = [simple[index], min(efficiency * simple[index], ll128[index])]
        assert [2 * PAYLOAD / seconds / channels / 1e9 for seconds in times] == pytest.approx(expected)
