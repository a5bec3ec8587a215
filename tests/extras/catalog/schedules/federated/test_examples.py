"""The example scenarios of FedBR, FedImpro and SFPrompt."""

from pathlib import Path

import pytest
import torch

import simdist
from simdist._src.extras.planner.core import plan
from simdist._src.runs.builders import build_job, build_task
from simdist._src.runs.scenario.loading import load_scenario

pytestmark = pytest.mark.slow

SCENARIOS = Path(__file__).parents[5] / "scenarios"
SLOTS, ROUNDS, HIDDEN, BATCH = 2, 2, 8, 32
SMALL = ["steps=4", "schedule.every=2", "mesh.replicas=3", f"workload.hidden={HIDDEN}", "workload.validation_batches=1"]


def train(name, *changes):
    return simdist.run(load_scenario(str(SCENARIOS / f"{name}.py"), list(changes)), progress=False)


@pytest.mark.cover(1)
@pytest.mark.parametrize(
    ("name", "weights", "clients", "extra"),
    [
        # The pseudo-data is uploaded once and downloaded by each client. The projection head travels in each round.
        ("fedbr", ["balance", "contrast"], "null", (1 + SLOTS) * BATCH * 64 + ROUNDS * SLOTS * 2 * 2 * HIDDEN**2),
        ("fedimpro", ["weight"], "40", ROUNDS * SLOTS * 2 * 2 * 10 * HIDDEN),
    ],
)
def test_without_its_extra_losses_a_method_is_fedavg_with_extra_bytes(name, weights, clients, extra):
    fedavg = train(name, *SMALL, f"schedule={{name: fedavg, every: 2, clients: {clients}}}")
    off = train(name, *SMALL, *(f"schedule.{key}=0" for key in weights))
    assert off.summary["params_sha256"] == fedavg.summary["params_sha256"]
    assert off.summary["sent_bytes_total"] - fedavg.summary["sent_bytes_total"] == 4 * extra
    for kept in weights:
        on = train(name, *SMALL, *(f"schedule.{key}=0" for key in weights if key != kept))
        assert on.summary["params_sha256"] != fedavg.summary["params_sha256"]
    assert plan(off.scenario).ledger.sha256() == off.summary["ledger_sha256"]


def test_fedimpro_estimates_the_statistics_of_the_classes_that_a_batch_has():
    scenario = load_scenario(str(SCENARIOS / "fedimpro.py"), [*SMALL, "schedule.rate=1"])
    program = scenario.schedule.program(build_job(scenario, build_task(scenario)))
    features = 0.01 * torch.randn(4, HIDDEN, generator=torch.Generator().manual_seed(0))
    old = {"mean": torch.ones(10, HIDDEN), "std": torch.full((10, HIDDEN), 0.1)}
    new = program.estimate(old, features, torch.tensor([2, 2, 2, 5]))
    old["mean"][2], old["mean"][5], old["std"][2] = features[:3].mean(0), features[3], features[:3].std(0)
    torch.testing.assert_close(new, old)


def test_sfprompt_sends_activations_of_the_split_steps_and_only_the_prompts_and_the_tail():
    run = train("sfprompt", "steps=3", "schedule.every=3", "schedule.local_loss_steps=2", "mesh.replicas=3")
    batch, tokens, prompts, width = 8, 8, 2, 32
    per_client = 4 * batch * (tokens + prompts) * width + 2 * (10 * (width + 1) + prompts * width)
    assert run.summary["sent_bytes_total"] == 4 * SLOTS * per_client
