"""Compare the peak memory of distilgpt2's architecture under FSDP with Orth-Dion against a plain training loop."""

from __future__ import annotations

import json
from importlib.util import find_spec

from analysis.benchmarks.case import ROOT, Case, Question, Side, Size, side_command

SCENARIO = ROOT / "scenarios" / "fine_tuning.py"
#: Randomly initialized, since memory does not depend on the values and the benchmark should need no download.
DISTILGPT2 = {"n_layer": 6, "vocab_size": 50257}
TINY = {"n_layer": 1, "n_embd": 16, "n_head": 2, "vocab_size": 256}
#: At least two steps, because zero-initialized optimizer state occupies no pages in the first.
STEPS, CONTEXT, RANK = 2, 64, 16
TARGET = 1.5
PLAIN = "plain loop, distilgpt2"


def case(size: Size) -> Case:
    config = json.dumps(TINY if size.quick else DISTILGPT2)
    meshes = [("inline", 2)] if size.quick else [(engine, n) for engine in ("inline", "stacked") for n in (4, 32)]
    rank = 2 if size.quick else RANK

    def emulated(engine: str, shards: int) -> Side:
        settings = {
            "workload": f"{{name: transformers, model: gpt2, config: {config}, context: {CONTEXT}, batch: 1}}",
            "workload.validation_batches": 1,
            "optimizer": f"{{name: orth_dion, lr: 1e-3, rank: {rank}}}",
            "mesh": f"{{replicas: 1, shards: {shards}}}",
            "engine.name": engine,
            "engine.threads": size.threads,
            "steps": STEPS,
        }
        flags = [word for key, value in settings.items() for word in ("--set", f"{key}={value}")]
        return Side(f"{engine}, {shards} shards", side_command("emulated", SCENARIO, "{scratch}", *flags), "a full run")

    def peak_ratio(name: str) -> Question:
        return Question(
            f"distilgpt2, Orth-Dion, {name}: peak RSS over plain loop's",
            lambda samples: float(samples[name]["peak_rss_bytes"] / samples[PLAIN]["peak_rss_bytes"]),
            "x",
            TARGET,
        )

    flags = (f"--context={CONTEXT}", "--batches=4", f"--steps={STEPS}", f"--rank={rank}")
    plain = Side(PLAIN, side_command("plain_transformers", config, *flags), "in-place updates, accumulated gradients")
    sides = [emulated(*mesh) for mesh in meshes]
    return Case(
        name="model_memory",
        says=f"FSDP Orth-Dion, distilgpt2's architecture, one sequence of {CONTEXT} tokens per worker",
        sides=(plain, *sides),
        questions=tuple(peak_ratio(side.name) for side in sides),
        rounds=1,  # Peak memory hardly varies between runs.
        missing=None if find_spec("transformers") else "needs simdist-testbed[transformers]",
        limit_seconds=1800.0,
    )
