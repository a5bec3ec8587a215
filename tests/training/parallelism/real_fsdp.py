"""Train with PyTorch's FSDP2 (``fully_shard``) or DDP and record the dispatched collectives.

``python real_fsdp.py FOLDER WORLD`` runs real gloo processes. They use loopback only, rendezvous through a file in
FOLDER, and read their jobs from and write their results to FOLDER.
"""

from __future__ import annotations

import copy
import json
import multiprocessing
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import apply_activation_checkpointing
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils._python_dispatch import TorchDispatchMode

from simdist._src.models.activation_memory import with_checkpointing
from simdist._src.models.module_adapter.forward_call import LossCaller
from simdist._src.models.user_module import ModuleTask, ModuleWorkload
from simdist._src.models.workload import Task
from simdist._src.runs.builders import build_task
from simdist._src.runs.precision import select_loss_scale
from simdist._src.runs.scenario import Scenario
from simdist._src.worker.program.objective import RngKey
from simdist.optimizers import AdamW

#: c10d operator -> simdist's name of it, and which of its arguments is the full message S
OPERATORS = {
    "_allgather_base_": ("all_gather", "output_tensor"),
    "_reduce_scatter_base_": ("reduce_scatter", "input_tensor"),
    "allreduce_": ("all_reduce", "tensors"),
    "broadcast_": ("broadcast", "tensors"),
}
DTYPES = {"fp32": torch.float32, "fp64": torch.float64, "bf16": torch.bfloat16}


class Seen(NamedTuple):
    """One collective: its name, the size of its group, and the full message in bytes, as the ledger has them."""

    op: str
    group_size: int
    payload_bytes: int


class Collectives(TorchDispatchMode):
    """Notes every collective that is started inside, whatever its backend."""

    def __init__(self) -> None:
        super().__init__()
        self.seen: list[Seen] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if any(issubclass(kind, DTensor) for kind in types):
            return NotImplemented  # what a DTensor does with its parts comes by once more
        if func.namespace == "c10d":
            named = {argument.name: value for argument, value in zip(func._schema.arguments, args, strict=False)}
            op, message = OPERATORS[func.overloadpacket.__name__]
            tensors = [named[message]] if isinstance(named[message], Tensor) else named[message]
            group = dist.ProcessGroup.unbox(named["process_group"])
            self.seen.append(Seen(op, group.size(), sum(x.nbytes for x in tensors)))
        elif func is torch.ops._c10d_functional.all_reduce.default:
            group = dist.distributed_c10d._resolve_process_group(args[2])
            self.seen.append(Seen("all_reduce", group.size(), args[0].nbytes))
        return func(*args, **(kwargs or {}))


class Trained(NamedTuple):
    """The collectives of every step, and the parameters after the last one, under simdist's names and shapes."""

    steps: list[list[Seen]]
    params: dict[str, Tensor]


@contextmanager
def fake_processes(world: int) -> Iterator[None]:
    """Make this process rank 0 of a world whose collectives deliver nothing; what is asked of them is seen as ever."""
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=world)
    try:
        yield
    finally:
        dist.destroy_process_group()


def train(
    scenario: Scenario,
    *,
    ddp: bool = False,
    buckets: Sequence[int] = (),
    watched: AbstractContextManager[object] | None = None,
    ahead: int = 1,
    task: Task | None = None,
) -> Trained:
    """Train the scenario's module on its mesh, from its parameters and batches, with PyTorch's distribution and AdamW.

    Args:
        ddp: DistributedDataParallel in place of ``fully_shard`` on every unit of the workload and on the module.
        buckets: sizes in bytes of its first bucket and the others; empty: PyTorch's.
        watched: entered for the steps.
        ahead: how many units are gathered in advance; 1 is FSDP2's own way.
        task: the scenario's, where it is there already; its parameters are then those that its last pass had.
    """
    workload, rule = scenario.workload, scenario.optimizer
    assert isinstance(workload, ModuleWorkload)
    assert isinstance(rule, AdamW)
    task = task or build_task(scenario)
    assert isinstance(task, ModuleTask)
    module: nn.Module = copy.deepcopy(task.module)
    units = [unit.name for unit in task.units if not unit.root]
    if scenario.activation_checkpointing == "full":
        apply_activation_checkpointing(module, check_fn=lambda layer: layer in [module.get_submodule(u) for u in units])
    for name in units if scenario.activation_checkpointing == "selective" else []:
        unit: Any = module.get_submodule(name)
        unit.forward = with_checkpointing(unit.forward, "selective")
    if ddp:
        idle = any(param.trained and not param.reached for unit in task.units for param in unit.params)
        sizes = [size / 2**20 for size in buckets] or None
        model: nn.Module = DistributedDataParallel(module, find_unused_parameters=idle, bucket_cap_mb_list=sizes)
        if dist.get_backend() == "fake":
            model.register_comm_hook(None, lambda _, bucket: _undelivered(bucket))
    else:
        model = module
        _shard(module, units, scenario)
        if ahead > 1:
            _gather_ahead([module, *(module.get_submodule(unit) for unit in units)], ahead)
    trained = [x for x in model.parameters() if x.requires_grad]
    # number by number it is the same on each rank's own shards, which take half of the time that DTensors take
    shards = [_shard_of(x) for x in trained]
    precision = scenario.precision
    scale = select_loss_scale(scenario, task)
    scaler = torch.amp.GradScaler("cpu", scale or 1.0, growth_interval=precision.growth_interval, enabled=bool(scale))
    # a scaler needs DTensors to tell the other ranks of an overflow
    optimizer = torch.optim.AdamW(trained if scale else shards, rule.lr, rule.betas, rule.eps, rule.weight_decay)
    calling = LossCaller(module, workload.model, workload.loss, workload.target)
    steps = []
    with watched or nullcontext():
        for step in range(1, scenario.steps + 1):
            with Collectives() as noting:
                for micro in range(scenario.accumulate):
                    slot = dist.get_rank() * scenario.accumulate + micro
                    with _synchronised(model, scenario, micro), task.around(RngKey(slot, step)):
                        loss = calling.loss(model, task.batch(slot, step))
                        torch.autograd.backward(scaler.scale(loss / scenario.accumulate))
                scaler.unscale_(optimizer)
                if scenario.clip_grad_norm is not None:
                    torch.nn.utils.clip_grad_norm_(trained, scenario.clip_grad_norm)
                for shard, x in zip(shards, trained, strict=True):
                    shard.grad = None if x.grad is None else _shard_of(x.grad)
                scaler.step(optimizer)
                scaler.update()
                model.zero_grad()
            steps.append(noting.seen)
    params, wrapper = {}, "_checkpoint_wrapped_module."
    found = {name.replace(wrapper, ""): x for name, x in module.named_parameters()}
    for name, value in task.initial().items():
        now = found[name].detach()
        params[name] = (now.full_tensor() if isinstance(now, DTensor) else now).reshape(value.shape).clone()
    return Trained(steps, params)


def _shard_of(x: Tensor) -> Tensor:
    return x.to_local().detach() if isinstance(x, DTensor) else x.detach()


def _undelivered(bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
    """Reduce a bucket where nothing comes back, which DDP's own way would wait for."""
    dist.all_reduce(bucket.buffer())
    done: torch.futures.Future[Tensor] = torch.futures.Future()
    done.set_result(bucket.buffer())
    return done


def _synchronised(model: Any, scenario: Scenario, micro: int) -> AbstractContextManager[object]:
    """Gradients are reduced after the last micro-batch, or after every one."""
    now = scenario.accumulate_sync == "every" or micro == scenario.accumulate - 1
    if isinstance(model, DistributedDataParallel):
        return nullcontext() if now else model.no_sync()
    if scenario.accumulate_sync == "shards":
        model.set_requires_all_reduce(now)
    else:
        model.set_requires_gradient_sync(now)
    return nullcontext()


def _shard(module: nn.Module, units: Sequence[str], scenario: Scenario) -> None:
    mesh, wire, policy = scenario.mesh, scenario.wire, scenario.precision
    axes = {"replicate": mesh.replicas, "shard": mesh.shards}
    if mesh.replicas == 1:
        del axes["replicate"]
    settings: dict[str, Any] = {
        "mesh": init_device_mesh("cpu", tuple(axes.values()), mesh_dim_names=tuple(axes)),
        "reshard_after_forward": mesh.reshard_after_forward,
    }
    # what the scenario leaves unset is left to FSDP2
    precision: dict[str, Any] = {
        "param_dtype": DTYPES[wire.params] if wire.params else getattr(torch, policy.param_dtype or "", None),
        "reduce_dtype": DTYPES[wire.grads] if wire.grads else getattr(torch, policy.reduce_dtype or "", None),
    }
    # from the inside out: a unit does not take what is a unit's already
    for unit in reversed(units):
        inner = MixedPrecisionPolicy(**precision, cast_forward_inputs=policy.cast_forward_inputs)
        fully_shard(module.get_submodule(unit), mp_policy=inner, **settings)
    # torchtitan's loss casts the logits to float32
    output = policy.output_dtype or ("float32" if policy.param_dtype in ("bfloat16", "float16") else "unchanged")
    whole = MixedPrecisionPolicy(**precision, output_dtype=getattr(torch, output, None))
    fully_shard(module, mp_policy=whole, **settings)


def _gather_ahead(modules: Sequence[Any], ahead: int) -> None:
    """Name the units to gather in advance of each; all come in the order of forward, the root first."""
    back = [modules[0], *modules[:0:-1]]
    for i in range(len(modules)):
        modules[i].set_modules_to_forward_prefetch(modules[i + 1 : i + 1 + ahead])
        back[i].set_modules_to_backward_prefetch(back[i + 1 : i + 1 + ahead])


def process(folder: Path, rank: int, world: int) -> None:
    """Train every job of ``jobs.json``, a list of (scenario, ddp), as one gloo process; write ``rankN.pt``."""
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    store = dist.FileStore(str(folder / "store"), world)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=world, timeout=timedelta(seconds=200))
    jobs = json.loads((folder / "jobs.json").read_text("utf-8"))
    done = [train(Scenario.from_dict(scenario), ddp=ddp) for scenario, ddp in jobs]
    plain = [([[tuple(seen) for seen in step] for step in steps], params) for steps, params in done]
    torch.save(plain, folder / f"rank{rank}.pt")
    dist.destroy_process_group()


def main(folder: Path, world: int) -> None:
    """Run all processes; forked, as importing torch takes longer than what they do."""
    torch.set_num_threads(1)
    fork = multiprocessing.get_context("fork")
    ranks = [fork.Process(target=process, args=(folder, rank, world), daemon=True) for rank in range(world)]
    for rank in ranks:
        rank.start()
    for rank in ranks:
        rank.join()
    sys.exit(any(rank.exitcode for rank in ranks))


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
