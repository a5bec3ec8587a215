"""The replicas stay equal while wrappers and optimizers change, or the optimizer says that they are not."""

import pytest
import torch

from simdist.optim import OrthDion
from tests.extras.real_jobs import handover_checks
from tests.extras.real_jobs.cases import SETTINGS, Net, compute_loss, train
from tests.extras.real_jobs.torchrun import run_torchrun


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    folder = tmp_path_factory.mktemp("handover")
    run_torchrun(4, handover_checks.__file__, folder)
    return [torch.load(folder / f"{rank}.pt") for rank in range(4)]


@pytest.mark.slow
@pytest.mark.parametrize("setup", ["same wrapper", "new wrapper", "hsdp"])
def test_another_optimizer_gets_mean_gradients_and_gives_the_reduction_back(ranks, setup):
    expected = handover_checks.take_turns(Net(), range(4))
    for found in ranks:
        torch.testing.assert_close(found[setup]["params"], expected, rtol=0, atol=1e-10)
    assert not torch.equal(ranks[0][setup]["grad"], ranks[2][setup]["grad"])


@pytest.mark.slow
def test_a_model_may_be_sharded_after_its_optimizer_is_created(ranks):
    model = Net()
    expected = train(model, OrthDion(model, **SETTINGS), range(4))
    torch.testing.assert_close(ranks[3]["sharded later"]["params"], expected, rtol=0, atol=1e-10)
    assert not torch.equal(ranks[0]["sharded later"]["grad"], ranks[2]["sharded later"]["grad"])
    assert ranks[0]["sharded later"]["sent"].keys() == {"replicas", "shards"}


@pytest.mark.slow
def test_every_scaler_sees_an_overflow_on_one_replica(ranks):
    assert [found["scale"] for found in ranks] == [256] * 4


@pytest.mark.slow
def test_weights_that_differ_are_reported_with_their_likely_cause(ranks):
    assert "same seed" in ranks[0]["other start"]
    [message] = ranks[0]["other rate"]
    assert "learning rate" in message
    assert (ranks[1]["other start"], ranks[1]["other rate"]) == (None, [])


@pytest.mark.slow
def test_all_ranks_get_the_mean_of_the_replicas_gradient_norms(ranks):
    norms = []
    for members in ((0, 1), (2, 3)):
        model = Net()
        (sum(compute_loss(model, rank, 0) for rank in members) / 2).backward()
        norms.append(torch.cat([param.grad.flatten() for param in model.parameters()]).norm())
    assert len({float(found["norm"]) for found in ranks}) == 1
    torch.testing.assert_close(ranks[0]["norm"], sum(norms) / 2)


@pytest.mark.slow
def test_a_consolidated_state_has_the_size_of_its_tensors(ranks):
    own, consolidated = ranks[0]["files"]
    assert 3 * own < consolidated < 4.5 * own


@pytest.mark.slow
def test_no_forward_hook_outlasts_the_first_step(ranks):
    assert ranks[0]["hooks"] == 0


@pytest.mark.slow
def test_optimizers_share_the_groups_of_their_buckets_which_keep_the_timeout(ranks):
    assert [found["timeouts"] for found in ranks] == [[handover_checks.TIMEOUT.seconds] * 2] * 4
