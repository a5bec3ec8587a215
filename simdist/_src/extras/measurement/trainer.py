"""One rank of a scenario's real job: DDP or ``fully_shard``, ``build_optimizer`` and a plain training step."""

from __future__ import annotations

import glob
import warnings
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from simdist._src.extras.measurement.methods import select_fsdp_dtypes, uses_fsdp
from simdist._src.extras.measurement.model import FunctionalModel, ModuleModel
from simdist._src.extras.real_jobs import build_optimizer
from simdist._src.models.module_adapter.module_task import ModuleTask
from simdist._src.runs.builders import load_task
from simdist._src.runs.precision import select_loss_scale
from simdist._src.runs.scenario import Scenario
from simdist._src.worker.program.objective import MicroBatch, RngKey

#: The settings that ``build_optimizer`` leaves to a script, and that this one applies.
_APPLIED = ("workload.", "accumulate", "precision.", "mesh.reshard_after_forward", "wire.params", "wire.grads")


class Trainer:
    """This rank's model and optimizer, with the scenario's initial weights and batches.

    Attributes:
        notes: The settings that the job does not reproduce.
    """

    def __init__(self, scenario: Scenario, mesh: DeviceMesh) -> None:
        self._scenario = scenario
        self._mesh = mesh
        self._task = task = load_task(scenario)
        param_dtype, reduce_dtype = select_fsdp_dtypes(scenario)
        scale = select_loss_scale(scenario, task)
        interval = scenario.precision.growth_interval
        self._scaler = torch.amp.GradScaler(
            mesh.device_type, scale or 1.0, growth_interval=interval, enabled=bool(scale)
        )
        model = ModuleModel(task, param_dtype) if isinstance(task, ModuleTask) else FunctionalModel(task)
        self._model: Any = model
        if scenario.activation_checkpointing == "full":
            for unit in model.units:
                unit.forward = partial(checkpoint, unit.forward, use_reentrant=False)
        replicas: Any = mesh["replicas"]
        self._is_sharded = uses_fsdp(scenario)
        if self._is_sharded:
            self._shard(model, MixedPrecisionPolicy(param_dtype, reduce_dtype, cast_forward_inputs=False))
        specs = [spec for unit in task.units for spec in unit.params]
        has_unused = any(spec.trained and not (spec.reached and spec.always) for spec in specs)
        if scenario.mesh.replicas > 1 and not self._is_sharded:
            self._model = replicas = DistributedDataParallel(model, find_unused_parameters=has_unused)
        roles = {glob.escape(x.name): x.layout.setting for x in specs}
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", UserWarning)
            self._optimizer, self._scheduler = build_optimizer(
                scenario, model.trained, replicas=replicas, roles=roles, find_unused_parameters=has_unused
            )
        lines = (line.strip() for warning in caught for line in str(warning.message).splitlines())
        self.notes = [line for line in lines if not (line.startswith(_APPLIED) or line.endswith(":"))]
        if self._is_sharded and scenario.mesh.shards == 1 < scenario.mesh.replicas:
            self.notes.append(f"its wrapper, FSDP2 on one shard, because DDP cannot cast parameters to {param_dtype}")

    def _shard(self, model: ModuleModel | FunctionalModel, policy: MixedPrecisionPolicy) -> None:
        reshards = self._scenario.mesh.reshard_after_forward
        options: dict[str, Any] = {} if reshards is None else {"reshard_after_forward": reshards}
        for param in model.parameters():  # FSDP2 takes neither scalars nor strided weights
            param.data = torch.atleast_1d(param.data).contiguous()
        # Inner units come first, so that each keeps its own parameters.
        for module in reversed([*model.modules()]):
            if module is model or module in model.units:
                fully_shard(module, mesh=self._mesh["shards"], mp_policy=policy, **options)

    def load_batches(self, step: int) -> list[MicroBatch]:
        """Return this rank's micro-batches of a step, which is counted from 1."""
        count = self._scenario.accumulate
        slots = range(dist.get_rank() * count, (dist.get_rank() + 1) * count)
        return [MicroBatch(self._task.worker_batch(slot, count, step), RngKey(slot, step)) for slot in slots]

    def step(self, micros: list[MicroBatch], end_phase: Callable[[str], None] = lambda phase: None) -> Tensor:
        """Train one step and return this rank's loss. ``end_phase`` gets forward, backward and optimizer in turn."""
        losses = []
        for micro, weight in zip(micros, self._weigh_batches(micros), strict=True):
            syncs = micro is micros[-1] or self._scenario.effective_accumulate_sync != "last"
            if self._is_sharded:
                self._model.set_requires_gradient_sync(syncs)
            defers = not syncs and isinstance(self._model, DistributedDataParallel)
            with self._task.around(micro.draw), self._model.no_sync() if defers else nullcontext():
                loss = self._model(micro) * weight
                end_phase("forward")
                torch.autograd.backward(self._scaler.scale(loss))
                end_phase("backward")
            losses.append(loss.detach())
        self._scaler.step(self._optimizer)
        self._scaler.update()
        self._scheduler.step()
        self._optimizer.zero_grad()
        end_phase("optimizer")
        return torch.stack(losses).sum()

    def _weigh_batches(self, micros: list[MicroBatch]) -> list[float]:
        """Return each loss's weight, which follows its number of labels if the task counts them."""
        if (counter := self._task.label_counter) is None:
            return [1 / len(micros)] * len(micros)
        counts = [counter.count(micro.data) for micro in micros]
        total = torch.tensor([sum(counts)], device=counter.device)
        ranks = 1
        for axis in ("shards",) if self._scenario.schedule.differs else ("shards", "replicas"):
            group = self._mesh.get_group(axis)
            dist.all_reduce(total, group=group)
            ranks *= group.size()
        return [count * ranks / max(1, int(total)) for count in counts]
