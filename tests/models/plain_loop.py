"""Reference training loop in plain PyTorch: one module per worker, ``backward()`` and torch's AdamW."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from simdist._src.models.callables import resolve_callable
from simdist._src.models.module_adapter.forward_call import LossCaller
from simdist._src.models.module_adapter.probe import training_modes
from simdist._src.models.rng import seed_global_rngs
from simdist._src.models.user_module import ModuleTask, ModuleWorkload
from simdist._src.models.workload import Task
from simdist._src.runs.builders import build_task
from simdist._src.runs.scenario import Scenario
from simdist._src.worker.program.objective import RngKey
from simdist.optimizers import AdamW


def made(scenario: Scenario) -> nn.Module:
    """Create the module with the user's function; a copy would lose hooks and references to its weights."""
    assert isinstance(scenario.workload, ModuleWorkload)
    with seed_global_rngs(f"{scenario.seed}/model"):
        module: nn.Module = resolve_callable(scenario.workload.model, "model")().to(torch.float64)
    training_modes(module)
    return module


def plain_loop(
    scenario: Scenario, task: Task | None = None
) -> tuple[dict[str, Tensor], list[float], dict[str, Tensor]]:
    """Train on the run's batches and random numbers; return parameters, losses, and the first worker's buffers.

    Args:
        task: The scenario's task, if already built. Building it takes longer than training for a few steps.
    """
    workload, rule = scenario.workload, scenario.optimizer
    assert isinstance(workload, ModuleWorkload)
    assert isinstance(rule, AdamW)
    task = task or build_task(scenario)
    assert isinstance(task, ModuleTask)
    workers = [made(scenario) for _ in range(scenario.workers)]
    first = workers[0]
    decayed = {param.name for unit in task.units for param in unit.params if param.role == "matrix"}
    trained = {name: x for name, x in first.named_parameters() if x.requires_grad}
    groups = [
        {"params": [x for name, x in trained.items() if (name in decayed) == kind], "weight_decay": decay}
        for kind, decay in ((True, rule.weight_decay), (False, 0.0))
    ]
    optimizer = torch.optim.AdamW([group for group in groups if group["params"]], rule.lr, rule.betas, rule.eps)
    losses = []
    for step in range(1, scenario.steps + 1):
        total = torch.zeros((), dtype=torch.float64)
        if scenario.mesh.shards == 1:  # DDP's broadcast_buffers, before anybody's pass
            for module in workers:
                for x, of_first in zip(module.buffers(), first.buffers(), strict=True):
                    x.copy_(of_first)
        for worker, module in enumerate(workers):
            for micro in range(scenario.accumulate):
                slot = worker * scenario.accumulate + micro
                with task.around(RngKey(slot, step)):
                    calling = LossCaller(module, workload.model, workload.loss, workload.target)
                    loss = calling.loss(module, task.batch(slot, step)) / scenario.accumulate
                    loss.backward()
                total += loss.detach()
        losses.append(float(total / scenario.workers))
        for parameters in zip(*(module.parameters() for module in workers), strict=True):
            grads = [x.grad for x in parameters if x.grad is not None]
            parameters[0].grad = torch.stack(grads).sum(0) / scenario.workers if grads else None
        if scenario.clip_grad_norm is not None:
            torch.nn.utils.clip_grad_norm_(first.parameters(), scenario.clip_grad_norm)
        optimizer.step()
        for module in workers:
            module.zero_grad()
            with torch.no_grad():
                for x, new in zip(module.parameters(), first.parameters(), strict=True):
                    x.copy_(new)
    found = dict(first.named_parameters())
    shapes = {name: x.shape for name, x in task.initial().items()}
    params = {name: found[name].detach().reshape(shape) for name, shape in shapes.items()}
    return params, losses, {name: x.detach() for name, x in first.named_buffers()}


def drop_buffers(values: dict[str, Tensor], task: Task) -> dict[str, Tensor]:
    """Return only the parameters among the final values of an engine."""
    names = {spec.name for unit in task.units for spec in unit.params}
    return {name: x for name, x in values.items() if name in names}
