"""The stacked all-reduce over replicas gives the bits and descriptors of one request per worker."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from simdist._src.engines.block_collectives import LocalGroups
from simdist._src.engines.codec_selection import WireCodecs
from simdist._src.engines.cohort.replica_all_reduce import ReplicaAllReduce, find_block_replicas
from simdist._src.engines.inline import inline_worker
from simdist._src.engines.ipc.base import TensorSpec
from simdist.program import MeshShape
from simdist.program.random import normal

MESH = MeshShape(5, 2)
#: The second block holds two subtrees of the sum.
BLOCKS = [range(2), range(2, 8), range(8, 10)]


@pytest.mark.cover("pairs")
@pytest.mark.parametrize("stored", [(5, 2), (1, 2), (5, 1)])
@pytest.mark.parametrize("codec", ["bf16", "bf16(accumulate=wire)", "int8(bucket=7)"])
@pytest.mark.parametrize("sliced", [False, True])
def test_it_matches_the_all_reduce_of_single_workers(codec, stored, sliced, monkeypatch):
    if sliced:
        monkeypatch.setattr("simdist._src.engines.block_sum.MIN_SAVED_BYTES", 0)
    x = normal((*stored, 3, 4), 0, "x").float()
    request = inline_worker(MESH, 0, 0).mesh.replicas.mean_request(None)
    coder = WireCodecs({"factors": codec}).coder(request, 1)
    everyone = range(MESH.workers)
    requests = [replace(request, tensor=own) for own in x.expand(5, 2, 3, 4).flatten(0, 1)]
    plain = LocalGroups(MESH, everyone, [everyone], 0).start_collective(requests, coder)
    expected = torch.stack(plain.compute_outputs({})[: stored[1]]).unsqueeze(0)

    replicas = find_block_replicas(MESH, BLOCKS)
    parts = [
        ReplicaAllReduce(request, x[own.start : own.stop] if len(x) > 1 else x, coder, replicas, me, MESH.shards)
        for me, own in enumerate(replicas)
    ]
    sums = [part.sums[0] for part in parts]
    rounds = 0
    while not sums[0].is_complete:
        rounds += 1
        sent = [{b: other.outgoing[me] for b, other in enumerate(sums) if b != me} for me in range(len(sums))]
        for total, arrived in zip(sums, sent, strict=True):
            assert total.incoming == {block: [*map(TensorSpec.of, tensors)] for block, tensors in arrived.items()}
            total.receive({block: iter(tensors) for block, tensors in arrived.items()})
    assert rounds == (2 if sliced else 1)
    for part in parts:
        assert torch.equal(part.finish(), expected)
        assert part.ops == plain.ops


def test_it_needs_whole_replicas_in_every_block():
    assert find_block_replicas(MESH, [range(8), range(8, 9), range(9, 10)]) is None
