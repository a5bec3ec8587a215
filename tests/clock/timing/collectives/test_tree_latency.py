"""The latency of NCCL's tree all-reduce, computed by hand from the constants of src/graph/tuning.cc."""

import pytest

from simdist._src.clock.communication.algorithms.nccl_model import LL, HopLatencies, NcclCostModel


@pytest.mark.parametrize(
    ("members", "servers", "inner_hops", "outer_hops"), [(8, 1, 7, 0), (12, 4, 2, 2), (2, 2, 0, 1)]
)
@pytest.mark.parametrize(("measured", "inner_hop"), [(0.0, 1.1 * 0.6), (3.0, 3.0)])
def test_an_empty_message_crosses_each_hop_twice(members, servers, inner_hops, outer_hops, measured, inner_hop):
    model = NcclCostModel(members, servers, 1, "a100")
    seconds = model.tree_seconds(LL, 0, 0.0, HopLatencies(measured, 0.0), choosing=False)
    assert seconds * 1e6 == pytest.approx(6.8 + 2 * (inner_hops * inner_hop + outer_hops * 1.1 * 5.0))
