"""Compare distilgpt2's architecture under FSDP with a plain training loop: step time, peak memory and start-up."""

from __future__ import annotations

import json
from collections.abc import Callable
from importlib.util import find_spec

from analysis.benchmarks.case import HERE, WARM_UP, Case, Question, Sample, Side, Size, side_command, step_seconds

SCENARIO = HERE / "sides" / "decoder.py"
#: Randomly initialized, since the cost does not depend on the values and the benchmark should need no download.
DISTILGPT2 = {"n_layer": 6, "vocab_size": 50257}
TINY = {"n_layer": 1, "n_embd": 16, "n_head": 2, "vocab_size": 256}
#: Each worker trains on one sequence of this many tokens.
CONTEXT = 64
#: The optimizer, the number of shards and the number of timed steps.
SETUPS = (("adamw", 2, 3), ("orth_dion", 2, 3), ("orth_dion", 32, 1))
METRICS: dict[str, tuple[Callable[[Sample], float], float]] = {
    "step": (step_seconds, 1.5),
    "peak RSS": (lambda sample: float(sample["peak_rss_bytes"]), 1.4),
    "end of the first step": (lambda sample: float(sample["first_step_seconds"]), 2.0),
}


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
        sides += [
            Side(f"plain {name}", plain, "fused AdamW, micro-batches of two sequences, one thread", threads=1),
            Side(name, side_command("emulated", SCENARIO, "{scratch}", *changes), "a full run, inline", threads=1),
        ]
        questions += [compare_metric(name, metric) for metric in METRICS]
    return Case(
        name="real_model",
        says=f"FSDP, distilgpt2's architecture, one sequence of {CONTEXT} tokens per worker",
        sides=tuple(sides),
        questions=tuple(questions),
        rounds=1,
        missing=None if find_spec("transformers") else "needs simdist-testbed[transformers]",
        limit_seconds=1800.0,
    )


def compare_metric(side: str, metric: str) -> Question:
    """Return the ratio of one of ``METRICS`` between a side and its plain loop."""
    read, target = METRICS[metric]
    what = f"distilgpt2, {side}: {metric} over plain loop's"
    return Question(what, lambda samples: read(samples[side]) / read(samples[f"plain {side}"]), "x", target)
