"""Error feedback on batches of gradients equals error feedback on each gradient."""

from unittest import mock

import pytest
import torch

import simdist
from simdist.aggregation import Compression, ErrorFeedback


@pytest.mark.slow
@pytest.mark.cover(2)
@pytest.mark.parametrize("codec", ["sign", "int4(bucket=5)", "topk(k=3)", "randk(k=3, rescale=false)", "bf16"])
@pytest.mark.parametrize("engine", ["inline", "stacked"])
@pytest.mark.parametrize(
    ("replicas", "shards", "axis"), [(2, 2, "replicas"), (3, 1, "replicas"), (2, 3, "replicas"), (1, 2, "shards")]
)
def test_batches_change_no_bit_byte_or_time(codec, engine, replicas, shards, axis, tmp_path):
    scenario = simdist.Scenario(
        steps=2,
        workload={
            "name": "byte_gpt",
            "width": 8,
            "hidden": 12,
            "depth": 1,
            "heads": 1,
            "context": 4,
            "validation_batches": 1,
        },
        mesh={"replicas": replicas, "shards": shards, "one_hop": replicas == 2},
        optimizer={"name": "sgd", "lr": 0.1},
        compression={axis: {"name": "error_feedback", "codec": codec, "momentum": 0.5}},
        engine={"name": engine},
    )
    with mock.patch.object(ErrorFeedback, "mean", autospec=True, side_effect=ErrorFeedback.mean) as mean:
        batched = simdist.run(scenario, tmp_path / "batched", progress=False)
        calls = mean.call_count
        with mock.patch.object(ErrorFeedback, "combine", Compression.combine):
            separate = simdist.run(scenario, tmp_path / "separate", progress=False)
    assert 2 * calls < mean.call_count
    torch.testing.assert_close(dict(batched.parameters), dict(separate.parameters), rtol=0, atol=0)
    assert batched.ledger.equals(separate.ledger)
