"""Compare the updates of ``simdist.optim`` on a GPU with microsoft/dion's Dion and with torch's Muon and AdamW."""

from __future__ import annotations

from importlib.util import find_spec
from operator import itemgetter

from analysis.benchmarks.case import Case, Metric, Question, Side, Size, side_command, step_seconds
from analysis.benchmarks.cases.gpu import no_gpu

#: Width, hidden size and number of blocks.
SHAPES = ((768, 2048, 12), (2048, 8192, 4), (4096, 14336, 2))
#: Title -> method and further arguments.
ROWS = {
    "Orth-Dion, d/4": ("orth_dion/4",),
    "Orth-Dion, d/4, TF32": ("orth_dion/4", "tf32"),
    "Orth-Dion, d/16": ("orth_dion/16",),
    "Muon": ("muon",),
    "AdamW": ("adamw",),
}
OWNERS = {"peer": "microsoft/dion without torch.compile, or torch.optim", "simdist": "simdist.optim.RuleOptimizer"}
METRICS = (
    Metric("Update", step_seconds),
    Metric("Planned", itemgetter("planned_seconds"), relative=False),
    Metric("Added memory", itemgetter("added_bytes"), "B"),
)


def case(size: Size, device: str = "cuda") -> Case:
    rows = {
        f"Width {shape[0]:,}: {title}": (method, *shape, device, *more)
        for shape in (((16, 32, 1),) if size.quick else SHAPES)
        for title, (method, *more) in ROWS.items()
    }
    missing = None if find_spec("dion") else "needs the package of github.com/microsoft/dion"
    return Case(
        name="gpu_updates",
        says="Optimizer updates of a decoder's hidden matrices on one GPU, against microsoft/dion and torch.optim",
        sides=tuple(
            Side(f"{row}, {owner}", side_command("gpu_updates", owner, *arguments), says)
            for row, arguments in rows.items()
            for owner, says in OWNERS.items()
        ),
        questions=tuple(Question(row, f"{row}, simdist", f"{row}, peer", METRICS) for row in rows),
        rounds=1,
        missing=(no_gpu() if device == "cuda" else None) or missing,
    )
