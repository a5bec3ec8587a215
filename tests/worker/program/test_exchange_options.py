"""``mesh.one_hop`` and ``mesh.send_padding`` reach pipeline stages and tensor-parallel slices."""

import pytest

from tests.runs.test_wire_schedule import (
    HIDDEN,
    MATRICES,
    ORTH_DION,
    OTHERS,
    RANK,
    WIDTH,
    count_crossing_bytes,
    plan_cycle,
    train,
)

DECODER = {"name": "decoder", "width": WIDTH, "hidden": HIDDEN, "depth": 3, "heads": 2, "context": 8, "vocabulary": 256}
each_split = pytest.mark.parametrize(
    "split",
    [{"mesh.stages": 3, "network.site_size": 3}, {"mesh.tensor": 2, "network.site_size": 2, "workload": DECODER}],
    ids=["stages", "tensor"],
)


@pytest.mark.slow
@each_split
def test_one_hop_saves_latency_at_equal_bytes(split):
    two, one = (plan_cycle(**split, **{"network.latency": 10, "mesh.one_hop": hop}) for hop in (False, True))
    assert count_crossing_bytes(one) == count_crossing_bytes(two)
    assert one.step_seconds < two.step_seconds - 9


@each_split
def test_padding_adds_the_factors_of_the_dummies(split):
    bare, padded = (plan_cycle(optimizer=ORTH_DION, **split, **{"mesh.send_padding": pads}) for pads in (False, True))
    # A stage pads its one down projection. Slices also pad the 9 input and the 3 output projections of attention.
    dummies = [(WIDTH, HIDDEN)] + (2 * [(WIDTH, WIDTH)] if "mesh.tensor" in split else [])
    expected = 4 * RANK * sum(m + n for m, n in dummies) / split.get("mesh.tensor", 1)
    assert count_crossing_bytes(padded) - count_crossing_bytes(bare) == pytest.approx(expected)


@pytest.mark.slow
def test_stages_swap_their_whole_gradients_on_every_engine(tmp_path):
    changes = {"mesh.stages": 3, "mesh.one_hop": True, "wire.grads": "bf16", "steps": 1}
    first, second = (train(tmp_path / name, **changes, **{"engine.name": name}) for name in ("inline", "stacked"))
    assert set(first.ledger.query("axis == 'replicas'").op) == {"all_gather"}
    assert 3 * count_crossing_bytes(plan_cycle(**changes)) == pytest.approx(
        2 * sum(m * n for m, n in MATRICES + OTHERS)
    )
    for key in ("params_sha256", "ledger_sha256"):
        assert first.summary[key] == second.summary[key]
