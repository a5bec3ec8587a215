"""Memory baseline for a transformers model: one process accumulates gradients and steps a dense Orth-Dion."""

from __future__ import annotations

import argparse
import json

import torch
from transformers import AutoConfig, AutoModelForCausalLM

from analysis.benchmarks.sides.dense_orth_dion import DenseOrthDion
from analysis.benchmarks.sides.report import peak_rss_bytes, report


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("config", type=json.loads, help="GPT2Config fields as JSON")
    for name in ("context", "batches", "steps", "rank"):
        parser.add_argument(f"--{name}", type=int, required=True)
    args = parser.parse_args()
    config = AutoConfig.for_model("gpt2", **args.config)
    model = AutoModelForCausalLM.from_config(config)
    hidden = {name: x for name, x in model.named_parameters() if x.ndim == 2 and ".h." in name}
    others = [x for name, x in model.named_parameters() if name not in hidden]
    optimizer = DenseOrthDion(hidden, others, args.rank, lr=1e-3)
    for _ in range(args.steps):
        for _ in range(args.batches):
            tokens = torch.randint(config.vocab_size, (1, args.context))
            (model(input_ids=tokens, labels=tokens).loss / args.batches).backward()
        optimizer.step()
        optimizer.zero_grad()
    report(peak_rss_bytes=peak_rss_bytes())


if __name__ == "__main__":
    main()
