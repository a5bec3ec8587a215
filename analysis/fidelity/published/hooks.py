"""Time PyTorch's gradient compression on one core, for comparison with the ``cpu-core`` estimates.

The DDP communication hooks run in a single-process group, so their communication time is negligible.
"""

from __future__ import annotations

import csv
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

from analysis.fidelity.published.matrix import SIDE, Matrix
from analysis.fidelity.published.pricing import codec_seconds, compression_seconds, matrix_seconds
from simdist._src.clock.timing.compute.settings import ComputeSettings

REPEATS = 15
RANKS = (1, 4, 32)
HEADER = ("torch", "median_seconds", "least_seconds", "priced_seconds", "processor")


def measure(out: Path) -> None:
    """Time every operation and write one CSV row for each."""
    torch.set_num_threads(1)
    compute, numbers, float32 = ComputeSettings(device="cpu-core"), SIDE**2, torch.float32
    rows = []
    with tempfile.TemporaryDirectory() as folder:
        dist.init_process_group("gloo", init_method=f"file://{folder}/meet", rank=0, world_size=1)
        try:
            for name in ("bf16", "fp16"):
                seconds = hook_seconds(getattr(default_hooks, f"{name}_compress_hook"), None)
                rows.append((f"{name}_compress_hook", seconds, sum(codec_seconds(name, numbers, float32, compute))))
            for rank in RANKS:
                seconds = hook_seconds(powerSGD_hook, powersgd_state(rank))
                priced = compression_seconds({"name": "powersgd", "rank": rank}, 2, "cpu-core")
                rows.append(
                    (
                        f"powerSGD_hook, rank {rank}",
                        seconds,
                        priced,
                    )
                )
        finally:
            dist.destroy_process_group()
    rows.append(("topk, 1 %", topk_seconds(numbers), codec_seconds("topk", numbers, float32, compute)[0]))
    rows += matrix_rows()
    with out.open("w", newline="", encoding="ascii") as file:
        table = csv.writer(file, lineterminator="\n")
        table.writerow(HEADER)
        for what, seconds, priced in rows:
            median, least = statistics.median(seconds), min(seconds)
            table.writerow((what, f"{median:.5f}", f"{least:.5f}", f"{priced:.5f}", processor()))


def hook_seconds(hook: Callable[..., Any], state: Any) -> list[float]:
    """Return the seconds of each call of a communication hook on the test matrix."""
    seconds = []

    def watched(given: Any, bucket: Any) -> Any:
        begin = time.perf_counter()
        future = hook(given, bucket)
        future.wait()
        seconds.append(time.perf_counter() - begin)
        return future

    # DDP's signature check rejects string annotations
    watched.__annotations__.clear()
    model = nn.parallel.DistributedDataParallel(Matrix(), bucket_cap_mb=1000)
    model.register_comm_hook(state, watched)
    x = torch.randn(1, SIDE)
    for _ in range(REPEATS + 5):
        model(x).sum().backward()
    return seconds[5:]


def powersgd_state(rank: int) -> PowerSGDState:
    """Return a state that compresses from the third step on, with error feedback and a warm start."""
    return PowerSGDState(None, matrix_approximation_rank=rank, start_powerSGD_iter=2)


def topk_seconds(numbers: int) -> list[float]:
    """Time torch's selection of the largest 1% of elements."""
    x = torch.randn(numbers)
    return timed(lambda: x[x.abs().topk(numbers // 100, sorted=False).indices])


def timed(work: Callable[[], Any]) -> list[float]:
    """Return the seconds of each repeat, after one warm-up call."""
    seconds = []
    for _ in range(REPEATS + 1):
        begin = time.perf_counter()
        work()
        seconds.append(time.perf_counter() - begin)
    return seconds[1:]


def matrix_rows() -> list[tuple[str, list[float], float]]:
    """Return measured and estimated times of matmuls, solves and factorizations for a 4096 x 1024 matrix."""
    m, n = SIDE, SIDE // 4
    x = torch.randn(m, n)
    gram = x.mT @ x
    triangle = torch.linalg.cholesky(gram).mT
    compute, found = ComputeSettings(device="cpu-core"), []
    for what, name, sizes, work in (
        ("matmul, 4096 x 1024 x 1024", "matmul", [m, n, n], lambda: x @ gram),
        ("solve_triangular, 4096 x 1024", "triangular_solve", [m, n], lambda: solved(triangle, x)),
        ("cholesky, 1024", "cholesky", [n], lambda: torch.linalg.cholesky(gram)),
        ("qr, 4096 x 1024", "householder_qr", [m, n], lambda: torch.linalg.qr(x)),
    ):
        found.append((what, timed(work), matrix_seconds(name, sizes, torch.float32, compute)))
    return found


def solved(triangle: Tensor, x: Tensor) -> Tensor:
    """Return ``x`` times the inverse of an upper triangular matrix."""
    found: Tensor = torch.linalg.solve_triangular(triangle, x, upper=True, left=False)
    return found


def processor() -> str:
    """Return the CPU model name."""
    for line in Path("/proc/cpuinfo").read_text("utf-8").splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return "unknown"
