"""Under real torchrun and gloo, each trainer resumes exactly, and sends the bytes of the matching scenario."""

from importlib import import_module
from importlib.util import find_spec

import pytest
import torch

import simdist
from tests.extras.real_jobs import trainer_checks
from tests.extras.real_jobs.torchrun import run_torchrun
from tests.extras.real_jobs.trainer_checks import SAVED_STEP, STEPS, make_llama, make_scenario

pytestmark = pytest.mark.slow

DDP_TRAINERS = dict.fromkeys(["transformers", "accelerate", "lightning"], "recipe") | {
    "transformers with muloco": "muloco",
    "lightning with muloco": "muloco",
    **{f"{name} with buckets": "buckets" for name in ("transformers", "accelerate", "lightning")},
}
HSDP_TRAINERS = {
    "transformers under HSDP": "recipe",
    "transformers with muloco under HSDP": "muloco",
    "transformers with buckets under HSDP": "buckets",
}
#: What a trainer sends in a step for its own metrics and checkpoints.
TRAINERS_OWN_BYTES = 100
#: From the second step on, buckets start in the backward pass, and each rank then votes on whether they still hold.
VOTE_BYTES = 4


def train_on_ranks(folder, ranks, module, *names):
    preloaded = ["transformers.trainer", "transformers.models.llama.modeling_llama"] if module == "ddp_trainers" else []
    run_torchrun(
        ranks, trainer_checks.__file__, folder, f"tests.extras.real_jobs.{module}", *names, preloaded=preloaded
    )
    return [torch.load(folder / f"{rank}.pt") for rank in range(ranks)]


def run_scenario(folder, method, make_model, shards):
    return simdist.run(make_scenario(method, make_model, shards), folder / "run", progress=False)


def check_trainer(ranks, name, run):
    ledger = run.ledger.query("axis == 'replicas' and purpose in ['grad_reduce', 'optimizer', 'outer_sync']")
    reported = [
        sum(found[name][0]["steps"][step]["reported"].get("replicas", 0) for found in ranks) for step in range(STEPS)
    ]
    expected = ledger.groupby("step").sent_bytes_total.sum().reindex(range(1, STEPS + 1), fill_value=0)
    if "buckets" in name:
        assert run.summary["buckets"] > 1
        expected.loc[2:] += VOTE_BYTES * len(ranks)
    assert reported == expected.tolist()
    for rank, found in enumerate(ranks):
        whole, resumed = (one["steps"] for one in found[name])
        assert (len(whole), len(resumed)) == (STEPS, STEPS - SAVED_STEP)
        torch.testing.assert_close(resumed[-1]["params"], whole[-1]["params"], rtol=0, atol=0)
        replicas = tuple(range(rank % (len(ranks) // 2), len(ranks), len(ranks) // 2))
        for step in (*whole, *resumed):
            assert 0 <= step["counted"].get(replicas, 0) - step["reported"].get("replicas", 0) <= TRAINERS_OWN_BYTES
        assert all(
            map(torch.equal, whole[-1]["params"], ranks[replicas[0]][name][0]["steps"][-1]["params"], strict=True)
        )


@pytest.fixture(scope="module")
def ddp_ranks(tmp_path_factory):
    folder = tmp_path_factory.mktemp("trainers")
    return train_on_ranks(folder, 2, "ddp_trainers", *DDP_TRAINERS)


@pytest.mark.external
@pytest.mark.parametrize("name", DDP_TRAINERS)
def test_trainer_that_wraps_the_model_in_ddp(ddp_ranks, name, tmp_path):
    run = run_scenario(tmp_path, DDP_TRAINERS[name], make_llama, 1)
    check_trainer(ddp_ranks, name, run)
    losses = torch.tensor([found[name][0]["losses"] for found in ddp_ranks]).mean(0)
    assert losses.tolist() == pytest.approx(run.steps.train_loss.tolist(), rel=1e-4)


@pytest.fixture(scope="module")
def hsdp_ranks(tmp_path_factory):
    return train_on_ranks(tmp_path_factory.mktemp("trainers"), 4, "ddp_trainers", *HSDP_TRAINERS)


@pytest.mark.external
@pytest.mark.parametrize("name", HSDP_TRAINERS)
def test_trainer_that_shards_the_model_after_the_optimizer_is_built(hsdp_ranks, name, tmp_path):
    run = run_scenario(tmp_path, HSDP_TRAINERS[name], make_llama, 2)
    check_trainer(hsdp_ranks, name, run)
    losses = torch.tensor([found[name][0]["losses"] for found in hsdp_ranks]).mean(0)
    assert losses.tolist() == pytest.approx(run.steps.train_loss.tolist(), rel=1e-4)


@pytest.mark.external
@pytest.mark.skipif(find_spec("torchtitan") is None, reason="needs torchtitan: make test-torchtitan")
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("shards", [1, 2])
def test_torchtitan(tmp_path, shards):
    ranks = train_on_ranks(tmp_path, 2 * shards, "titan_trainer", "torchtitan")
    make_model = import_module("tests.extras.real_jobs.titan_trainer").make_model
    check_trainer(ranks, "torchtitan", run_scenario(tmp_path, "constant recipe", make_model, shards))
