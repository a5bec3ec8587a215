"""Unextractable Protocol Models: morphs keep the function, and stages from different times do not fit together."""

import pytest
import torch

import simdist
from simdist._src.extras.catalog.schedules.pipeline.upm_model import MorphedDecoder
from simdist._src.extras.planner.core import plan
from simdist._src.runs.builders import build_task
from simdist._src.runs.scenario import Scenario
from simdist.errors import InputError

WIDTH, HIDDEN = 8, 12
SIZES = {"width": WIDTH, "depth": 3, "heads": 2, "hidden": HIDDEN, "context": 4, "batch": 2, "validation_batches": 1}
BYTE_GPT = {"name": "byte_gpt", **SIZES}
LLAMA = {"name": "decoder", **SIZES, "vocabulary": 256, "kv_heads": 1}
GPT2 = {**LLAMA, "norm": "layer", "positions": "learned", "biases": True, "mlp": "gelu"}
NEVER = 1000


@pytest.fixture
def train(tmp_path_factory):
    def train(every, epsilon=0.0, **changes):
        settings = {
            "steps": 3,
            "dtype": "float64",
            "workload": BYTE_GPT,
            "mesh": {"stages": 3},
            "optimizer": {"name": "adamw", "lr": 0.01},
            "schedule": {"name": "upm", "every": every, "epsilon": epsilon},
        }
        return simdist.run(
            Scenario.from_dict(settings | changes), tmp_path_factory.mktemp("upm") / "run", progress=False
        )

    return train


@pytest.fixture
def stored(monkeypatch):
    """Collect the task and the final parameters of each run, as its stages store them."""
    convert, stored = MorphedDecoder.state_dict, []

    def record(self, values):
        stored.append((self, values))
        return convert(self, values)

    monkeypatch.setattr(MorphedDecoder, "state_dict", record)
    return stored


@pytest.mark.cover(2)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("workload", "epsilon", "changes"),
    [
        (BYTE_GPT, 0.5, {"mesh": {"stages": 2, "shards": 3}, "evaluation": {"ema": 0.5}}),
        (LLAMA, 0.5, {"mesh": {"stages": 2, "split_at": ["blocks.0"]}}),
        (GPT2, 0.5, {}),
    ],
)
def test_a_morph_changes_the_stored_weights_but_not_the_model(train, stored, workload, epsilon, changes):
    before, after = (train(every, epsilon, workload=workload, **changes) for every in (NEVER, 3))
    (task, old), (_, new) = stored[0], stored[-1]
    for name in task.roles[-1].readers | task.roles[-1].writers:
        assert (new[name] - old[name]).norm() > 0.1 * old[name].norm(), name
    assert after.summary["final_val_loss"] == pytest.approx(before.summary["final_val_loss"], abs=1e-12)
    torch.testing.assert_close(after.parameters, before.parameters, rtol=0, atol=1e-12)
    ordinary = build_task(after.scenario)
    assert after.parameters.keys() == ordinary.initial().keys()
    loss = ordinary.loss(after.parameters, ordinary.validation[0])
    assert loss.item() == pytest.approx(after.summary["final_val_loss"], abs=1e-12)


@pytest.mark.slow
def test_stages_from_different_times_do_not_fit_together(train, stored):
    workload = {
        **BYTE_GPT,
        "width": 32,
        "hidden": None,
        "depth": 2,
        "context": 16,
        "batch": 16,
        "validation_batches": 16,
    }
    for every in (NEVER, 20):
        train(every, steps=20, workload=workload, mesh={"stages": 2}, optimizer={"name": "adamw", "lr": 0.03})
    (task, old), (_, new) = stored[0], stored[-1]
    stitched = old | {name: new[name] for name in task.roles[1].readers | task.roles[1].writers}
    tokens = torch.cat([batch[0] for batch in task.validation])
    # No prediction that ignores the context has a lower loss than the entropy of the targets.
    entropy = torch.special.entr(tokens[:, 1:].flatten().bincount() / tokens[:, 1:].numel()).sum()
    assert task.loss(new, (tokens,)) < entropy < task.loss(stitched, (tokens,)) - 0.5


# AdamW is not equivariant, so Muon's auxiliary optimizer must not move the head.
MUON = {"name": "muon", "lr": 0.02, "auxiliary": {"lr": 1e-30}}
TORCH_SGD = {"name": "torch.optim:SGD", "lr": 0.1, "momentum": 0.9, "runs_on": "gathered"}


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("optimizer", [MUON, TORCH_SGD])
def test_orthogonal_morphs_do_not_change_training_with_an_equivariant_optimizer(train, optimizer):
    plain, morphed = (train(every, optimizer=optimizer, mesh={"stages": 2, "shards": 2}) for every in (NEVER, 1))
    assert morphed.steps.train_loss.tolist() == pytest.approx(plain.steps.train_loss.tolist(), abs=1e-10)
    torch.testing.assert_close(morphed.parameters, plain.parameters, rtol=0, atol=1e-10)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["adamw", "torch.optim:AdamW"])
def test_adamw_moments_follow_a_signed_permutation_exactly(train, monkeypatch, name):
    permutation = -torch.eye(WIDTH, dtype=torch.float64).roll(1, 0)
    monkeypatch.setattr(MorphedDecoder, "draw_transform", lambda *args: permutation)
    plain, morphed = (train(every, mesh={"stages": 2}, optimizer={"name": name, "lr": 0.01}) for every in (NEVER, 1))
    torch.testing.assert_close(morphed.parameters, plain.parameters, rtol=0, atol=1e-10)


@pytest.mark.slow
def test_training_deviates_in_proportion_to_epsilon(train):
    plain, small, large = (train(1, epsilon, optimizer=MUON).parameters for epsilon in (0.0, 0.01, 0.1))
    near, far = (sum((other[name] - x).norm() for name, x in plain.items()) for other in (small, large))
    assert far / near == pytest.approx(10, rel=0.3)


@pytest.mark.slow
def test_bytes_equal_the_closed_form_and_the_plan(train):
    run = train(2, 0.1, steps=4, mesh={"stages": 3, "shards": 2}, dtype="float32")
    morphs = run.ledger[run.ledger.purpose == "morph"]
    assert morphs[morphs.axis != "shards"].sent_bytes_total.sum() == 2 * 2 * WIDTH**2 * 4
    # Per boundary, the shards gather T, the bridge, and one block's writers with their two moments.
    gathered = 2 * WIDTH**2 + 3 * WIDTH * (WIDTH + HIDDEN)
    assert morphs[morphs.axis == "shards"].sent_bytes_total.sum() == 2 * 2 * gathered * 4
    estimate = plan(run.scenario)
    assert estimate.ledger.sha256() == run.summary["ledger_sha256"]
    assert estimate.times[-1].simulated_seconds == run.summary["simulated_seconds"]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"workload": {**LLAMA, "tied": True}}, "workload.tied: got true"),
        ({"workload": {"name": "teacher"}, "mesh": {"stages": 2}}, "schedule.name: got 'upm'"),
    ],
)
def test_unsupported_settings_are_rejected(train, changes, message):
    with pytest.raises(InputError, match=message):
        train(1, **changes)
