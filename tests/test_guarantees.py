"""Each guarantee of the README, through the public API, against PyTorch on the same module."""

from collections import Counter
from functools import partial

import pytest
import torch

import simdist
from simdist._src.runs.builders import build_task
from simdist._src.runs.scenario.loading import override
from tests.models.plain_loop import plain_loop
from tests.training.parallelism import test_fsdp_streams as streams
from tests.training.parallelism.fsdp_streams import ends, noted
from tests.training.parallelism.real_fsdp import fake_processes, train
from tests.training.parallelism.test_real_fsdp import CUTS, scenario

pytestmark = pytest.mark.external

FLOPS = 2000.0
SETTINGS = {
    "compute": {"device": "custom", "peak_flops": FLOPS, "mfu": 1.0},
    "network": {"topology": "star", "collectives": "ring", "bandwidth": "1Gbit/s", "latency": 0},
    "overlap.policy": "fsdp",
}


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("guarantees")
    profile = folder / "profile.yaml"
    profile.write_text("optimizer: {adamw: 0}")  # FSDP2's timeline ends with the last gradient
    chosen = override(scenario(CUTS["blocks"], (1, 4), steps=3), SETTINGS)
    return simdist.run(chosen, folder / "run", settings={"compute.profile": str(profile)}, progress=False)


def test_payload_bytes_are_those_of_fsdp2(run):
    with fake_processes(4):
        theirs = train(run.scenario).steps[-1]
    ours = run.ledger.query("step == 3")[["op", "group_size", "payload_bytes"]]
    assert theirs
    assert Counter(ours.itertuples(index=False, name=None)) == Counter(theirs)


def test_retiming_gives_the_times_of_a_full_run_and_of_fsdp2s_streams(run, tmp_path):
    network = {"network.bandwidth": 8 * streams.BYTES}
    (retimed,) = run.retime(network)
    full = simdist.run(run.scenario, tmp_path, settings=network, progress=False)
    times = retimed.steps.simulated_seconds.tolist()
    assert times == full.steps.simulated_seconds.tolist() != run.steps.simulated_seconds.tolist()
    task = build_task(run.scenario)
    with fake_processes(4), noted() as device:
        train(run.scenario, task=task)
    done = ends(device.work, partial(streams.seconds, FLOPS))
    assert times[-1] - times[-2] == pytest.approx(max(done[: device.steps[-1]]) - max(done[: device.steps[-2]]))


def test_a_run_resumed_on_ray_has_the_same_bits_and_the_weights_of_pytorch(run, tmp_path, warm_actors):
    stopped = simdist.run(run.scenario, tmp_path, on_step=lambda row: row["step"] == 1, progress=False)
    assert stopped.summary["status"] == "stopped"
    resumed = simdist.resume(stopped, settings={"engine.name": "ray", "engine.actors": 2}, progress=False)
    assert resumed.summary["params_sha256"] == run.summary["params_sha256"]
    theirs, _, _ = plain_loop(override(run.scenario, {"dtype": "float64"}))
    for name, ours in resumed.parameters.items():
        torch.testing.assert_close(ours.flatten(), theirs[name].flatten().float())
