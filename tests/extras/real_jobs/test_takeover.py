"""With ``replicas``, the optimizer replaces the all-reduce of DDP or HSDP, or rejects the wrapper."""

import pytest
import torch

from simdist.optim import OrthDion
from tests.extras.real_jobs import takeover_checks
from tests.extras.real_jobs.cases import SETTINGS, Net, train
from tests.extras.real_jobs.torchrun import run_torchrun

TAKEN_OVER = [
    "wrapped later",
    "wrapped later, with a group",
    "wrapped earlier",
    "wrapped twice",
    "replicate",
    "replicate with ddp",
]


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    folder = tmp_path_factory.mktemp("takeover")
    run_torchrun(4, takeover_checks.__file__, folder)
    return [torch.load(folder / f"{rank}.pt") for rank in range(4)]


@pytest.fixture(scope="module")
def expected():
    model = Net()
    return train(model, OrthDion(model, **SETTINGS), range(4))


@pytest.mark.slow
@pytest.mark.parametrize("setup", [*TAKEN_OVER, "hsdp", "hsdp with a factor", "ddp within a replica", "own all-reduce"])
def test_updates_match_one_process_and_only_a_second_reduction_warns(ranks, expected, setup):
    is_averaged = setup == "own all-reduce"
    assert torch.equal(ranks[0][setup]["grad"], ranks[2][setup]["grad"]) == is_averaged
    for found in ranks:
        torch.testing.assert_close(found[setup]["params"], expected, rtol=0, atol=1e-10)
        assert [message.partition(":")[0] for message in found[setup]["warnings"]] == ["replicas"] * is_averaged


@pytest.mark.parametrize(
    ("setup", "cause"),
    [
        ("own hook", "communication hook"),
        ("ddp over other ranks", "DistributedDataParallel whose all-reduce"),
        ("fsdp1", "FullyShardedDataParallel whose all-reduce"),
        ("fsdp1 later", "FullyShardedDataParallel whose all-reduce"),
    ],
)
def test_a_wrapper_that_cannot_be_taken_over_is_rejected(ranks, setup, cause):
    assert all(cause in found[setup] for found in ranks)


def test_a_fragment_takes_its_second_hop_between_steps(ranks):
    assert all(found["second hop"] for found in ranks)


@pytest.mark.slow
def test_a_divide_factor_keeps_its_meaning(ranks):
    torch.testing.assert_close(ranks[0]["hsdp with a factor"]["grad"], ranks[0]["hsdp"]["grad"])


@pytest.mark.slow
def test_a_state_without_its_number_of_replicas_warns(ranks):
    assert "more than 4" in ranks[1]["no origin"]


def test_an_optimizer_from_before_the_process_group_is_rejected(ranks):
    message = ranks[1]["before the group"]
    assert message.startswith("replicas:")
    assert "init_process_group" in message


@pytest.mark.slow
def test_all_parameters_of_an_hsdp_model_are_required(ranks):
    assert "'experts'" in ranks[0]["part of an hsdp model"]


@pytest.mark.slow
def test_roles_are_checked_under_fsdp(ranks):
    assert "{'0.weight': 'head', '1.weight': 'matrix'}" in ranks[0]["roles"]
