"""Baseline for a transformers model: one process accumulates gradients and steps AdamW or a dense Orth-Dion."""

from __future__ import annotations

import argparse
import json
from itertools import pairwise

import torch
from transformers import AutoConfig, AutoModelForCausalLM

from analysis.benchmarks.sides.dense_orth_dion import DenseOrthDion
from analysis.benchmarks.sides.report import peak_rss_bytes, report, since_start


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("config", type=json.loads, help="GPT2Config fields as JSON")
    for name in ("context", "batches", "steps"):
        parser.add_argument(f"--{name}", type=int, required=True)
    parser.add_argument("--rank", type=int, help="the rank of Orth-Dion; without it, AdamW trains all parameters")
    args = parser.parse_args()
    config = AutoConfig.for_model("gpt2", **args.config)
    model = AutoModelForCausalLM.from_config(config)
    hidden = {name: x for name, x in model.named_parameters() if args.rank and x.ndim == 2 and ".h." in name}
    others = [x for name, x in model.named_parameters() if name not in hidden]
    optimizer = DenseOrthDion(hidden, others, args.rank, lr=1e-3)
    times = [since_start()]
    for _ in range(args.steps):
        for _ in range(args.batches):
            tokens = torch.randint(config.vocab_size, (2, args.context))
            (model(input_ids=tokens, labels=tokens).loss / args.batches).backward()
        optimizer.step()
        optimizer.zero_grad()
        times.append(since_start())
    seconds = [end - start for start, end in pairwise(times)]
    report(step_seconds=seconds, first_step_seconds=times[1], peak_rss_bytes=peak_rss_bytes())


if __name__ == "__main__":
    main()
