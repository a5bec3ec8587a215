"""A streamed decoder validates several batches per gather, with the same losses."""

import pytest

from simdist._src.training.parallelism.streaming import UnitStream
from tests.training.parallelism.test_streaming import DECODER, train


@pytest.mark.parametrize(("context", "groups"), [(4, 1), (64, 3)])
def test_validation_gathers_once_for_as_many_batches_as_fit(monkeypatch, context, groups):
    gathered = []

    async def gather(stream, unit):
        gathered.extend([] if stream._encoded else [unit.name])
        await original(stream, unit)

    original = UnitStream.gather
    monkeypatch.setattr(UnitStream, "gather", gather)
    settings = {"steps": 1, "workload": DECODER | {"validation_batches": 11, "context": context}}
    assert train(True, **settings) == train(False, **settings)
    assert gathered.count("blocks.1") == 2 * groups
