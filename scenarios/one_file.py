"""The whole idea in one file: Ray actors train with FSDP and Orth-Dion, and a link turns their bytes into seconds.

python scenarios/one_file.py
python scenarios/one_file.py --replicas 2 --shards 4 --rank 16 --mbit 1000 --latency-ms 0.1

This file is for reading, and each part names the module of the package that does its job. It takes the model, its
initial values and its batches from simdist, and computes everything else itself. It also lets simdist start Ray, which
keeps Ray from contacting other hosts. tests/test_one_file.py requires the bytes, times and losses of the package.

The workers form a *mesh* of replicas x shards. Each replica is one copy of the model, of which each of its workers
holds some rows. Every worker trains on its own batch:

                shard 0    shard 1
    replica 0   worker 0   worker 1    <- these gather each other's weights, and sum their gradients (FSDP)
    replica 1   worker 2   worker 3
                   ^ these hold the same rows, and average Orth-Dion's small factors instead of gradients
"""

from __future__ import annotations

import argparse
import asyncio
import math
from collections import defaultdict
from pathlib import Path
from typing import Any, NamedTuple

import ray
import torch
from torch import Tensor

from simdist.program.random import normal
from simdist.ray.cluster import keep_connected
from simdist.workloads import ByteGPT

MODEL = ByteGPT(width=64, depth=4, context=64, batch=8, sampling="replacement")
SEED = 0
STEPS = 40
MATRIX_LR = 0.02
ADAMW_LR = 0.01
BETAS = (0.9, 0.95)
#: The fraction of the momentum's low-rank approximation that a step removes from it.
FEEDBACK = 0.05
#: The speed of a simulated worker, about that of one CPU core.
FLOPS_PER_SECOND = 40e9
FIGURE = Path("runs/one_file.png")


# ---- 1. Collectives that count their bytes (program/mesh.py, engines/block_collectives.py, communication/ledger.py)


class Transfer(NamedTuple):
    """A collective without its tensors. This is all that is needed to time it on any network.

    A ring of n workers takes n - 1 ``rounds`` to gather or to scatter, and each worker sends one n-th of the whole
    tensor in each round. An all-reduce is a reduce-scatter followed by an all-gather.
    """

    rounds: int
    bytes_per_round: float


class MeetingPoint:
    """The place where the workers of one process group exchange tensors."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.arrived: dict[int, Any] = {}
        self.is_complete = asyncio.Event()

    async def exchange(self, rank: int, value: Any) -> list[Any]:
        """Wait for the values of all members, and return them in the order of their ranks."""
        arrived = self.arrived
        is_complete = self.is_complete
        arrived[rank] = value
        if len(arrived) == self.size:
            is_complete.set()
            self.arrived = {}
            self.is_complete = asyncio.Event()
        await is_complete.wait()
        return [arrived[member] for member in range(self.size)]


class Axis:
    """A worker's process group along one axis of the mesh. A collective sends a list of tensors as one message."""

    def __init__(self, meeting: Any, rank: int, size: int, ledger: list[Transfer]) -> None:
        self.meeting = meeting
        self.rank = rank
        self.size = size
        self.ledger = ledger

    def take_share(self, x: Tensor) -> Tensor:
        """Return this worker's part of the first dimension of ``x``."""
        return x.chunk(self.size)[self.rank].clone()

    def all_gather(self, parts: list[Tensor]) -> list[Tensor]:
        """Concatenate all workers' parts of each tensor."""
        whole = [torch.cat(versions) for versions in self._exchange(parts)]
        self._record(whole, passes=1)
        return whole

    def reduce_scatter(self, whole: list[Tensor]) -> list[Tensor]:
        """Sum each tensor over the workers, and keep this worker's part of it."""
        self._record(whole, passes=1)
        return [self.take_share(torch.stack(versions).sum(0)) for versions in self._exchange(whole)]

    def all_reduce(self, whole: list[Tensor]) -> list[Tensor]:
        """Sum each tensor over the workers."""
        self._record(whole, passes=2)
        return [torch.stack(versions).sum(0) for versions in self._exchange(whole)]

    def average(self, whole: list[Tensor]) -> list[Tensor]:
        """Average each tensor over the workers."""
        return [total / self.size for total in self.all_reduce(whole)]

    def _exchange(self, tensors: list[Tensor]) -> list[list[Tensor]]:
        """Return every worker's version of each tensor. How they really travel does not affect the simulated time."""
        received = ray.get(self.meeting.exchange.remote(self.rank, [x.numpy() for x in tensors]))
        return [[torch.tensor(array) for array in versions] for versions in zip(*received, strict=True)]

    def _record(self, whole: list[Tensor], passes: int) -> None:
        self.ledger.append(Transfer(passes * (self.size - 1), sum(x.nbytes for x in whole) / self.size))


# ---- 2. Orth-Dion, arXiv 2605.16341 (optimizers/orth_dion.py, optimizers/low_rank/power_iteration.py)


class OrthDion:
    """Low-rank updates with two orthonormal factors, for this worker's rows of the hidden matrices.

    Each list has one *stack* per shape: c matrices of m x n, of which a worker holds ``rows``. The rank is r.

    Attributes:
        momenta: [c, rows, n]. Each replica keeps its own, because the replicas never exchange these gradients.
        bases: the right factors of the previous step, which start the next power iteration: [c, rows, r].
    """

    def __init__(self, weights: list[Tensor], bases: list[Tensor], shards: Axis, replicas: Axis) -> None:
        self.momenta = [torch.zeros_like(x) for x in weights]
        self.bases = bases
        self.shards = shards
        self.replicas = replicas

    def step(self, weights: list[Tensor], grads: list[Tensor]) -> None:
        """Update the weights in place."""
        for momentum, grad in zip(self.momenta, grads, strict=True):
            momentum += grad

        # P = M^T V, [c, n, r]. It is a sum over the shards' rows, and each shard receives the sums of some matrices.
        products = [momentum.mT @ basis for momentum, basis in zip(self.momenta, self.bases, strict=True)]
        owned = self.replicas.average(self.shards.reduce_scatter(products))

        # U = orth(P), [c, n, r]. Each shard orthonormalizes the matrices that it owns, and sends them to the others.
        lefts = self.shards.all_gather([torch.linalg.qr(p).Q.contiguous() for p in owned])

        # W = M U, [c, rows, r], so that W U^T approximates the replicas' mean momentum.
        rights = self.replicas.average([momentum @ u for momentum, u in zip(self.momenta, lefts, strict=True)])

        # V = orth(W). Dion only normalizes W's columns here. The second pass removes the rounding error of the first.
        self.bases = self._orthonormalize(self._orthonormalize(rights))

        for x, momentum, u, w, v in zip(weights, self.momenta, lefts, rights, self.bases, strict=True):
            _, rows, columns = x.shape
            x -= MATRIX_LR * math.sqrt(rows * self.shards.size / columns) * v @ u.mT
            momentum -= FEEDBACK * w @ u.mT  # error feedback: what the factors miss stays for later steps

    def _orthonormalize(self, stacks: list[Tensor]) -> list[Tensor]:
        """Return the Q of sharded matrices W = Q R by Cholesky QR, which sends only the r x r matrices W^T W."""
        grams = self.shards.all_reduce([(w.double().mT @ w.double()).float() for w in stacks])
        uppers = [torch.linalg.cholesky(gram.double(), upper=True) for gram in grams]
        return [
            torch.linalg.solve_triangular(upper, w.double(), upper=True, left=False).float()
            for w, upper in zip(stacks, uppers, strict=True)
        ]


# ---- 3. An FSDP worker (ray/engine.py, schedules/every_step.py, parallelism/replica.py)


class StepRecord(NamedTuple):
    """What one worker records of a step."""

    loss: float
    flops: float
    transfers: list[Transfer]


class Worker:
    """One rank of the job. It holds only its rows of each parameter, and their optimizer state."""

    def __init__(self, index: int, replicas: int, shards: int, rank: int, meetings: list[Any]) -> None:
        torch.set_num_threads(1)
        self.index = index
        self.ledger: list[Transfer] = []
        self.shards = Axis(meetings[0], index % shards, shards, self.ledger)
        self.replicas = Axis(meetings[1], index // shards, replicas, self.ledger)
        self.task = MODEL.build(SEED, torch.float32, torch.device("cpu"))
        self.params = {name: self.shards.take_share(x) for name, x in self.task.initial().items()}

        # Orth-Dion trains the hidden matrices, in stacks of one shape. AdamW trains the embedding, head and norms.
        self.stacks: dict[tuple[int, ...], list[str]] = defaultdict(list)
        self.others: list[str] = []
        for spec in (spec for unit in self.task.units for spec in unit.params):
            (self.stacks[spec.shape] if spec.role == "matrix" else self.others).append(spec.name)
        self.weights = self._stack(self.params)
        for names, stack in zip(self.stacks.values(), self.weights, strict=True):
            self.params.update(zip(names, stack, strict=True))  # views, which the updates of the stack change
        bases = [
            torch.stack([self._draw_basis(name, rows, rank) for name in names])
            for (rows, _), names in self.stacks.items()
        ]
        self.orth_dion = OrthDion(self.weights, bases, self.shards, self.replicas)
        self.adamw = torch.optim.AdamW([self.params[name] for name in self.others], ADAMW_LR, BETAS, weight_decay=0)

    def step(self, step: int) -> StepRecord:
        """Train on this worker's batch of a step, which is counted from 1."""
        self.ledger.clear()
        units = [[spec.name for spec in unit.params] for unit in self.task.units]

        # Gather the whole weights of each unit, such as a transformer block. They stay until the backward pass ends.
        whole = {}
        for names in units:
            gathered = self.shards.all_gather([self.params[name] for name in names])
            whole.update({name: x.requires_grad_() for name, x in zip(names, gathered, strict=True)})

        loss = self.task.loss(whole, self.task.batch(self.index, step))
        whole_grads = dict(zip(whole, torch.autograd.grad(loss, [*whole.values()]), strict=True))

        # Each shard receives its rows of the replica's mean gradient.
        grads = {}
        for names in reversed(units):
            sums = self.shards.reduce_scatter([whole_grads[name] for name in names])
            grads.update({name: total / self.shards.size for name, total in zip(names, sums, strict=True)})

        # Only AdamW needs the mean gradient of all replicas.
        means = self.replicas.average([grads[name] for name in self.others])
        for name, mean in zip(self.others, means, strict=True):
            self.params[name].grad = mean
        self.adamw.step()
        self.orth_dion.step(self.weights, self._stack(grads))

        flops = 6 * sum(x.numel() for x in whole.values()) * MODEL.batch * MODEL.context
        return StepRecord(loss.item(), flops, self.ledger)

    def _stack(self, tensors: dict[str, Tensor]) -> list[Tensor]:
        return [torch.stack([tensors[name] for name in names]) for names in self.stacks.values()]

    def _draw_basis(self, name: str, rows: int, rank: int) -> Tensor:
        """Return this worker's rows of a random orthonormal basis, which all workers draw alike."""
        return self.shards.take_share(torch.linalg.qr(normal((rows, rank), SEED, f"V/{name}")).Q.float())


# ---- 4. The driver (runs/driver.py)


def train(replicas: int, shards: int, rank: int, steps: int = STEPS) -> list[StepRecord]:
    """Return each step's mean loss, with the FLOPs and transfers of one worker. All workers have the same."""
    count = replicas * shards
    meeting_actor: Any = ray.remote(num_cpus=0)(MeetingPoint)
    worker_actor: Any = ray.remote(num_cpus=1)(Worker)
    with keep_connected(None, count):
        by_replica = [meeting_actor.remote(shards) for _ in range(replicas)]
        by_shard = [meeting_actor.remote(replicas) for _ in range(shards)]
        workers = [
            worker_actor.remote(index, replicas, shards, rank, [by_replica[index // shards], by_shard[index % shards]])
            for index in range(count)
        ]
        records = []
        for step in range(1, steps + 1):
            results = ray.get([worker.step.remote(step) for worker in workers])
            records.append(results[0]._replace(loss=sum(result.loss for result in results) / count))
        return records


# ---- 5. From bytes to seconds (timing/step_time.py, timing/collectives/route_sets.py)


def count_bytes(record: StepRecord) -> float:
    """Return the bytes that one worker sends in a step."""
    return sum(transfer.rounds * transfer.bytes_per_round for transfer in record.transfers)


def time_communication(record: StepRecord, bandwidth: float, latency: float) -> float:
    """Return a step's seconds of communication, if each worker has a link to one switch and nothing overlaps.

    Args:
        bandwidth: of each link, in bit/s.
        latency: of each link, in seconds. A message crosses two: the sender's and the receiver's.
    """
    return sum(rounds * (2 * latency + 8 * size / bandwidth) for rounds, size in record.transfers)


def time_run(records: list[StepRecord], bandwidth: float, latency: float) -> list[float]:
    """Return the simulated seconds at which each step ends. Another link needs no new training (runs/replay/)."""
    ends = [0.0]
    for record in records:
        ends.append(ends[-1] + record.flops / FLOPS_PER_SECOND + time_communication(record, bandwidth, latency))
    return ends[1:]


# ---- 6. Loss against time (results/figures/)


def plot_losses(records: list[StepRecord], times: dict[str, list[float]], title: str) -> None:
    """Draw the same losses against the times on each link."""
    from matplotlib.figure import Figure

    figure = Figure(layout="constrained")
    axes = figure.subplots()
    for link, ends in times.items():
        axes.plot(ends, [record.loss for record in records], label=link)
    axes.set(title=title, xlabel="simulated time (s)", ylabel="training loss (nats per byte)", xscale="log")
    axes.legend()
    FIGURE.parent.mkdir(exist_ok=True)
    figure.savefig(FIGURE, dpi=150)


def parse_options() -> argparse.Namespace:
    """Parse the mesh, the rank and the link. The package also pads uneven shards, and supports higher ranks."""
    parser = argparse.ArgumentParser(description="Train with FSDP and Orth-Dion on Ray, and simulate the time.")
    parser.add_argument("--replicas", type=int, default=2, help="copies of the model")
    parser.add_argument("--shards", type=int, default=2, choices=(1, 2, 4), help="workers per replica")
    parser.add_argument("--rank", type=int, default=8, help="of Orth-Dion's factors")
    parser.add_argument("--mbit", type=float, default=100, help="each link's bandwidth in Mbit/s")
    parser.add_argument("--latency-ms", type=float, default=0.05, help="each link's latency in milliseconds")
    options = parser.parse_args()
    if not 0 < options.rank < MODEL.width // 2:
        parser.error(f"--rank must be from 1 to {MODEL.width // 2 - 1}, where factors are smaller than a gradient")
    if not (options.replicas > 0 and options.mbit > 0 and options.latency_ms >= 0):
        parser.error("--replicas and --mbit must be positive, and --latency-ms must not be negative")
    return options


def main() -> None:
    """Train once, and time the run on the given link, and on a slower and a faster one."""
    options = parse_options()
    records = train(options.replicas, options.shards, options.rank)
    rates = [options.mbit / 10, options.mbit, options.mbit * 10]
    times = {f"{mbit:g} Mbit/s": time_run(records, mbit * 1e6, options.latency_ms / 1e3) for mbit in rates}
    print(f"The loss falls from {records[0].loss:.3f} to {records[-1].loss:.3f} in {len(records)} steps, which take:")
    for link, ends in times.items():
        print(f"  {ends[-1]:7.2f} s at {link}")
    print(f"Each worker sends {count_bytes(records[0]) / 1e6:.3f} MB per step.")
    plot_losses(records, times, f"Orth-Dion at rank {options.rank} on {options.replicas} x {options.shards} workers")
    print(f"Figure: {FIGURE}")


if __name__ == "__main__":
    main()
