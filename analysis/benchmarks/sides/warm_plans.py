"""Plan a series of layouts in one process, and report the CPU seconds of each after the first."""

from __future__ import annotations

import sys
import time
from typing import Any

import simdist
from analysis.benchmarks.sides.report import report

#: The model, its context, the sizes of the mesh axes replicas, stages, shards and tensor, and the micro-batches.
#: They span published training runs: FSDP, tensor parallelism and pipelines on 8 to 512 GPUs.
LAYOUTS = (
    ("llama3-8b", 8192, (1, 1, 8, 1), 32),
    ("llama3-8b", 8192, (1, 1, 64, 1), 32),
    ("llama3-8b", 4096, (1, 1, 16, 8), 2),
    ("llama3-8b", 4096, (1, 1, 32, 2), 4),
    ("llama3-8b", 2048, (4, 1, 8, 1), 6),
    ("llama3-8b", 4096, (1, 2, 4, 1), 32),
    ("llama3-8b", 4096, (1, 4, 4, 2), 16),
    ("llama3-70b", 4096, (1, 1, 16, 8), 4),
    ("llama3-70b", 4096, (32, 1, 1, 8), 16),
    ("llama3-70b", 8192, (1, 8, 2, 4), 16),
    ("llama3.2-1b", 4096, (1, 1, 8, 1), 2),
    ("llama3.2-1b", 4096, (64, 1, 1, 8), 4),
    ("llama3.2-1b", 16384, (1, 1, 4, 2), 64),
    ("gpt2-124m", 1024, (8, 1, 1, 1), 5),
    ("qwen3-30b-a3b", 4096, (1, 1, 64, 1), 8),
)


def main(count: str) -> None:
    simdist.plan("llama3-320m")
    seconds = []
    for model, context, sizes, micro_batches in LAYOUTS[: int(count)]:
        settings: dict[str, Any] = {"workload.context": context, "accumulate": micro_batches}
        settings |= zip(("mesh.replicas", "mesh.stages", "mesh.shards", "mesh.tensor"), sizes, strict=True)
        began = time.process_time()
        plan = simdist.plan(model, settings)
        print(plan.step_range, plan.memory.verdict)
        seconds.append(time.process_time() - began)
    report(plan_seconds=seconds)


if __name__ == "__main__":
    main(sys.argv[1])
