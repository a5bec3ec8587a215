"""Benchmark 8 workers of a 124M-parameter bfloat16 decoder on one GPU, and two Ray actors sharing that GPU."""

from __future__ import annotations

from analysis.benchmarks.case import (
    HERE,
    STEP,
    Case,
    Question,
    Side,
    Size,
    side_command,
)

SCENARIO = HERE / "sides" / "autocast.py"
WORKERS = 8


def no_gpu() -> str | None:
    """Return why no GPU is available, or None if one is."""
    import torch

    return None if torch.cuda.is_available() else "needs a GPU"


def case(size: Size, device: str = "cuda") -> Case:
    shape, batch, hidden = ((16, 1, 8, 2), 1, 32) if size.quick else ((768, 12, 512, 12), 8, 3456)
    workload = dict(zip(("width", "depth", "context", "heads"), shape, strict=True), batch=batch, hidden=hidden)
    sets = [f"workload.{key}={value}" for key, value in workload.items()]
    sets += [f"engine.device={device}", f"steps={size.steps + 1}"]
    ray = ["engine.name=ray", "engine.actors=2", "engine.block=stacked"]

    def emulated(name: str, changes: list[str], says: str) -> Side:
        words = [word for change in changes for word in ("--set", change)]
        return Side(name, side_command("emulated", SCENARIO, "{scratch}", *words), says)

    model = ("--model", ",".join(map(str, shape)), "--hidden", hidden, "--workers", WORKERS, "--batch", batch)
    plain = ("--steps", size.steps, "--micro", 2 * batch, "--autocast", "--device", device)
    base, stacked, actors = "plain loop", "stacked", "ray, 2 actors"
    return Case(
        name="gpu",
        says=f"124 M decoder in bfloat16, {WORKERS} workers with {batch} sequences of {shape[2]} bytes each, one GPU",
        sides=(
            Side(base, side_command("plain_loop", *model, *plain), "one process, AdamW, two workers' batches a pass"),
            emulated(stacked, sets, "simdist run, engine stacked, two workers' batches a pass"),
            emulated(actors, sets + ray, "simdist run, two Ray actors on the one GPU"),
        ),
        questions=(
            Question("124M parameters on a GPU, `stacked`", stacked, base, (STEP,)),
            Question("124M parameters on a GPU, two Ray actors", actors, base, (STEP,)),
        ),
        rounds=size.rounds,
        agree=((base, stacked, actors),),
        tolerance=2e-2,
        missing=no_gpu() if device == "cuda" else None,
    )
