"""Time the ladder's compressed steps, and count the demo's operators: ``study_step COMMIT|. WIDTH SCRATCH``."""

from __future__ import annotations

import json
import sys
import time
import timeit
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from analysis.benchmarks.sides.releases import prepare_tree

COMPRESSED = ("1-bit Muon", "4-bit Orth-Dion", "2-bit MuLoCo")
#: The timed steps are one round of MuLoCo. The last step evaluates, and is not timed.
FIRST_STEP = 3
TIMED_STEPS = 30
_READS = ("_local_scalar_dense", "equal", "nonzero")
_ALLOCATIONS = ("empty", "new_empty", "_unsafe_view", "unsafe_split")


class OperatorCounter(TorchDispatchMode):
    """Counts reads of scalars, and the other operators except for views and allocations."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # torch leaves it without types
        self.counts = Counter[str]()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = func.overloadpacket.__name__
        if not (func.is_view or name.startswith(_ALLOCATIONS)):
            self.counts["scalars" if name in _READS else "operators"] += 1
        return func(*args, **(kwargs or {}))


def time_ladder(width: int, scratch: Path) -> dict[str, Any]:
    """Return the total CPU seconds of one step per method, the passes' share of the matmul rate, and the losses."""
    import simdist
    from analysis.findings.ladder import design

    seconds = 0.0
    losses = []
    ends: list[float] = []
    for label in COMPRESSED:
        ends.clear()
        settings = (
            design.study().methods[label] | design.describe_model(width) | {"steps": FIRST_STEP + TIMED_STEPS + 2}
        )
        run = simdist.run(
            design.scenario(), scratch / label, settings=settings, on_step=lambda _: ends.append(time.process_time())
        )
        seconds += (ends[FIRST_STEP + TIMED_STEPS] - ends[FIRST_STEP]) / TIMED_STEPS
        losses += run.steps.train_loss.tolist()
    model = run.settings["workload"]
    tokens = len(COMPRESSED) * run.summary["workers"] * model["batch"] * model["context"]
    flops = tokens * (6 * run.summary["parameters"] + 12 * model["depth"] * model["context"] * width)
    x = torch.randn(1024, 1024)
    peak = 2 * len(x) ** 3 / min(timeit.repeat(lambda: x @ x, timer=time.process_time, number=1))
    return {"seconds": seconds, "matmul_percent": 100 * flops / seconds / peak, "losses": losses}


def count_demo(scratch: Path) -> dict[str, int]:
    """Return the counts of the third step of the demo's Orth-Dion, which has no diagnostics."""
    import simdist
    from scenarios import encoded_optimizers

    counter = OperatorCounter()
    settings = encoded_optimizers.build_method("Orth-Dion (momentum)", 4) | {
        "steps": 4,
        "engine": {"name": "stacked", "threads": 1},
    }
    with ExitStack() as counting:

        def switch(metrics: Any) -> None:
            counting.close()
            if metrics["step"] == 2:
                counting.enter_context(counter)

        simdist.run(encoded_optimizers.scenario(), scratch / "demo", settings=settings, on_step=switch)
    return counter.counts


if __name__ == "__main__":
    commit, width, folder = sys.argv[1:]
    sys.path.insert(0, str(prepare_tree(commit, Path(folder))))  # simdist is imported only after this
    print(json.dumps(time_ladder(int(width), Path(folder)) | count_demo(Path(folder))))
