"""Gradient clipping across replicas, for methods that never form the mean gradient and those that do."""

from __future__ import annotations

from collections import Counter
from math import prod

import pytest
import torch

from simdist._src.clock.communication.descriptors import CollectiveOp
from simdist._src.extras.planner.core import plan
from simdist._src.runs.builders import build_job, build_task
from simdist.errors import InputError
from simdist.program.random import normal
from tests.training.schedules.test_training_pass import GPT, Trained, scenario

LIMIT, LR = 0.3, 0.02
DION = {"name": "dion", "lr": LR, "rank": 2, "left_side": "columns", "mu": 0.9, "scale": "none"}


def train_plain_dion(run, matrices, scope):
    """Train with ``clip_grad_norm_``, centralized Dion and torch's AdamW; return the parameters and the norms."""
    chosen, task = run.scenario, run.task
    params = {name: x.clone().requires_grad_() for name, x in task.initial().items()}
    auxiliary = chosen.optimizer.auxiliary
    others = [x for name, x in params.items() if name not in matrices]
    adamw = torch.optim.AdamW(others, auxiliary.lr, auxiliary.betas, auxiliary.eps, weight_decay=0.0)
    momenta = dict.fromkeys(matrices, 0.0)
    bases = {
        name: chosen.optimizer.start(normal((len(params[name]), 2), chosen.seed, f"V/{name}")) for name in matrices
    }
    groups = chosen.mesh.replicas if scope == "replica" else 1
    norms = []
    for step in range(1, chosen.steps + 1):
        gradients, seen = [], []
        for slots in torch.arange(chosen.workers * chosen.accumulate).chunk(groups):
            for x in params.values():
                x.grad = None
            torch.stack([task.loss(params, task.batch(slot, step)) for slot in slots.tolist()]).mean().backward()
            seen.append(torch.nn.utils.clip_grad_norm_(params.values(), LIMIT))
            gradients.append({name: x.grad for name, x in params.items()})
        norms.append(float(torch.stack(seen).mean()))
        for name, x in params.items():
            x.grad = sum(one[name] for one in gradients) / groups
        adamw.step()
        for name in matrices:
            buffer = momenta[name] + params[name].grad
            u = torch.linalg.qr(buffer.T @ bases[name]).Q
            w = buffer @ u
            momenta[name], bases[name] = buffer - 0.1 * w @ u.T, w / (w.norm(dim=0) + 1e-8)
            params[name].data -= LR * bases[name] @ u.T
    return params, norms


def count_payloads(run):
    sent = Counter()
    for op in (op for wave in run.ops[-1] for op in wave if isinstance(op, CollectiveOp)):
        sent[op.purpose, op.axis] += op.payload_bytes
    return sent


@pytest.mark.cover(2)
@pytest.mark.slow
@pytest.mark.parametrize("scope", ["global", "replica"])
@pytest.mark.parametrize("engine", ["inline", "stacked"])
@pytest.mark.parametrize(("mesh", "sync"), [((2, 1), "last"), ((2, 3), "last"), ((2, 2), "every")], ids=str)
def test_dion_clips_like_a_plain_loop_and_sends_the_closed_form(mesh, sync, engine, scope) -> None:
    common = {"optimizer": DION, "engine": {"name": engine}, "accumulate": 2, "accumulate_sync": sync}
    run = Trained(scenario(mesh, clip_grad_norm=LIMIT, clip_grad_scope=scope, **common))
    specs = [param for unit in run.task.units for param in unit.params]
    matrices = {param.name: param.shape for param in specs if param.role == "matrix"}
    params, norms = train_plain_dion(run, matrices, scope)
    assert min(norms) > LIMIT
    assert [report["grad_norm"] for report in run.reports] == pytest.approx(norms, rel=1e-9)
    torch.testing.assert_close(run.params, params, rtol=0, atol=1e-8)

    def count_bytes(shapes):
        return sum(8 * -(-shape[0] // mesh[1]) * prod(shape[1:]) for shape in shapes)

    sent = count_payloads(run)
    reductions = 2 if sync == "every" and scope == "global" else 1
    assert sent["grad_reduce", "replicas"] == reductions * count_bytes(p.shape for p in specs if p.role != "matrix")
    assert sent["grad_clip", "replicas"] == (count_bytes(matrices.values()) if scope == "global" else 0)
    assert sent["grad_clip", "shards"] == (8 * len(specs) if mesh[1] > 1 else 0)


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("scope", ["global", "replica"])
@pytest.mark.parametrize(
    "method",
    [
        {"optimizer": {"name": "orth_dion", "lr": LR, "rank": 2}, "overlap": {"policy": "fsdp"}},
        {"optimizer": {"name": "ef21_muon", "lr": LR, "codec": "topk(fraction=0.2)"}},
        {"optimizer": {"name": "onebit_adam", "lr": 1e-3, "warmup_steps": 2}},
        {"compression": {"replicas": {"name": "powersgd", "rank": 1}, "shards": {"name": "error_feedback"}}},
        {"compression": {"replicas": {"name": "geometric_median"}}},
    ],
    ids=["orth_dion", "ef21_muon", "onebit_adam", "compressed", "robust"],
)
def test_every_method_can_be_clipped(method, scope) -> None:
    """A limit that is never reached changes nothing; a lower one has the same effect on both engines."""
    free = Trained(scenario((2, 2), **method))

    def clip(limit, **more):
        return Trained(scenario((2, 2), clip_grad_norm=limit, clip_grad_scope=scope, **method, **more), free.task)

    torch.testing.assert_close(clip(1e6).params, free.params, rtol=0, atol=1e-13)
    inline, stacked = clip(LIMIT), clip(LIMIT, engine={"name": "stacked"})
    assert inline.losses[-1] != free.losses[-1]
    assert stacked.losses == pytest.approx(inline.losses, rel=1e-6)
    planned = {op for wave in plan(inline.scenario).ops[-1] for op in wave if op.purpose == "grad_clip"}
    assert planned == {op for wave in inline.ops[-1] for op in wave if op.purpose == "grad_clip"}


def test_the_cost_of_the_global_norm_and_unusable_scopes_are_reported() -> None:
    task = build_task(scenario((2, 1), workload=GPT))

    def list_keys(mesh, **changes):
        notes = build_job(scenario(mesh, optimizer=DION, **changes), task).notes
        return [note.partition(":")[0] for note in notes if note.startswith("clip")]

    own = {"clip_grad_norm": 1.0, "clip_grad_scope": "replica"}
    assert list_keys((2, 1), clip_grad_norm=1.0) == ["clip_grad_norm"]
    assert list_keys((1, 2), clip_grad_norm=1.0) == list_keys((2, 1), **own) == []
    assert list_keys((1, 2), **own) == list_keys((2, 1), clip_grad_scope="replica") == ["clip_grad_scope"]
    chosen = scenario((2, 1), **own)
    eager = chosen.model_copy(update={"mesh": chosen.mesh.model_copy(update={"gradient_sync": "by_unit"})})
    with pytest.raises(InputError, match=r"mesh\.gradient_sync: got 'by_unit'"):
        build_job(eager, task)
