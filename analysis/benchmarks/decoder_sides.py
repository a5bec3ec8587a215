"""Commands that train the benchmark decoder, with the same dimensions on every side."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from analysis.benchmarks.case import HERE, WARM_UP, Side, Size, side_command

SCENARIO = HERE / "sides" / "decoder.py"


def low_rank(size: Size) -> int:
    """Return the rank used by low-rank optimizers, a quarter of the model width."""
    return size.width // 4


def orth_dion(size: Size) -> dict[str, Any]:
    """Return the settings that select the Orth-Dion of the plain loop."""
    return {"optimizer.name": "orth_dion", "optimizer.lr": "1e-3", "optimizer.rank": low_rank(size)}


def heads(size: Size) -> int:
    """Return the decoder's number of attention heads."""
    return 4 if size.width >= 64 else 2


def model(size: Size) -> str:
    """Return the decoder's dimensions in the format that the plain PyTorch sides accept."""
    return f"{size.width},{size.depth},{size.context},{heads(size)}"


def plain(
    size: Size,
    name: str,
    workers: int,
    batch: int,
    steps: int,
    optimizer: str = "adamw",
    micro: int | None = None,
) -> Side:
    """Return the baseline side, which trains on the whole batch in one process.

    Args:
        micro: sequences per micro-batch; defaults to the fastest size on this machine.
    """
    shape = ("--model", model(size), "--workers", workers, "--batch", batch)
    command = side_command("plain_loop", *shape, "--steps", steps, "--optimizer", optimizer, "--rank", low_rank(size))
    if micro is not None:
        says = f"one process, {size.threads} threads, {workers * batch} sequences a step in micro-batches of {micro}"
        return Side(name, (*command, "--micro", str(micro)), says)
    return Side(
        name,
        command,
        f"one process, {size.threads} threads, {workers * batch} sequences a step in micro-batches of the best size",
        # The best size depends only on the model, so all cases share it.
        tuned=side_command("plain_loop", "--model", model(size), "--workers", 1, "--batch", 256, "--choose-micro"),
    )


def torch_peers(size: Size, workers: int) -> tuple[Side, ...]:
    """Return PyTorch's own ways to run several workers on one machine, which are slow enough to run only once."""
    steps = min(size.steps, WARM_UP + 3)
    shape = ("--model", model(size), "--workers", workers, "--batch", size.batch, "--steps", steps)
    gloo, says = side_command("gloo_workers", *shape), f"{workers} processes of one thread, AdamW"
    return (
        Side("gloo DDP", (*gloo, "--method=ddp"), says, threads=1, once=True),
        Side("gloo FSDP2", (*gloo, "--method=fsdp2"), says, threads=1, once=True),
        Side(
            "LocalTensorMode", side_command("local_tensor", *shape), "one process, FSDP on DTensors, AdamW", once=True
        ),
    )


def emulated(
    size: Size,
    name: str,
    engine: str,
    workers: int,
    batch: int,
    steps: int,
    changes: Mapping[str, Any] | None = None,
    threads: int | None = None,
    untimed: int = 1,
) -> Side:
    """Return the simdist side: a complete run, with FSDP unless ``changes`` overrides it.

    Args:
        threads: torch threads per process; defaults to ``Size.threads``.
        untimed: extra steps at the end, whose times include validation. An event-driven run needs two, because it
            records a step once the next one is computed.
    """
    settings = {
        "workload.width": size.width,
        "workload.depth": size.depth,
        "workload.heads": heads(size),
        "workload.context": size.context,
        "workload.batch": batch,
        "mesh.replicas": 1,
        "mesh.shards": workers,
        "engine.name": engine,
        "engine.threads": threads or size.threads,
        "steps": steps + untimed,
        **(changes or {}),
    }
    sets = [word for key, value in settings.items() for word in ("--set", f"{key}={value}")]
    return Side(
        name,
        side_command("emulated", SCENARIO, "{scratch}", f"--untimed={untimed}", *sets),
        f"simdist run, engine {engine}, {threads or size.threads} threads a process; clock, ledger, tables included",
        threads=threads,
    )
