"""Profile the compute time of a training step, as one of several concurrent processes without a network.

``python profile_worker.py METHOD STEPS WARMUP`` runs the same code as :mod:`analysis.fidelity.training.worker` with
no-op collectives. It prints the median CPU seconds of the forward pass, backward pass (including hooks) and optimizer.
The caller scales these by the number of processes per core. Processes pause between steps, as they would for the
network, so that caches are not unrealistically warm.
"""

from __future__ import annotations

import json
import os
import statistics
import sys
import time
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[3]))

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from torch.testing._internal.distributed.fake_pg import FakeStore

from analysis.fidelity.training.methods import Training

#: Idle seconds per step, about the communication time on the fastest measured network.
PAUSE = 0.05


class Delivered:
    """A collective that completes immediately."""

    def __init__(self, result: list[Tensor]) -> None:
        self._future: torch.futures.Future[Any] = torch.futures.Future()
        self._future.set_result(result)

    def get_future(self) -> torch.futures.Future[Any]:
        return self._future


def deliver_nothing(method: str, training: Training) -> None:
    """Provide reductions whose futures have a value, which the fake process group lacks."""
    if method == "ddp":
        assert isinstance(training.model, DistributedDataParallel)
        training.model.register_comm_hook(None, lambda _, bucket: _done(bucket.buffer()))
    vars(dist)["all_reduce"] = lambda tensor, **_: Delivered([tensor])


def _done(value: Tensor) -> torch.futures.Future[Any]:
    future: torch.futures.Future[Any] = torch.futures.Future()
    future.set_result(value)
    return future


def main(method: str, steps: int, warmup: int) -> None:
    rank, world = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    # No-op gathers leave parameters uninitialized, and any denormal values in them would be slow.
    torch.set_flush_denormal(True)
    dist.init_process_group("fake", store=FakeStore(), rank=rank, world_size=world)
    training = Training.of(method, rank, world)
    deliver_nothing(method, training)
    seconds: dict[str, list[float]] = {"forward": [], "backward": [], "optimizer": []}
    for step in range(warmup + steps):
        times = [time.process_time()]
        loss = training.forward()
        times.append(time.process_time())
        loss.backward()
        times.append(time.process_time())
        training.update()
        times.append(time.process_time())
        time.sleep(PAUSE)
        if step >= warmup:
            for name, start, end in zip(seconds, times, times[1:], strict=False):
                seconds[name].append(end - start)
    print(json.dumps({name: statistics.median(found) for name, found in seconds.items()}))


if __name__ == "__main__":
    torch.set_num_threads(1)
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
