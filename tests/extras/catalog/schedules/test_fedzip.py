"""FedZip: each tensor is uploaded with its codec, and vectors are not pruned."""

import pytest
import torch

import simdist
from simdist._src.worker.codecs import codec_named, payload_bytes, silent
from tests.training.schedules.test_invariants import configure


def run_round(folder, name, **settings):
    """Train one round with a single client, whose decoded change is then the server's."""
    scenario = configure(name, steps=2, mesh={"replicas": 2}, wire={}, schedule={"name": name, "every": 2, **settings})
    return simdist.run(scenario, folder, progress=False)


@pytest.mark.slow
@pytest.mark.parametrize("prune_vectors", [False, True])
def test_a_round_applies_the_codec_to_each_tensor_of_the_fedavg_change(prune_vectors, tmp_path):
    start = run_round(tmp_path / "start", "fedavg", every=3).parameters  # the server receives nothing
    plain = run_round(tmp_path / "plain", "fedavg").parameters
    zipped = run_round(tmp_path / "zipped", "fedzip", prune_vectors=prune_vectors)
    uploads = zipped.ledger[zipped.ledger.purpose == "outer_push"].set_index("tensor").sent_bytes_total
    assert {x.ndim for x in start.values()} == {1, 2}
    for name, x in start.items():
        codec = codec_named("fedzip" if prune_vectors or x.ndim > 1 else "fedzip(fraction=1)")
        change = (x - plain[name]).flatten()
        torch.testing.assert_close(zipped.parameters[name], x - codec.round_trip(change).view_as(x), rtol=0, atol=1e-8)
        assert uploads[name] == payload_bytes(codec.encode(change, silent))
