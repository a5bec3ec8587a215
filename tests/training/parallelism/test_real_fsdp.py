"""The ledger and training results match PyTorch's FSDP2, HSDP and DDP on the same module.

Most cases run PyTorch in this process as rank 0 of a fake process group, since its collectives depend only on shapes.
Real gloo processes confirm that it sends the same.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.distributed.tensor.debug import CommDebugMode

from simdist._src.clock.communication.descriptors import CollectiveOp
from simdist._src.clock.communication.ledger import Ledger
from simdist._src.models.workload import Task
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.timing_builders import build_step_simulator
from tests.training.parallelism import real_fsdp
from tests.training.parallelism.real_fsdp import OPERATORS, Seen, Trained, fake_processes, train

FILE = Path(__file__).with_name("sharded_model.py")
ROOT = Path(__file__).parents[3]
FP32 = {"params": "fp32", "grads": "fp32"}
BF16 = {"params": "bf16", "grads": "bf16"}

# PyTorch warns that the gradients of a module's inputs (data) are not computed, and that its outputs must not be
# changed in place (nobody does)
pytestmark = [
    pytest.mark.filterwarnings("ignore:Full backward hook is firing:UserWarning"),
    pytest.mark.filterwarnings("ignore:FSDP2-wrapped module .* returned a view tensor:UserWarning"),
]


@dataclass(frozen=True)
class Cut:
    """A module and the submodules of it that are units (None: simdist's default)."""

    model: str
    units: tuple[str, ...] | None = None


CUTS = {
    "blocks": Cut("Net"),
    "nested": Cut("Net", ("encoder", "encoder.blocks.*", "head")),
    "one unit": Cut("Net", ()),
    "empty root": Cut("make_sequential"),
}
#: functions and classes of the file, by what is frozen in them
FROZEN = ["make_frozen", "make_frozen_start", "make_frozen_block", "make_frozen_end", "make_frozen_all_but_head"]
#: parameters have 5, 6, 7 and 10 rows, so that of 8 and of 12 shards some or most are empty
MESHES = [(1, 2), (1, 3), (1, 4), (1, 8), (1, 12), (2, 2), (2, 8), (4, 1)]


def scenario(
    cut: Cut, mesh: tuple[int, int], wire: dict[str, str] = FP32, reshard: int | None = None, steps: int = 2
) -> Scenario:
    return Scenario.from_dict(
        {
            "steps": steps,
            "workload": {
                "name": "module",
                "model": f"{FILE}:{cut.model}",
                "loss": f"{FILE}:loss",
                "dataset": f"{FILE}:make_data",
                "batch": 4,
                "sampling": "replacement",  # as the ranks' loop draws
                "units": cut.units,
            },
            "mesh": {"replicas": mesh[0], "shards": mesh[1], "reshard_after_forward": reshard},
            "optimizer": {"name": "adamw", "lr": 0.01},
            "wire": wire,
        }
    )


@cache
def built(cut: Cut) -> Task:
    """Return a module with its data, which meshes and ways of training do not change."""
    return build_task(scenario(cut, (1, 2)))


def simulated(chosen: Scenario, task: Task) -> Trained:
    """Train with simdist: what its ledger books as a collective, and the parameters at the end."""
    steps = []
    with build_engine(chosen, build_job(chosen, task)) as engine:
        for outcome in engine.steps(1, chosen.steps):
            count = sum(isinstance(op, CollectiveOp) for wave in outcome.ops for op in wave)
            ledger = Ledger(chosen.mesh.shape, build_step_simulator(chosen).plans)
            ledger.add_step(1, outcome.ops, [(0.0, 0.0)] * count)
            table = ledger.columns()
            rows = zip(table["op"], table["group_size"], table["payload_bytes"], strict=True)
            steps.append([Seen(*row) for row in rows])
        return Trained(steps, engine.parameters())


def fake(chosen: Scenario, task: Task) -> list[Seen]:
    """Return what FSDP2 sends in a step, once steps no longer differ."""
    with fake_processes(chosen.workers):
        trained = train(chosen, task=task)
    assert trained.steps[-1] == trained.steps[-2]
    return trained.steps[-1]


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize("mesh", [(1, 4), (2, 2), (4, 1)], ids=str)
def test_recorded_collective_counts_match_comm_debug_mode(mesh: tuple[int, int]) -> None:
    """PyTorch's own counter of collectives agrees with what is noted here."""
    chosen = scenario(CUTS["blocks"], mesh, steps=1)
    counting = CommDebugMode()
    with fake_processes(chosen.workers):
        trained = train(chosen, watched=counting, task=built(CUTS["blocks"]))
    counts = {OPERATORS[op.__name__][0]: count for op, count in counting.get_comm_counts().items()}
    assert counts == Counter(seen.op for step in trained.steps for seen in step)


def assert_same(cut: Cut, mesh: tuple[int, int] = (1, 4), **changes: Any) -> None:
    """The same collectives, as often; when in the step is a matter of overlap (FSDP2 asks for units in advance)."""
    chosen = scenario(cut, mesh, **changes)
    booked = simulated(chosen, built(cut)).steps[-1]
    assert booked
    assert Counter(booked) == Counter(fake(chosen, built(cut)))


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize("mesh", MESHES, ids=str)
@pytest.mark.parametrize("cut", CUTS)
def test_ledger_matches_fsdp2_collectives(cut: str, mesh: tuple[int, int]) -> None:
    assert_same(CUTS[cut], mesh)


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize("reshard", [True, False])
@pytest.mark.parametrize("cut", CUTS)
def test_ledger_matches_fsdp2_with_reshard_after_forward(cut: str, reshard: bool) -> None:
    assert_same(CUTS[cut], reshard=reshard)


SECONDARY_CUTS = CUTS | {model: Cut(model) for model in ("Twice", "InTurns", "Unused", "Recycled", *FROZEN)}


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize(
    ("mesh", "size", "more"),
    [
        ((1, 12), 3, {}),
        ((2, 8), 4, {"wire": BF16}),
        ((1, 4), 2, {"accumulate": 2, "accumulate_sync": "every"}),
        ((1, 6), 2, {"activation_checkpointing": "full"}),
        ((1, 4), 4, {}),
    ],
    ids=["padded", "hsdp", "accumulation", "checkpointing", "all shards"],
)
@pytest.mark.parametrize("cut", SECONDARY_CUTS)
def test_ledger_matches_fsdp2_with_secondary_shards(
    cut: str, mesh: tuple[int, int], size: int, more: dict[str, Any]
) -> None:
    chosen = Scenario.from_dict(scenario(SECONDARY_CUTS[cut], mesh, reshard=size).to_dict() | more)
    task = built(SECONDARY_CUTS[cut])
    assert Counter(simulated(chosen, task).steps[-1]) == Counter(fake(chosen, task))


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize("wire", [{"params": "bf16", "grads": "fp32"}, BF16], ids=lambda wire: "-".join(wire.values()))
def test_wire_codecs_match_the_fsdp2_mixed_precision_policy(wire: dict[str, str]) -> None:
    assert_same(CUTS["blocks"], (2, 2), wire=wire)


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize("reshard", [None, True, False])
@pytest.mark.parametrize("model", FROZEN)
def test_ledger_matches_fsdp2_with_frozen_parameters(model: str, reshard: bool | None) -> None:
    """A unit that no backward pass reaches is gathered for it all the same, where FSDP2 does so in advance."""
    assert_same(Cut(model), reshard=reshard)


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize("reshard", [None, True, False])
@pytest.mark.parametrize("model", ["Twice", "InTurns", "Unused", "Recycled"])
def test_units_are_gathered_for_each_call(model: str, reshard: bool | None) -> None:
    """Called twice in a row, or again after others, or never."""
    assert_same(Cut(model), reshard=reshard)


@pytest.mark.external
@pytest.mark.slow
def test_unused_parameters_are_not_reduce_scattered() -> None:
    """A layer inside of a unit that the loss does not reach."""
    assert_same(Cut("Idle"))


@dataclass(frozen=True)
class Job:
    """One training run on real processes."""

    mesh: tuple[int, int]
    ddp: bool = False

    @property
    def scenario(self) -> Scenario:
        # DDP settles down in its third step
        return scenario(CUTS["blocks"], self.mesh, steps=3 if self.ddp else 2)


JOBS = {"fsdp": Job((1, 4)), "hsdp": Job((2, 2)), "ddp": Job((4, 1), ddp=True)}
WORLD = 4


@pytest.fixture(scope="module")
def real(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[Trained]]:
    """What four gloo processes saw and ended with, by job and rank."""
    folder = tmp_path_factory.mktemp("real")
    jobs = [(job.scenario.to_dict(), job.ddp) for job in JOBS.values()]
    (folder / "jobs.json").write_text(json.dumps(jobs), "utf-8")
    command = [sys.executable, "-W", "ignore", "-m", real_fsdp.__name__, str(folder), str(WORLD)]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=240, cwd=ROOT)
    assert done.returncode == 0, done.stdout
    by_rank = [torch.load(folder / f"rank{rank}.pt", weights_only=True) for rank in range(WORLD)]
    return {
        name: [Trained([[Seen(*one) for one in step] for step in steps], params) for steps, params in found]
        for name, found in zip(JOBS, zip(*by_rank, strict=True), strict=True)
    }


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize("job", [name for name, job in JOBS.items() if not job.ddp])
def test_gloo_collectives_match_the_fake_process_group(job: str, real: dict[str, list[Trained]]) -> None:
    expected = fake(JOBS[job].scenario, built(CUTS["blocks"]))
    for trained in real[job]:
        assert trained.steps == [expected] * JOBS[job].scenario.steps


@pytest.mark.external
@pytest.mark.slow
def test_ddp_reduces_the_bytes_of_all_units(real: dict[str, list[Trained]]) -> None:
    """DDP cuts its buckets by size where the ledger has one payload per unit; together they hold the same."""
    booked = simulated(JOBS["ddp"].scenario, built(CUTS["blocks"])).steps[-1]
    assert {seen.op for seen in booked} == {"all_reduce"}
    for trained in real["ddp"]:
        # in its second step DDP tells all ranks in which order gradients came, and fills its buckets anew
        for step in (trained.steps[0], trained.steps[-1]):
            assert {(seen.op, seen.group_size) for seen in step} == {("all_reduce", WORLD)}
            assert sum(seen.payload_bytes for seen in step) == sum(seen.payload_bytes for seen in booked)


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize("job", JOBS)
def test_trained_parameters_match_pytorch_on_gloo(job: str, real: dict[str, list[Trained]]) -> None:
    task = built(CUTS["blocks"])
    initial, ours = task.initial(), simulated(JOBS[job].scenario, task).params
    for trained in real[job]:
        assert trained.params.keys() == ours.keys()
        for name, value in trained.params.items():
            moved = (value - initial[name]).abs().max()
            assert moved > 1e-3
            torch.testing.assert_close(value, ours[name], rtol=0, atol=1e-3 * float(moved))
