"""Under wrappers and after edits, two ranks agree with one process, or raise an InputError."""

from pathlib import Path

import pytest
import torch

import simdist
from simdist.optim import OrthDion, RuleOptimizer
from simdist.optimizers import Muon
from tests.extras.real_jobs.cases import SETTINGS, Net, train, train_with_edits
from tests.extras.real_jobs.test_distributed import check_ranks

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    folder, script = tmp_path_factory.mktemp("ranks"), Path(__file__).with_name("wrapper_checks.py")
    simdist.launch(script, [folder], workers=2, out=folder / "run", settings={"launch.compute": "measured"})
    return [torch.load(folder / f"{rank}.pt") for rank in range(2)]


@pytest.mark.external
@pytest.mark.parametrize(
    ("setup", "run"),
    [
        ("accelerate", train),
        ("copy", train),
        ("overflow", lambda *args: train(*args, steps=[0, 2])),
        ("edited shards", train_with_edits),
        ("edited replicas", train_with_edits),
    ],
)
def test_setup_matches_one_process(ranks, setup, run):
    model = Net()
    check_ranks(ranks, setup, run(model, OrthDion(model, **SETTINGS), range(2)))


@pytest.mark.external
def test_zero_redundancy_matches_one_process_across_a_resume(ranks):
    model = Net()
    check_ranks(ranks, "zero", train(model, RuleOptimizer(model, Muon(lr=0.05)), range(2)))


def test_pickle_with_replicas_warns_and_keeps_the_state(ranks):
    for found in ranks:
        [warning], params = found["pickle"]
        assert "state_dict" in warning
        torch.testing.assert_close(params, found["copy"], rtol=0, atol=0)


@pytest.mark.external
@pytest.mark.parametrize("use_orig_params", [False, True])
def test_elementwise_rule_matches_torch_on_flat_shards(ranks, use_orig_params):
    for found in ranks:
        torch.testing.assert_close(*found["elementwise", use_orig_params], rtol=0, atol=1e-12)


@pytest.mark.parametrize(
    ("mistake", "named"),
    [
        *((("fsdp1", original, first), "fully_shard") for original in (False, True) for first in (False, True)),
        ("sharded later", "fully_shard"),
        ("mixed roles", "'role'"),
        ("fsdp1 added later", "fully_shard"),
        ("removed from ddp", "'head.weight'"),
    ],
    ids=str,
)
def test_unsupported_setup_error_names_the_remedy(ranks, mistake, named):
    assert named in ranks[0][mistake]
