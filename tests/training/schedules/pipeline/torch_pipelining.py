"""A step of ``torch.distributed.pipelining`` on gloo processes, with its passes, messages and gradients recorded.

Usage: ``python -m tests.training.schedules.pipeline.torch_pipelining FOLDER``, which writes ``rankN.pt`` for each
stage.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.pipelining import PipelineStage, Schedule1F1B, ScheduleGPipe

from simdist._src.models.decoder import Decoder
from simdist._src.models.stages import Layer, run_layers
from simdist._src.models.workload import Task

STAGES, MICRO_BATCHES, SEED = 3, 5, 0
ORDERS = {"gpipe": ScheduleGPipe, "1f1b": Schedule1F1B}
#: One block per stage.
SIZES = {"width": 16, "depth": STAGES, "heads": 2, "hidden": 24, "vocabulary": 257, "context": 8}
MODEL = Decoder(**SIZES, batch=2, validation_batches=1, sampling="replacement")


class StageModule(nn.Module):
    """Consecutive layers of the decoder. The last stage's ``head`` runs in the loss function, which gets the tokens."""

    def __init__(self, layers: Sequence[Layer], head: Sequence[Layer], initial: dict[str, Tensor]) -> None:
        super().__init__()
        self.layers, self.head = layers, head
        self.by_name: dict[str, Tensor] = {
            name: nn.Parameter(initial[name]) for layer in (*layers, *head) for name in layer.params
        }
        self.registered = nn.ParameterList(self.by_name.values())

    def forward(self, x: Tensor) -> Tensor:
        if x.is_floating_point():
            return run_layers(self.layers, self.by_name, None, x)
        return run_layers(self.layers, self.by_name, (x,))

    def compute_loss(self, x: Tensor, tokens: Tensor) -> Tensor:
        return run_layers(self.head, self.by_name, (tokens,), x)


class RecordingStage(PipelineStage):
    """A stage that records its passes as (direction, micro-batch) and its messages as (purpose, bytes)."""

    passes: list[tuple[str, int]]
    messages: list[tuple[str, int]]

    def forward_one_chunk(self, fwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        self.passes.append(("forward", fwd_chunk_id))
        return super().forward_one_chunk(fwd_chunk_id, *args, **kwargs)

    def backward_one_chunk(self, bwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        self.passes.append(("backward", bwd_chunk_id))
        return super().backward_one_chunk(bwd_chunk_id, *args, **kwargs)

    def get_fwd_send_ops(self, fwd_chunk_id: int) -> list[dist.P2POp]:
        return self._record("activations", super().get_fwd_send_ops(fwd_chunk_id))

    def get_bwd_send_ops(self, bwd_chunk_id: int) -> list[dist.P2POp]:
        return self._record("activation_grads", super().get_bwd_send_ops(bwd_chunk_id))

    def _record(self, purpose: str, ops: list[dist.P2POp]) -> list[dist.P2POp]:
        self.messages += [(purpose, op.tensor.nbytes) for op in ops]
        return ops


def run_step(task: Task, rank: int, order: str) -> dict[str, Any]:
    """Return this rank's passes, messages and gradients for the micro-batches of step 1."""
    layers, is_last = task.list_layers(), rank == STAGES - 1
    assert layers is not None
    module = StageModule(layers[rank + 1 if rank else 0 : rank + 2], layers[-1:] if is_last else (), task.initial())
    stage = RecordingStage(module, rank, STAGES, torch.device("cpu"))
    schedule = ORDERS[order](stage, MICRO_BATCHES, loss_fn=module.compute_loss)
    tokens = torch.cat([task.batch(slot, 1)[0] for slot in range(MICRO_BATCHES)])
    for _ in range(2):  # The first call also infers shapes.
        module.zero_grad()
        stage.passes, stage.messages = [], []
        schedule.step(*([] if rank else [tokens]), target=tokens if is_last else None)
    gradients = {name: x.grad for name, x in module.by_name.items()}
    return {"passes": stage.passes, "messages": stage.messages, "gradients": gradients}


def run_rank(task: Task, folder: Path, rank: int) -> None:
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    store = dist.FileStore(str(folder / "store"), STAGES)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=STAGES, timeout=timedelta(seconds=200))
    torch.save({order: run_step(task, rank, order) for order in ORDERS}, folder / f"rank{rank}.pt")
    dist.destroy_process_group()


def main(folder: Path) -> None:
    """Run all ranks. They are forked, because importing torch takes longer than their work."""
    torch.set_num_threads(1)
    task, fork = MODEL.build(SEED, torch.float64, torch.device("cpu")), multiprocessing.get_context("fork")
    ranks = [fork.Process(target=run_rank, args=(task, folder, rank), daemon=True) for rank in range(STAGES)]
    for rank in ranks:
        rank.start()
    for rank in ranks:
        rank.join()
    sys.exit(any(rank.exitcode for rank in ranks))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
