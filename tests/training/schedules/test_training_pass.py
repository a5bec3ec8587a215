"""Training pass invariants: accumulation, clipping, checkpointing, mixed precision and decay groups."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
import torch
from torch import Tensor

from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, StepOps
from simdist._src.clock.communication.ledger import Ledger
from simdist._src.extras.planner.core import plan
from simdist._src.models.workload import Task
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.timing_builders import build_step_simulator
from tests.models.catalogue import MODELS
from tests.models.plain_loop import drop_buffers, plain_loop
from tests.training.parallelism.real_fsdp import Seen, fake_processes, train

GPT = {"name": "byte_gpt", "width": 16, "depth": 2, "heads": 2, "context": 12, "batch": 2, "validation_batches": 1}
MESHES = [(1, 1), (1, 4), (4, 1), (2, 2)]

pytestmark = [
    pytest.mark.filterwarnings("ignore:Full backward hook is firing:UserWarning"),
    pytest.mark.filterwarnings("ignore:FSDP2-wrapped module .* returned a view tensor:UserWarning"),
]


def scenario(mesh: tuple[int, int], **changes: Any) -> Scenario:
    return Scenario.from_dict(
        {
            "steps": 3,
            "dtype": "float64",
            "workload": GPT,
            "mesh": {"replicas": mesh[0], "shards": mesh[1]},
            "optimizer": {"name": "adamw", "lr": 0.01},
            **changes,
        }
    )


class Trained:
    """What a scenario did, in this process."""

    def __init__(self, chosen: Scenario, task: Task | None = None) -> None:
        self.reports: list[dict[str, Any]] = []
        self.ops: list[StepOps] = []
        self.after: list[dict[str, Tensor]] = []
        task = task or build_task(chosen)
        with build_engine(chosen, build_job(chosen, task)) as engine:
            for outcome in engine.steps(1, chosen.steps):
                self.reports.append(outcome.report)
                self.ops.append(outcome.ops)
                self.after.append(drop_buffers(engine.parameters(), task))
        self.params = self.after[-1]
        self.task, self.scenario = task, chosen

    @property
    def losses(self) -> list[float]:
        return [report["train_loss"] for report in self.reports]

    def seen(self) -> list[Seen]:
        """The last step's collectives."""
        count = sum(isinstance(op, CollectiveOp) for wave in self.ops[-1] for op in wave)
        ledger = Ledger(self.scenario.mesh.shape, build_step_simulator(self.scenario).plans)
        ledger.add_step(1, self.ops[-1], [(0.0, 0.0)] * count)
        table = ledger.columns()
        rows = zip(table["op"], table["group_size"], table["payload_bytes"], strict=True)
        return [Seen(*row) for row in rows]  # type: ignore[arg-type] # columns are objects

    def flops(self, purpose: str) -> float:
        ops = (op for wave in self.ops[-1] for op in wave)
        return sum(op.flops for op in ops if isinstance(op, ComputeOp) and op.purpose == purpose)


def close(one: dict[str, Tensor], other: dict[str, Tensor], tolerance: float = 1e-11) -> None:
    assert one.keys() == other.keys()
    for name, x in one.items():
        torch.testing.assert_close(x, other[name], rtol=0, atol=tolerance)


def sends_what_fsdp2_sends(chosen: Scenario) -> None:
    task = build_task(chosen)
    with fake_processes(chosen.workers):
        theirs = train(chosen, task=task)
    assert Counter(Trained(chosen, task).seen()) == Counter(theirs.steps[-1])


# -- who draws what ---------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["inline", "stacked"])
def test_a_step_sees_the_same_examples_however_they_are_dealt_out(engine: str) -> None:
    """1 x 16, 4 x 4, 16 x 1, and 2 workers with 4 micro-batches of 2."""
    found = []
    for workers, batch, accumulate in ((1, 16, 1), (4, 4, 1), (16, 1, 1), (2, 2, 4)):
        workload = {**GPT, "batch": batch}
        chosen = scenario((1, workers), workload=workload, accumulate=accumulate, engine={"name": engine})
        found.append(Trained(chosen))
    for other in found[1:]:
        close(found[0].params, other.params)
        assert other.losses == pytest.approx(found[0].losses, abs=1e-12)
        assert other.reports[-1]["val_loss"] == pytest.approx(found[0].reports[-1]["val_loss"], abs=1e-12)


@pytest.mark.slow
def test_what_is_judged_depends_neither_on_the_batch_nor_on_the_workers() -> None:
    """To the bit: the same weights have the same validation loss."""
    frozen = {"optimizer": {"name": "sgd", "lr": 1e-30}, "dtype": "float32", "steps": 1}
    found = {
        Trained(scenario((1, workers), workload={**GPT, "batch": batch}, **frozen)).reports[-1]["val_loss"]
        for workers, batch in ((1, 1), (1, 8), (3, 2), (5, 16))
    }
    assert len(found) == 1


# -- accumulation -----------------------------------------------------------------------------------------------------


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize("sync", ["last", "every"])
@pytest.mark.parametrize("mesh", [(1, 4), (2, 2)], ids=str)
def test_accumulation_sends_what_fsdp2_sends(mesh: tuple[int, int], sync: str) -> None:
    chosen = MODELS["nanoGPT"].scenario(mesh, steps=2, accumulate=3, accumulate_sync=sync)
    sends_what_fsdp2_sends(chosen)


@pytest.mark.slow
def test_a_codec_rounds_each_micro_batch_where_each_is_sent() -> None:
    """With one sum the micro-batches are added up before they are encoded."""
    wire = {"params": "fp64", "grads": "bf16"}
    last, every = (
        Trained(scenario((1, 2), accumulate=2, accumulate_sync=sync, wire=wire)).params for sync in ("last", "every")
    )
    assert any(not torch.equal(x, every[name]) for name, x in last.items())


@pytest.mark.slow
def test_modules_accumulate_with_their_buffers_and_draws() -> None:
    """Batch norm's running means follow micro-batch by micro-batch; dropout draws as for as many workers."""
    for name in ("ResNet-18", "nanoGPT"):
        chosen = MODELS[name].scenario((2, 1), steps=3, accumulate=2, clip_grad_norm=0.5)
        ours = Trained(chosen)
        params, losses, _ = plain_loop(chosen, ours.task)
        close(ours.params, params, 1e-9)
        assert ours.losses == pytest.approx(losses, abs=1e-10)


# -- clipping ---------------------------------------------------------------------------------------------------------


def test_a_norm_below_the_limit_changes_nothing() -> None:
    close(Trained(scenario((1, 2), clip_grad_norm=1e6)).params, Trained(scenario((1, 2))).params, 0.0)


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize("mesh", [(1, 4), (2, 2)], ids=str)
def test_clipping_sends_what_fsdp2_sends(mesh: tuple[int, int]) -> None:
    """A number for each parameter, over the shards."""
    chosen = MODELS["LoRA transformer"].scenario(mesh, steps=2, clip_grad_norm=1.0)
    sends_what_fsdp2_sends(chosen)


# -- activation checkpointing -----------------------------------------------------------------------------------------


@pytest.mark.slow
def test_checkpointing_takes_a_second_forward_pass_and_changes_no_value() -> None:
    plain, again = (Trained(scenario((1, 4), activation_checkpointing=kind)) for kind in ("none", True))
    close(plain.params, again.params, 0.0)
    units = {unit.name: unit.again.full * unit.forward_flops for unit in again.task.units}
    assert again.flops("forward") == plain.flops("forward")
    # the root (embedding, head, loss) is not checkpointed, and nobody needs a block's last product again
    assert all(0.7 < unit.again.full < 1 for unit in again.task.units if not unit.root)
    assert again.flops("backward") - plain.flops("backward") == pytest.approx(sum(units.values()) - units["root"])
    assert again.seen() == plain.seen()


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize("reshard", [None, False])
def test_checkpointing_sends_what_fsdp2_sends(reshard: bool | None) -> None:
    """The second forward pass finds the unit gathered for its backward pass."""
    model = MODELS["nanoGPT"]
    chosen = model.scenario((1, 4), steps=2, activation_checkpointing="full", reshard_after_forward=reshard)
    sends_what_fsdp2_sends(chosen)


@pytest.mark.slow
def test_a_plan_counts_the_memory_that_checkpointing_leaves() -> None:
    one, other = (plan(scenario((1, 4), activation_checkpointing=kind)) for kind in ("none", "full"))
    assert other.memory.in_use() < one.memory.in_use() == other.memory.in_use("none")
    assert other.step_seconds > one.step_seconds
    assert other.memory.chosen == "full"


# -- weight decay -----------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["adamw", "torch.optim:AdamW", "muon"])
def test_weight_decay_goes_where_the_groups_say(optimizer: str) -> None:
    """Without a gradient's share: what decays is seen in how far parameters shrink."""
    groups = {"*": 0.5, "*norm*": 0.0, "head": 0.25}
    rule = {"name": optimizer, "lr": 0.01, "weight_decay": 0.0}
    before = scenario((1, 2)).workload.build(0, torch.float64, torch.device("cpu")).initial()
    one, other = (
        Trained(scenario((1, 2), steps=1, optimizer=rule, weight_decay_groups=wanted)).params for wanted in (groups, {})
    )
    for name, x in before.items():
        decay = 0.25 if name == "head" else 0.0 if "norm" in name else 0.5
        torch.testing.assert_close(other[name] - one[name], 0.01 * decay * x, rtol=0, atol=1e-15)


# -- number formats ---------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["inline", "stacked"])
def test_a_bfloat16_run_holds_and_sends_bfloat16(engine: str) -> None:
    chosen = scenario((2, 2), dtype="bfloat16", engine={"name": engine})
    low, high = Trained(chosen), Trained(scenario((2, 2), dtype="float32"))
    for name, x in low.params.items():
        assert x.dtype == torch.bfloat16
        assert not torch.equal(x.float(), high.params[name])
    assert [one.payload_bytes * 2 for one in low.seen()] == [one.payload_bytes for one in high.seen()]
    assert low.losses == pytest.approx(high.losses, rel=0.03)
    assert low.losses[0] != high.losses[0]


POLICIES = [
    {"param_dtype": "bfloat16"},
    {"param_dtype": "bfloat16", "reduce_dtype": "bfloat16"},
    {"param_dtype": "bfloat16", "output_dtype": "unchanged"},
]


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize("policy", POLICIES, ids=lambda p: "-".join(p.values()))
@pytest.mark.parametrize("mesh", [(1, 4), (2, 2)], ids=str)
def test_mixed_precision_sends_what_fsdp2_sends(mesh: tuple[int, int], policy: dict[str, str]) -> None:
    chosen = MODELS["LoRA transformer"].scenario(mesh, steps=2, dtype="float32", precision=policy, accumulate=2)
    sends_what_fsdp2_sends(chosen)


@pytest.mark.slow(quick=2)
@pytest.mark.parametrize("policy", POLICIES, ids=lambda p: "-".join(p.values()))
def test_mixed_precision_computes_in_the_format_and_trains_in_the_runs(policy: dict[str, str]) -> None:
    """One worker, so that nothing is summed: a plain loop that casts what FSDP2 casts."""
    chosen = scenario((1, 1), dtype="float32", precision=policy, steps=2)
    task = build_task(chosen)
    params = {name: x.requires_grad_() for name, x in task.initial().items()}
    optimizer = torch.optim.AdamW(params.values(), lr=0.01, betas=(0.9, 0.95), weight_decay=0.0)
    for step in (1, 2):
        optimizer.zero_grad()
        cast = {name: x.to(torch.bfloat16) for name, x in params.items()}
        task.loss(cast, task.batch(0, step)).backward()
        optimizer.step()
    ours = Trained(chosen)
    # two roundings of numbers around one: processors add in other orders
    close(ours.params, {name: x.detach() for name, x in params.items()}, 2.5e-7)
    full = Trained(scenario((1, 1), dtype="float32", steps=2))
    assert any(not torch.allclose(x, full.params[name], atol=1e-5) for name, x in ours.params.items())
