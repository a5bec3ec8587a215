"""Compare Ray actors on several hosts with a real gloo job on the same throttled links."""

from __future__ import annotations

import os
import shutil
from operator import itemgetter

from analysis.benchmarks.case import STEP, WARM_UP, Case, Metric, Question, Side, Size, side_command

LINK_BYTES = Metric("Bytes on the links", itemgetter("link_bytes"), "B")
#: Each row's method, hosts, replicas, shards and bit/s per link, at which a step takes a second or more.
ROWS = {
    "AdamW, DDP, 2 actors on 2 hosts": ("adamw", 2, 2, 1, 20_000_000),
    "AdamW, DDP, 4 actors on 4 hosts": ("adamw", 4, 4, 1, 20_000_000),
    "AdamW, DDP, 8 actors on 4 hosts": ("adamw", 4, 8, 1, 20_000_000),
    "AdamW, HSDP, 4 x 2 actors on 4 hosts": ("adamw", 4, 4, 2, 20_000_000),
    "Orth-Dion's recipe, DDP, 4 actors on 4 hosts": ("recipe", 4, 4, 1, 2_000_000),
    "Orth-Dion's recipe, HSDP, 4 x 2 actors on 4 hosts": ("recipe", 4, 4, 2, 2_000_000),
}


def explain_missing_hosts() -> str | None:
    """Return why hosts cannot be emulated on this machine, or None if they can."""
    has_namespaces = os.geteuid() == 0 and shutil.which("tc") is not None
    return None if has_namespaces else "needs root and iproute2 for network namespaces"


def case(size: Size) -> Case:
    rows = dict(list(ROWS.items())[:1]) if size.quick else ROWS
    model = f"{size.width},{size.depth},{size.context},4"
    runners = {"ray": "`simdist run` on a Ray node per host", "gloo": "a real gloo process per worker"}
    sides = tuple(
        Side(f"{runner}: {what}", side_command("cluster", runner, *job, WARM_UP + 3, model), says, threads=1, once=True)
        for what, job in rows.items()
        for runner, says in runners.items()
    )
    return Case(
        name="cluster",
        says="one sequence per worker on hosts with throttled links, against a real gloo job",
        sides=sides,
        questions=tuple(Question(what, f"ray: {what}", f"gloo: {what}", (STEP, LINK_BYTES)) for what in rows),
        rounds=1,
        # The recipe's stochastic rounding is keyed by parameter names, which differ.
        agree=tuple((f"gloo: {what}", f"ray: {what}") for what, job in rows.items() if job[0] == "adamw"),
        missing=explain_missing_hosts(),
    )
