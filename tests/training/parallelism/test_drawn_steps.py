"""On drawn settings, a run trains as a plain PyTorch loop does, and sends and computes what the closed forms say."""

import math
import random
from collections import Counter
from fnmatch import fnmatchcase

import pytest
import torch

from simdist import Scenario
from simdist._src.clock.communication.descriptors import CollectiveOp
from tests.training.schedules.test_training_pass import Trained

STEPS = 4
LR = 0.05
WORKLOAD = {"name": "decoder", "width": 6, "depth": 2, "heads": 1, "hidden": 7, "vocabulary": 256, "context": 3}


def draw_scenario(seed):
    draw = random.Random(seed)
    is_local = seed % 3 == 2
    replicas = draw.choice([2, 3] if is_local else [1, 2, 3])
    # Four shards pad the matrices, whose heights are 6 and 7.
    shards = draw.choice([1, 2, 4] if replicas < 3 else [1, 2])
    sharding = draw.choice(["full", "full", "gradients", "optimizer"])
    mesh = {"replicas": replicas, "shards": shards, "sharding": sharding}
    settings = {
        "steps": STEPS,
        "workload": {**WORKLOAD, "batch": draw.choice([1, 2]), "validation_batches": 2, "tied": draw.random() < 0.3},
        "optimizer": draw.choice(
            [
                {"name": "adamw", "lr": LR, "betas": (0.8, 0.9), "eps": 1e-3},
                {"name": "sgd", "lr": LR, "momentum": 0.7},
            ]
        ),
        "weight_decay_groups": draw.choice([{}, {"*": 0.3, "*norm*": 0.0}, {"blocks.1.*": 0.2}]),
        "lr_schedule": draw.choice([{}, {"warmup": 3}, {"shape": "step", "milestones": [1, 3], "gamma": 0.5}]),
        "accumulate": draw.choice([1, 2]),
        "clip_grad_norm": draw.choice([None, 0.2, 1e3]),
        "activation_checkpointing": draw.choice(["none", "full"]),
        "evaluation": {"every": 2, "ema": None if is_local else draw.choice([None, 0.6])},
        "engine": {"name": ["inline", "stacked"][seed % 2]},
    }
    if sharding == "full":
        mesh["reshard_after_forward"] = draw.choice([None, True, False])
        settings["accumulate_sync"] = draw.choice(["last", "every", "shards"])
    if is_local:
        outer = {"lr": draw.choice([0.7, 1.0]), "momentum": 0.5, "nesterov": draw.random() < 0.5}
        settings["schedule"] = {"name": "diloco", "every": 2, "outer": outer}
    return Scenario.from_dict({**settings, "mesh": mesh, "dtype": "float64"})


class PlainModel:
    """One copy of the weights, with torch's optimizer."""

    def __init__(self, chosen, task):
        self.chosen = chosen
        self.task = task
        self.params = {name: x.clone().requires_grad_() for name, x in task.initial().items()}
        rule = chosen.optimizer
        if rule.name == "adamw":
            self.optimizer = torch.optim.Adam(self.params.values(), LR, rule.betas, rule.eps)
        else:
            self.optimizer = torch.optim.SGD(self.params.values(), LR, rule.momentum)
        schedule = chosen.lr_schedule
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(
            self.optimizer,
            lambda done: (
                min(1, (done + 1) / (schedule.warmup or 1))
                * schedule.gamma ** sum(milestone <= done for milestone in schedule.milestones)
            ),
        )

    def find_decay(self, name):
        matches = [decay for pattern, decay in self.chosen.weight_decay_groups.items() if fnmatchcase(name, pattern)]
        return matches[-1] if matches else 0.0

    def train(self, slots, step):
        """Take a step on some micro-batches, and return their mean loss and the gradient's norm."""
        self.optimizer.zero_grad()
        tokens = torch.cat([self.task.batch(slot, step)[0] for slot in slots])
        loss = self.task.loss(self.params, (tokens,))
        loss.backward()
        norm = torch.nn.utils.clip_grad_norm_(self.params.values(), self.chosen.clip_grad_norm or math.inf)
        for name, x in self.params.items():  # both optimizers decouple the decay
            x.data *= 1 - self.scheduler.get_last_lr()[0] * self.find_decay(name)
        self.optimizer.step()
        self.scheduler.step()
        return loss.item(), norm.item()


def train_plainly(chosen, task):
    """Yield each step's training loss, gradient norm, replica drift and evaluated weights."""
    outer = getattr(chosen.schedule, "outer", None)
    models = [PlainModel(chosen, task) for _ in range(chosen.mesh.replicas if outer else 1)]
    anchor = task.initial()
    average = task.initial()
    if outer:
        outer_optimizer = torch.optim.SGD(anchor.values(), outer.lr, outer.momentum, nesterov=outer.nesterov)
    slots = torch.arange(chosen.workers * chosen.accumulate).view(len(models), -1).tolist()
    for step in range(1, STEPS + 1):
        loss, norm = torch.tensor(
            [model.train(own, step) for model, own in zip(models, slots, strict=True)], dtype=torch.float64
        ).mean(0)
        weights = {name: torch.stack([model.params[name].data for model in models]).mean(0) for name in anchor}
        copies = torch.stack([torch.cat([x.data.flatten() for x in model.params.values()]) for model in models])
        drift = copies.var(0, correction=0).sum().sqrt() / copies.mean(0).norm()
        if outer and step % chosen.schedule.every == 0:
            for name, x in anchor.items():
                x.grad = x - weights[name]
            outer_optimizer.step()
            weights = anchor
            for model in models:
                torch._foreach_copy_([x.data for x in model.params.values()], [*anchor.values()])
        if decay := chosen.evaluation.ema:
            weights = average = {name: decay * average[name] + (1 - decay) * x for name, x in weights.items()}
        yield loss.item(), norm.item(), drift.item(), weights


def count_expected_payloads(chosen, task):
    """Return the payload bytes of a step that synchronizes, by purpose and axis, from docs/parallelism.md."""
    mesh = chosen.mesh
    micro_batches = chosen.accumulate
    sent = Counter()
    for unit in task.units:
        shard = sum(8 * math.ceil(spec.shape[0] / mesh.shards) * math.prod(spec.shape[1:]) for spec in unit.params)
        gathers = scatters = averages = 1
        if mesh.sharding == "full":
            reshards = not unit.root if mesh.reshard_after_forward is None else mesh.reshard_after_forward
            gathers = micro_batches * (2 if reshards else 1)
            scatters = 1 if chosen.accumulate_sync == "last" else micro_batches
            averages = micro_batches if chosen.accumulate_sync == "every" else 1
        elif mesh.sharding == "gradients":
            scatters = micro_batches
        if mesh.shards > 1:
            sent["param_gather", "shards"] += gathers * shard * mesh.shards
            sent["grad_reduce", "shards"] += scatters * shard * mesh.shards
            sent["grad_clip", "shards"] += 8 * len(unit.params) * bool(chosen.clip_grad_norm)
        if chosen.schedule.name == "diloco":
            sent["outer_sync", "replicas"] += shard
        elif mesh.replicas > 1:
            sent["grad_reduce", "replicas"] += averages * shard
    return +sent


@pytest.mark.slow(quick=12)
@pytest.mark.parametrize("seed", range(48))
def test_a_drawn_run_equals_the_plain_loop_and_the_closed_forms(seed):
    chosen = draw_scenario(seed)
    run = Trained(chosen)
    task = run.task
    expected = train_plainly(chosen, task)
    for step, (report, (loss, norm, drift, weights)) in enumerate(zip(run.reports, expected, strict=True), 1):
        assert report["train_loss"] == pytest.approx(loss, rel=1e-10)
        if chosen.clip_grad_norm:
            assert report["grad_norm"] == pytest.approx(norm, rel=1e-9)
        if step % 2:
            assert report.get("val_loss") is None
            continue
        if chosen.schedule.name == "diloco":
            assert report["replica_drift"] == pytest.approx(drift, rel=1e-8)
        torch.testing.assert_close(run.after[step - 1], weights, rtol=0, atol=1e-10)
        losses = [task.loss(weights, batch).item() for batch in task.validation]
        assert report["val_loss"] == pytest.approx(sum(losses) / len(losses), rel=1e-10)

    ops = [op for wave in run.ops[-1] for op in wave]
    sent = Counter()
    for op in ops:
        if isinstance(op, CollectiveOp):
            sent[op.purpose, op.axis] += op.payload_bytes
    assert +sent == count_expected_payloads(chosen, task)

    forward = sum(unit.forward_flops for unit in task.units)
    recomputed = sum(unit.again.full * unit.forward_flops for unit in task.units if not unit.root)
    backward = sum(unit.backward_flops for unit in task.units)
    assert run.flops("forward") == pytest.approx(chosen.accumulate * forward)
    recomputed *= chosen.activation_checkpointing == "full"
    assert run.flops("backward") == pytest.approx(chosen.accumulate * (backward + recomputed))
