"""On several ranks, the torch optimizers agree with one process, with the rules' own driver and with the scenario."""

import re
from pathlib import Path

import pytest
import torch

import simdist
from scenarios.scripts import orth_dion as example
from simdist.optim import OrthDion
from simdist.program import MeshShape
from tests.extras.real_jobs.cases import PARAMETERS, RULE_RUNS, RULES, SETTINGS, STEPS, Net, is_used_rarely, train
from tests.extras.real_jobs.torchrun import run_torchrun
from tests.training.optimizers import harness

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("warm_host")]


@pytest.fixture(scope="module")
def launched(tmp_path_factory, warm_host):
    folder = tmp_path_factory.mktemp("ranks")
    # Counting FLOPs slows down every operation, and these tests ignore time.
    script, settings = Path(__file__).with_name("rank_checks.py"), {"launch.compute": "measured"}
    run = simdist.launch(script, [folder], workers=4, out=folder / "run", settings=settings)
    return run, [torch.load(folder / f"{rank}.pt") for rank in range(4)]


@pytest.fixture(scope="module")
def ranks(launched):
    return launched[1]


def train_alone(**options):
    model = Net()
    return train(model, OrthDion(model, **SETTINGS), range(4), **options)


def check_ranks(ranks, key, expected, tolerance=1e-10):
    torch.testing.assert_close(ranks[0][key], expected, rtol=0, atol=tolerance)
    for found in ranks[1:]:
        torch.testing.assert_close(found[key], ranks[0][key], rtol=0, atol=0)


def run_scenario(folder, replicas, shards):
    settings = {"mesh.replicas": replicas, "mesh.shards": shards, "dtype": "float64"}
    return simdist.run(example.scenario(), folder, steps=STEPS, settings=settings, progress=False)


@pytest.mark.external
@pytest.mark.parametrize(("shards", "first"), [(1, 1), (2, STEPS + 1)], ids=["ddp", "fsdp2 with replicas"])
def test_example_agrees_with_its_scenario_in_loss_and_bytes(launched, tmp_path, shards, first):
    def summarize(run, first):
        steps, ledger = (table[table.step.between(first, first + STEPS - 1)] for table in (run.steps, run.ledger))
        # DDP broadcasts the parameters and its bucket order once, and validation is not part of the script.
        ledger = ledger[~ledger.purpose.isin(["ddp_sync", "evaluation"])]
        sent = ledger.groupby([ledger.step - first, "purpose", "op"], observed=True).sent_bytes_total.sum()
        return steps.train_loss.tolist(), sent.to_dict()

    losses, sent = summarize(launched[0], first)
    expected_losses, expected_sent = summarize(run_scenario(tmp_path / "run", 4 // shards, shards), 1)
    assert len(losses) == STEPS
    assert losses == pytest.approx(expected_losses, rel=1e-12)
    assert sent == expected_sent
    assert {"optimizer", "grad_reduce"} <= {purpose for _, purpose, _ in sent}


@pytest.mark.external
def test_example_trains_alike_under_torchrun():
    done = run_torchrun(2, example.__file__, f"--steps={STEPS}", "--dtype=float64")

    model, expected = example.make_model().double(), []
    optimizer = OrthDion(model, **example.SETTINGS)
    batches = example.TensorBatches(example.make_data().tensors, 0.1, 0, example.BATCH, 0, torch.float64, "cpu")
    for step in range(1, STEPS + 1):
        losses = [example.compute_loss(model(x), y) for x, y in (batches.batch(rank, step) for rank in range(2))]
        expected.append(losses[0].item())
        optimizer.zero_grad()
        (sum(losses) / 2).backward()
        optimizer.step()
    assert [float(x) for x in re.findall(r"loss (\S+)", done.stdout)] == pytest.approx(expected, rel=1e-12)


@pytest.mark.parametrize(("name", "mesh"), RULE_RUNS, ids=str)
def test_rules_match_the_lockstep_driver_across_a_resume(ranks, name, mesh):
    parameters = [harness.Parameter(*parameter) for parameter in PARAMETERS]
    gradient = harness.random_gradient(parameters)
    outcome = harness.train(harness.Coroutines(), MeshShape(*mesh), RULES[name], parameters, gradient, STEPS)
    check_ranks(ranks, (name, mesh), outcome.results[0].parameters)


@pytest.mark.parametrize(
    "setup", ["ddp", "ddp by factors", "process group", "fsdp", "hsdp", "hsdp by factors", "resharded", "merged"]
)
def test_every_setup_matches_one_process_with_all_batches(ranks, setup):
    check_ranks(ranks, setup, train_alone())


@pytest.mark.parametrize("setup", ["unused in ddp", "unused in a group"])
def test_parameters_may_be_unused_on_some_or_all_replicas(ranks, setup):
    check_ranks(ranks, setup, train_alone(uses_optional=is_used_rarely))


def test_distributed_checkpoint_restores_every_replica_exactly(ranks):
    check_ranks(ranks, "checkpoint", ranks[0]["hsdp by factors"], tolerance=0)


def test_factors_in_bfloat16_are_rounded_alike_on_all_replicas(launched, ranks):
    exact = ranks[0]["process group"]
    check_ranks(ranks, "bfloat16", exact, tolerance=0.02)
    assert not all(map(torch.allclose, ranks[0]["bfloat16"], exact, strict=True))
    ledger = launched[0].ledger
    assert set(ledger[ledger.codec == "bf16"].purpose) == {"optimizer"}


def test_buckets_under_a_launch_warn_and_give_the_same_updates(launched):
    _, ranks = launched
    check_ranks(ranks, "buckets", ranks[0]["ddp by factors"])
    assert ["simdist launch" in message for message in ranks[0]["warnings of buckets"]] == [True]


def test_state_of_another_replica_is_rejected(ranks):
    assert ranks[0]["state of rank 0"] == ""
    assert "buffer@replica1" in ranks[1]["state of rank 0"]


@pytest.mark.parametrize(
    ("mistake", "named"),
    [
        ("part of a ddp model", "'experts'"),
        ("replicas inside fsdp", "[0, 2]"),
        ("replicas forgotten", "replicas="),
        ("whole mesh", "DeviceMesh"),
        ("columns", "Shard(dim=1)"),
        ("undeclared unused", "'optional.weight'"),
    ],
)
def test_invalid_setup_error_names_the_cause(ranks, mistake, named):
    assert named in ranks[0][mistake]


def test_a_launch_runs_buckets_without_threads_and_with_the_same_losses(tmp_path):
    settings = {"launch.compute": "measured"}
    runs = [
        simdist.launch(example.__file__, ["--steps", "3", *more], workers=2, out=tmp_path / name, settings=settings)
        for name, more in {"plain": [], "buckets": ["--buckets", "4"]}.items()
    ]
    assert runs[1].steps.train_loss.tolist() == pytest.approx(runs[0].steps.train_loss.tolist(), rel=1e-6)


@pytest.mark.cover(0)
def test_placeholders_are_not_taken_for_averaged_gradients(tmp_path, capfd):
    simdist.launch(example.__file__, ["--steps", "2"], workers=2, out=tmp_path, settings={"launch.shapes_only": True})
    printed = capfd.readouterr()
    assert "step 2" in printed.out
    assert "Warning" not in printed.err
