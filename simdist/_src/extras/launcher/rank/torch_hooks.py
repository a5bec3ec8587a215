"""The replacements of torch's internals that put a script on simdist's process groups, store and streams.

The private functions that are replaced or called here are those of the torch versions in ``SUPPORTED_TORCH``.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any

import torch
import torch.distributed
from torch._C._distributed_c10d import PrefixStore
from torch.distributed import rpc
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.distributed.fsdp._fully_shard._fsdp_state import FSDPState
from torch.nn.parallel import DistributedDataParallel

from simdist._src.extras.launcher.rank import streams
from simdist._src.extras.launcher.rank.call_signature import NotRepeatableError, Signature
from simdist._src.extras.launcher.rank.context import RankContext
from simdist._src.extras.launcher.rank.cuda_patches import rewrite_arguments
from simdist._src.extras.launcher.rank.futures import FutureTracker
from simdist._src.extras.launcher.rank.operator_counter import is_traffic_counted
from simdist._src.extras.launcher.rank.process_group import RecordingGroup
from simdist._src.extras.launcher.rank.store import replace_stores
from simdist._src.extras.launcher.rank.sync_batch_norm import allow_sync_batch_norm
from simdist._src.extras.launcher.torch_versions import list_version_notes


def install_hooks(context: RankContext) -> list[str]:
    """Patch torch in this process, and return the list of notes for the user, which grows as the script runs."""
    notes = list_version_notes(torch.__version__)
    replace_stores(context, notes)
    _replace_groups(context)
    _reject_real_backends(context)
    FutureTracker(context).install()
    streams.attach_recorder(context.recorder)
    vars(torch.cpu).update(streams.REPLACEMENTS, synchronize=context.synchronize)
    _watch_forward(context)
    _watch_backward(context)
    allow_sync_batch_norm()
    _watch_ddp_hooks(context)
    _watch_wrappers(context)
    return notes


def _replace_groups(context: RankContext) -> None:
    c10d: Any = torch.distributed.distributed_c10d

    def create_group(
        size: int, rank: int, ranks: Sequence[int], backend: str, store: Any, name: str, *args: Any, **options: Any
    ) -> tuple[Any, Any]:
        workers = context.spec.workers
        if not ranks and (rank, size) != (context.rank, workers):
            context.hub.fail(
                f"called init_process_group(rank={rank}, world_size={size})",
                f"rank={context.rank} and world_size={workers}, the values of RANK and WORLD_SIZE",
            )
        tag = options.get("pg_tag")
        if tag and (existing := c10d._find_pg_by_ranks_and_tag(tag, list(ranks))):
            return existing, c10d._world.pg_map[existing][1]
        context.all_groups.append(tuple(ranks or range(workers)))
        if ranks and context.rank not in ranks:
            return c10d.GroupMember.NON_GROUP_MEMBER, None
        own_store = PrefixStore(f"{name}/", store)
        description = options.get("group_desc") or "undefined"
        group = RecordingGroup(context, tuple(ranks or range(workers)), name, description, own_store)
        config = f"cpu:{backend},cuda:{backend}" if backend in ("gloo", "nccl") else "cpu:gloo,cuda:nccl"
        world = c10d._world
        world.pg_map[group], world.pg_names[group], world.pg_backend_config[group] = (backend, own_store), name, config
        world.pg_to_tag[group] = f"user:{tag}" if tag else f"ptd:{name}"
        world.tags_to_pg.setdefault(world.pg_to_tag[group], []).append(group)
        if not tag:
            world.tags_to_pg.setdefault("", []).append(group)
        c10d._register_process_group(name, group)
        return group, own_store

    c10d._new_process_group_helper = create_group
    # The hub detects every wait that cannot end, so groups need no timeout.
    c10d._set_pg_timeout = lambda timeout, group=None: None


def _reject_real_backends(context: RankContext) -> None:
    """Fail the run if the script sets up communication that would bypass the hub."""

    def reject(owner: Any, name: str, action: str, expected: str) -> None:
        setattr(owner, name, lambda *args, **kwargs: context.hub.fail(action, expected))

    bindings: Any = torch._C._distributed_c10d
    for name, kind in vars(bindings).items():
        if name.startswith("ProcessGroup") and isinstance(kind, type) and issubclass(kind, bindings.Backend):
            constructor = "create" if hasattr(kind, "create") else "__init__"
            reject(kind, constructor, f"constructed a {name}", "a group from init_process_group or new_group")
    reject(rpc, "init_rpc", "started torch.distributed.rpc", "collectives, or send and recv")


def _watch_forward(context: RankContext) -> None:
    """Let the meter reuse the counts of an outermost module's training passes on inputs of equal shapes."""
    modules: Any = torch.nn.Module
    call = modules.__call__
    meter = context.meter

    def call_module(module: torch.nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        reuse: AbstractContextManager[object] = nullcontext()
        if meter.can_reuse and meter.purpose == "forward" and torch.is_grad_enabled() and is_traffic_counted():
            with suppress(NotRepeatableError):
                signature = Signature()
                signature.add([id(module), module.training, torch.is_autocast_enabled("cpu"), args, kwargs])
                reuse = meter.reuse_counts(tuple(signature.items), may_branch=True)
        with reuse:
            return call(module, *args, **kwargs)

    modules.__call__ = call_module


def _watch_backward(context: RankContext) -> None:
    autograd: Any = torch.autograd
    run_backward, meter, recorder = autograd._engine_run_backward, context.meter, context.recorder

    def record_backward(*args: Any, **kwargs: Any) -> Any:
        recorder.flush()
        outer, meter.purpose = meter.purpose, "backward"
        try:
            # A communication hook can change its work in any step, as PowerSGD does after its warm-up.
            with nullcontext() if context.has_comm_hook else meter.reuse_counts("backward"):
                return run_backward(*args, **kwargs)
        finally:
            recorder.flush()
            meter.purpose = outer
            # DDP waits for its futures in C++, where it cannot be observed.
            while outer != "backward" and context.backward_streams:
                recorder.wait(context.backward_streams.pop().frontier)

    autograd._engine_run_backward = record_backward


def _watch_ddp_hooks(context: RankContext) -> None:
    hooks: Any = torch.distributed
    register = hooks._register_comm_hook

    def register_watched(reducer: Any, state: Any, hook: Any) -> None:
        def run_hook(state: Any, bucket: Any) -> Any:
            context.recorder.flush()
            context.meter.compresses = True
            try:
                return hook(state, bucket)
            finally:
                context.recorder.flush()
                context.meter.compresses = False

        context.has_comm_hook = True
        context.on_comm_hook(state)
        register(reducer, state, run_hook)

    hooks._register_comm_hook = register_watched


def _watch_wrappers(context: RankContext) -> None:
    def watch(owner: type, name: str) -> None:
        rewrite_arguments(owner, "__init__", lambda arguments: context.wrappers.add(name))

    watch(DistributedDataParallel, "DDP")
    watch(FullyShardedDataParallel, "FSDP")
    watch(FSDPState, "FSDP")
