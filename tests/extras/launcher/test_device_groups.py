"""Torch's own code forms its groups from the simulated GPUs, and a wrapper that reduces nothing is named."""

import pytest

import simdist
from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.extras.launcher.driver.caveats import describe_caveats
from simdist._src.runs.storage.operation_log import read_program
from tests.extras.launcher.scripts import device_groups
from tests.extras.launcher.scripts.device_groups import MODEL_BYTES, WRAPPERS
from tests.extras.launcher.test_scripts import sum_bytes

pytestmark = pytest.mark.usefixtures("warm_host")

#: What all four ranks send for parameters and for gradients, in models. Gathering over n ranks sends n - 1 of them.
SENT = {
    "FULL_SHARD": (2 * 3, 3),
    "SHARD_GRAD_OP": (3, 3),
    "NO_SHARD": (0, 2 * 3),
    "HYBRID_SHARD": (2 * 2, 2 + 2),
    "_HYBRID_SHARD_ZERO2": (2, 2 + 2),
    "offloaded": (2 * 3, 3),
    "default mesh": (2 * 3, 3),
    "default subgroups": (0, 2 * 2),
}


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return simdist.launch(device_groups.__file__, workers=4, nodes=2, out=tmp_path_factory.mktemp("groups") / "run")


def find_step(name):
    return 3 * list(WRAPPERS).index(name) + 2


@pytest.mark.slow
@pytest.mark.parametrize("name", WRAPPERS)
def test_bytes_equal_the_closed_form(run, name):
    sent = [sum_bytes(run.ledger, step=find_step(name), purpose=one) for one in ("param_gather", "grad_reduce")]
    assert sent == [MODEL_BYTES * models for models in SENT[name]]
    assert "idle_wrappers" not in run.summary


@pytest.mark.slow
@pytest.mark.parametrize(("name", "copies"), [("FULL_SHARD", 0), ("offloaded", 3)])
def test_an_offloaded_shard_is_copied_for_both_passes_and_its_gradient_once(run, name, copies):
    log = read_program(run.folder / "program.json")
    _, waves = list(log.iter_steps(0))[find_step(name) - 1]
    ops = [op for index in waves for op in log.waves[index] if isinstance(op, ComputeOp)]
    assert sum(op.memory_bytes for op in ops if op.work == "host_copy") == copies * MODEL_BYTES / 4


@pytest.mark.slow
def test_the_headline_names_a_wrapper_that_reduces_no_gradient(tmp_path):
    (script := tmp_path / "train.py").write_text(
        "import torch\n"
        "torch.distributed.init_process_group('gloo')\n"
        "model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))\n"
        "model.module(torch.ones(4)).sum().backward()\n"
        "torch.optim.SGD(model.parameters()).step()\n"
    )
    summary = simdist.launch(script, workers=2, out=tmp_path / "run").summary
    assert summary["idle_wrappers"] == ["DDP"]
    assert "DDP" in describe_caveats(summary)[0]
