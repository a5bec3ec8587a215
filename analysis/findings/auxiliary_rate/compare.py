"""Compare rules for the auxiliary AdamW's learning rate, and write every run's final validation loss to losses.csv.

README.md has the design and the result.
"""

from __future__ import annotations

import argparse
import csv
import math
from collections.abc import Iterator
from itertools import chain, product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from transformers import LlamaConfig, LlamaForCausalLM

import simdist
import simdist.optim

FIXED_RATE = 0.001
RATES = (0.005, 0.02, 0.08)
OPTIMIZERS: dict[str, dict[str, Any]] = {"muon": {}, "orth_dion": {"rank_fraction": 0.125}}
DECODER = {"name": "byte_gpt", "context": 32}
PRETRAINED = {"name": "transformers", "model": "EleutherAI/pythia-14m", "pretrained": True, "corpus": "stdlib"}
#: The workload, steps, optimizers and rates of each series of scenarios.
SERIES = {
    "narrow": ({**DECODER, "width": 32, "depth": 2, "heads": 2}, 100, ("muon", "orth_dion"), RATES),
    "wide": ({**DECODER, "width": 512, "depth": 1, "heads": 8}, 100, ("orth_dion",), RATES),
    "pretrained": (
        {**PRETRAINED, "context": 32, "batch": 4, "validation_batches": 4},
        30,
        ("muon",),
        (2e-4, 1e-3, 0.005, 0.02),
    ),
}
#: The width of each series in ``simdist.optim``, and whether it has the recipe's warmup, decay and clipping.
LLAMA_SERIES = {
    "optim wide": (256, False),
    "optim narrow": (32, False),
    "optim wide scheduled": (256, True),
    "optim narrow scheduled": (32, True),
}
LLAMA_STEPS = 100

Row = tuple[str, str, float, str, float]


def train_scenario(workload: dict[str, Any], steps: int, optimizer: dict[str, Any]) -> float:
    settings = {"steps": steps, "workload": workload, "optimizer": optimizer, "evaluation": {"every": 0}}
    with TemporaryDirectory() as folder:
        run = simdist.run(simdist.Scenario.from_dict(settings), Path(folder, "run"), progress=False)
        return float(run.summary["final_val_loss"])


def run_scenarios() -> Iterator[Row]:
    for series, (workload, steps, names, rates) in SERIES.items():
        for name, lr, rule in product(names, rates, ("fixed", "same")):
            auxiliary = {"lr": FIXED_RATE if rule == "fixed" else lr}
            optimizer = {"name": name, "lr": lr, **OPTIMIZERS[name], "auxiliary": auxiliary}
            yield series, name, lr, rule, train_scenario(workload, steps, optimizer)


def run_baselines() -> Iterator[Row]:
    for series, (workload, steps, _, rates) in SERIES.items():
        for lr in (rate / 5 for rate in rates):
            optimizer = {"name": "adamw", "lr": lr}
            yield series, "adamw", lr, "", train_scenario(workload, steps, optimizer)


def scale_rate(step: int) -> float:
    """Return the recipe's factor on the learning rate: a warmup over a tenth of the steps, and a cosine to zero."""
    warmup = LLAMA_STEPS // 10
    return (
        (step + 1) / warmup if step < warmup else math.cos(math.pi / 2 * (step - warmup) / (LLAMA_STEPS - warmup)) ** 2
    )


def train_llama(width: int, is_scheduled: bool, lr: float, rule: str) -> float:
    """Train a Llama on the bytes of the standard library with ``simdist.optim``, and return its validation loss."""
    torch.manual_seed(0)
    sizes = {"hidden_size": width, "intermediate_size": 2 * width, "num_attention_heads": 4}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=256, num_hidden_layers=2, **sizes))
    text = b"".join(file.read_bytes() for file in sorted(Path(csv.__file__).parent.glob("*.py")))
    windows = torch.frombuffer(bytearray(text), dtype=torch.uint8).unfold(0, 32, 32)
    batches = windows[torch.randperm(len(windows))[: 8 * (LLAMA_STEPS + 16)]].long().split(8)
    auxiliary = {"lr": FIXED_RATE if rule == "fixed" else lr}
    optimizer = simdist.optim.OrthDion(model, lr=lr, auxiliary=auxiliary, **OPTIMIZERS["orth_dion"])
    for group in optimizer.param_groups:
        if group["role"] == "head" and rule == "scaled head":
            group["lr"] /= math.sqrt(width)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, scale_rate if is_scheduled else lambda step: 1.0)
    for batch in batches[:LLAMA_STEPS]:
        model(batch, labels=batch).loss.backward()
        if is_scheduled:
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    held_out = torch.cat(batches[LLAMA_STEPS:])
    with torch.no_grad():
        return float(model(held_out, labels=held_out).loss)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--out", type=Path, default=Path(__file__).with_name("losses.csv"), help="the file to write")
    with parser.parse_args().out.open("w", buffering=1) as file:
        writer = csv.writer(file, lineterminator="\n")
        writer.writerow(["series", "optimizer", "lr", "rule", "val_loss"])
        for *keys, loss in chain(run_scenarios(), run_baselines()):
            writer.writerow([*keys, f"{loss:.3f}"])
        for series, lr, rule in product(LLAMA_SERIES, RATES, ("fixed", "same", "scaled head")):
            writer.writerow([series, "orth_dion", lr, rule, f"{train_llama(*LLAMA_SERIES[series], lr, rule):.3f}"])


if __name__ == "__main__":
    main()
