"""Under real gloo, codecs and compressors give the scenario's losses and the bytes of its ledger."""

import pickle

import pytest
import torch

import simdist
from simdist.errors import InputError
from simdist.optim import OrthDion
from tests.extras.real_jobs import encoded_checks
from tests.extras.real_jobs.encoded_checks import CASES, RUNS, SETTINGS, STEPS, example, make_data, make_model
from tests.extras.real_jobs.torchrun import run_torchrun


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    folder = tmp_path_factory.mktemp("gloo")
    run_torchrun(4, encoded_checks.__file__, folder)
    return [torch.load(folder / f"{rank}.pt") for rank in range(4)]


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize(("name", "shards"), RUNS)
def test_losses_and_bytes_match_the_scenario_across_a_checkpoint(ranks, name, shards, tmp_path):
    options = dict(CASES[name])
    scenario = simdist.Scenario(
        steps=STEPS,
        dtype="float64",
        workload={
            "name": "module",
            "model": make_model,
            "loss": example.compute_loss,
            "dataset": make_data,
            "batch": 4,
            "sampling": "replacement",  # as the ranks' loop draws
        },
        mesh={"replicas": 4 // shards, "shards": shards},
        wire=options.pop("wire", {}),
        compression={"replicas": options.pop("compression", None)},
        optimizer={"name": "orth_dion", **SETTINGS, **options},
    )
    run = simdist.run(scenario, tmp_path / "run", progress=False)
    losses, sent, reported = torch.tensor([found[name, shards] for found in ranks], dtype=torch.float64).sum(0).T
    assert (losses / 4).tolist() == pytest.approx(run.steps.train_loss.tolist(), rel=1e-10)
    assert reported.tolist() == pytest.approx(sent.tolist(), abs=4)  # each rank rounds its share
    ledger = run.ledger[run.ledger.purpose.isin(["grad_reduce", "optimizer"])]
    is_fsdp = (ledger.purpose == "grad_reduce") & (ledger.op == "reduce_scatter") & ~ledger.tensor.str.contains(":")
    # A cast's all-reduce pads the 395 gradient elements, and each stack's factor, to a multiple of the ranks.
    factors = ledger.query("step == 1 and purpose == 'optimizer' and op == 'all_reduce' and axis == 'replicas'")
    padding = 2 * 3 * 2 * (1 + (-(factors.payload_bytes // 2) % 4).sum()) if name == "casts" else 0
    assert (sent - padding).tolist() == ledger[~is_fsdp].groupby("step").sent_bytes_total.sum().tolist()


@pytest.mark.slow
def test_state_and_replicas_are_checked(ranks):
    assert "compression@replica1of4" in ranks[1]["foreign state"]
    assert ranks[1]["merged state"] == ""
    assert "compression: got a value without replicas" in ranks[1]["no replicas"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"wire": {"params": "bf16"}}, "wire.params"),
        ({"wire": {"factors": "int3"}}, "wire.factors.*'int3'"),
        ({"wire": {"factors": "int4"}, "factor_dtype": torch.bfloat16}, "factor_dtype: got torch.bfloat16"),
        ({"compression": "powersdg"}, "compression.*'powersdg'"),
        ({"compression": {"groups": {"haed": "int8"}}}, "compression.groups: got 'haed'"),
    ],
)
def test_invalid_argument_is_named(options, message):
    with pytest.raises(InputError, match=message):
        OrthDion(make_model(), **SETTINGS, **options).step()


def test_pickle_keeps_the_step_of_the_codecs():
    optimizer = OrthDion(make_model(), **SETTINGS, **example.COMPRESSED)
    optimizer.step()
    assert pickle.loads(pickle.dumps(optimizer)).state_dict()["state"][0]["encoding_step"] == 1
