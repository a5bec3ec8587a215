"""Compare distilgpt2's architecture under FSDP with a plain training loop: step time, peak memory and start-up."""

from __future__ import annotations

import json
from importlib.util import find_spec
from operator import itemgetter

from analysis.benchmarks.case import (
    HERE,
    MEMORY,
    STEP,
    WARM_UP,
    Case,
    Metric,
    Question,
    Side,
    Size,
    side_command,
)

SCENARIO = HERE / "sides" / "decoder.py"
#: Randomly initialized, since the cost does not depend on the values and the benchmark should need no download.
DISTILGPT2 = {"n_layer": 6, "vocab_size": 50257}
TINY = {"n_layer": 1, "n_embd": 16, "n_head": 2, "vocab_size": 256}
#: Each worker trains on one sequence of this many tokens.
CONTEXT = 64
#: The optimizer, the number of shards and the number of timed steps.
SETUPS = (("adamw", 2, 3), ("orth_dion", 2, 3), ("orth_dion", 32, 1))
METRICS = (STEP, MEMORY, Metric("Until the first step ends", itemgetter("first_step_seconds")))


def case(size: Size) -> Case:
    config, rank = (json.dumps(TINY), 2) if size.quick else (json.dumps(DISTILGPT2), 16)
    sides: list[Side] = []
    questions: list[Question] = []
    for optimizer, shards, timed in SETUPS[: 2 if size.quick else None]:
        name, steps = f"{optimizer}, {shards} shards", WARM_UP + timed
        low_rank = {} if optimizer == "adamw" else {"rank": rank}
        settings = {
            "workload": f"{{name: transformers, model: gpt2, config: {config}, context: {CONTEXT}, batch: 1}}",
            "workload.validation_batches": 1,
            "optimizer": json.dumps({"name": optimizer, "lr": 1e-3, **low_rank}),
            "mesh": f"{{replicas: 1, shards: {shards}}}",
            "engine": "{name: inline, threads: 1}",
            "steps": steps + 1,
        }
        changes = [word for key, value in settings.items() for word in ("--set", f"{key}={value}")]
        options = {"context": CONTEXT, "batches": shards // 2, "steps": steps, **low_rank}
        plain = side_command("plain_transformers", config, *(f"--{key}={value}" for key, value in options.items()))
        once = shards > 2
        sides += [
            Side(
                f"plain {name}", plain, "fused AdamW, micro-batches of two sequences, one thread", threads=1, once=once
            ),
            Side(
                name,
                side_command("emulated", SCENARIO, "{scratch}", *changes),
                "a full run, inline",
                threads=1,
                once=once,
            ),
        ]
        questions.append(Question(f"`{optimizer}`, {shards} shards", name, f"plain {name}", METRICS))
    return Case(
        name="real_model",
        says=f"FSDP, distilgpt2's architecture, one sequence of {CONTEXT} tokens per worker, against a plain loop",
        sides=tuple(sides),
        questions=tuple(questions),
        rounds=size.rounds,
        missing=None if find_spec("transformers") else "needs simdist-testbed[transformers]",
        limit_seconds=1800.0,
    )
