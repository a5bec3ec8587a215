"""Train Orth-Dion with the matmuls of its update in float32 and in TF32, and write each run's validation loss.

README.md has the design.
"""

from __future__ import annotations

import argparse
import csv
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from itertools import product
from pathlib import Path
from statistics import fmean, stdev
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

import simdist.optim
from simdist._src.worker.program.meta_shape_cache import EagerDispatchMode


class Size(NamedTuple):
    """A series. ``t_quantile`` is the 97.5% quantile of Student's t with one degree of freedom less than ``seeds``."""

    width: int
    depth: int
    context: int
    seeds: int
    t_quantile: float
    rates: tuple[float, ...]
    steps: int = 300


SIZES = {"small": Size(128, 2, 64, 4, 3.182, (0.02, 0.16)), "large": Size(768, 4, 128, 3, 4.303, (0.16,))}
#: Whether each variant uses TF32, and its ``left_factor``. The first is the baseline.
VARIANTS = {"float32": (False, "auto"), "TF32": (True, "auto"), "Householder": (False, "householder")}
AUXILIARY_LR = 0.02
BATCH = 16
VALIDATION_BATCHES = 32
#: A variant trains as well if the whole 95% interval of its excess loss is below this.
MARGIN = 0.02
_HEAD_DIM = 64
#: The position of each operator's first factor. What it adds to the product stays in float32.
_FIRST_FACTOR = {"mm": 0, "bmm": 0, "addmm": 1, "addmm_": 1, "baddbmm": 1, "baddbmm_": 1}


def round_to_tf32(x: Tensor) -> Tensor:
    """Round float32 values to 10 bits of mantissa: to the nearest, with ties away from zero."""
    return ((x.view(torch.int32) + 0x1000) & ~0x1FFF).view(torch.float32)


class EmulatedTf32(EagerDispatchMode):
    """Rounds the factors of float32 matmuls to TF32. Their products are summed in float32, as on tensor cores."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        first = _FIRST_FACTOR.get(func.overloadpacket.__name__)
        if first is not None and args[first].dtype == torch.float32:
            args = (*args[:first], *map(round_to_tf32, args[first : first + 2]), *args[first + 2 :])
        return func(*args, **(kwargs or {}))


@contextmanager
def use_tf32(device: str) -> Iterator[None]:
    """Run the enclosed matmuls in TF32 on a GPU, or emulate that on a CPU."""
    if device == "cpu":
        with EmulatedTf32():
            yield
        return
    torch.set_float32_matmul_precision("high")
    try:
        yield
    finally:
        torch.set_float32_matmul_precision("highest")


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.query, self.key, self.value, self.out = (nn.Linear(width, width, bias=False) for _ in range(4))
        self.up = nn.Linear(width, 4 * width, bias=False)
        self.down = nn.Linear(4 * width, width, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        normed = functional.rms_norm(x, x.shape[-1:])
        q, k, v = (f(normed).unflatten(-1, (-1, _HEAD_DIM)).transpose(1, 2) for f in (self.query, self.key, self.value))
        x = x + self.out(functional.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2))
        result: Tensor = x + self.down(functional.gelu(self.up(functional.rms_norm(x, x.shape[-1:]))))
        return result


class Decoder(nn.Module):
    """A transformer that returns its loss on windows of bytes, ``[batch, context + 1]``."""

    def __init__(self, size: Size) -> None:
        super().__init__()
        self.tokens = nn.Embedding(256, size.width)
        self.positions = nn.Embedding(size.context, size.width)
        self.blocks = nn.Sequential(*(Block(size.width) for _ in range(size.depth)))
        self.lm_head = nn.Linear(size.width, 256, bias=False)

    def forward(self, windows: Tensor) -> Tensor:
        x = self.blocks(self.tokens(windows[:, :-1]) + self.positions.weight)
        logits = self.lm_head(functional.rms_norm(x, x.shape[-1:]))
        return functional.cross_entropy(logits.flatten(0, 1), windows[:, 1:].flatten())


def train(size: Size, lr: float, variant: str, seed: int, device: str) -> float:
    """Return the final validation loss. The seed sets the initial weights and the order of the training windows."""
    text = b"".join(file.read_bytes() for file in sorted(Path(csv.__file__).parent.glob("*.py")))
    windows = torch.frombuffer(bytearray(text), dtype=torch.uint8).unfold(0, size.context + 1, size.context + 1)
    windows = windows[torch.randperm(len(windows), generator=torch.Generator().manual_seed(0))].long().to(device)
    held_out, training = windows.tensor_split([VALIDATION_BATCHES * BATCH])
    torch.manual_seed(seed)
    model = Decoder(size).to(device)
    has_tf32, left_factor = VARIANTS[variant]
    auxiliary = {"lr": AUXILIARY_LR}
    optimizer = simdist.optim.OrthDion(model, lr=lr, rank_fraction=0.25, left_factor=left_factor, auxiliary=auxiliary)
    warmup = size.steps // 10

    def scale_rate(step: int) -> float:
        return min((step + 1) / warmup, math.cos(math.pi / 2 * max(0, step - warmup) / (size.steps - warmup)) ** 2)

    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, scale_rate)
    for batch in training[torch.randperm(len(training))[: size.steps * BATCH]].split(BATCH):
        model(batch).backward()
        with use_tf32(device) if has_tf32 else nullcontext():
            optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    with torch.no_grad():
        return fmean(float(model(batch)) for batch in held_out.split(BATCH))


def summarize(losses: Mapping[str, Sequence[float]], t_quantile: float) -> str:
    """Return each variant's mean loss, and its excess over the first one's, paired by seed."""
    (name, baseline), *others = losses.items()
    lines = [f"{name}: {fmean(baseline):.4f}"]
    for name, own in others:
        excess = [a - b for a, b in zip(own, baseline, strict=True)]
        radius = t_quantile * stdev(excess) / math.sqrt(len(excess))
        low, high = fmean(excess) - radius, fmean(excess) + radius
        verdict = "as good" if high < MARGIN else "worse" if low > 0 else "undecided"
        lines.append(f"{name}: {fmean(own):.4f}, {fmean(excess):+.4f} ({low:+.4f} to {high:+.4f}), {verdict}")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--device", choices=("cpu", "cuda"), default="cpu", help="a CPU emulates TF32")
    parser.add_argument("--size", choices=SIZES, default="small", help="width 128 or 768")
    parser.add_argument("--out", type=Path, default=Path(__file__).parent, help="the folder for DEVICE_SIZE.csv")
    given = parser.parse_args()
    if given.device == "cuda" and not (torch.cuda.is_available() and torch.cuda.is_tf32_supported()):
        parser.error("--device cuda: expected a GPU with TF32")
    size = SIZES[given.size]
    given.out.mkdir(parents=True, exist_ok=True)
    with (given.out / f"{given.device}_{given.size}.csv").open("w", buffering=1) as file:
        file.write("lr,variant,seed,val_loss\n")
        for lr in size.rates:
            losses: dict[str, list[float]] = {variant: [] for variant in VARIANTS}
            for seed, variant in product(range(size.seeds), VARIANTS):
                losses[variant].append(train(size, lr, variant, seed, given.device))
                file.write(f"{lr},{variant},{seed},{losses[variant][-1]:.6f}\n")
            print(f"lr={lr}\n{summarize(losses, size.t_quantile)}", flush=True)


if __name__ == "__main__":
    main()
