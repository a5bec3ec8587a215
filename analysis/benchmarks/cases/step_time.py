"""Compare 16 workers with a plain loop: on simdist's engines, as a custom module, and with PyTorch's own tools."""

from __future__ import annotations

from analysis.benchmarks.case import (
    HERE,
    MEMORY,
    ONE_TIME,
    STEP,
    Case,
    Question,
    Side,
    Size,
    side_command,
)
from analysis.benchmarks.decoder_sides import emulated, orth_dion, plain, torch_peers

MODULE = HERE / "sides" / "user_module.py"
METRICS = (STEP, MEMORY, ONE_TIME)


def module_sides(size: Size) -> tuple[Side, ...]:
    """Return the sides that train the decoder as an ``nn.Module`` on a dataset, with their plain loop first."""
    kind = "small" if size.quick else "full"
    settings = {
        "workload.model": f"{MODULE}:{kind}_model",
        "workload.dataset": f"{MODULE}:{kind}_data",
        "workload.batch": size.batch,
        "mesh.shards": size.few,
        "steps": size.steps + 1,
        "engine.threads": size.threads,
    }
    options = [f"--set={key}={value}" for key, value in settings.items()]
    run = side_command("emulated", MODULE, "{scratch}", *options)
    stacked = (*run, "--set=engine.name=stacked")
    return (
        Side("plain loop, module", side_command("plain_module", MODULE, *options), "one process, a pass per worker"),
        Side("Custom module, `inline`", (*run, "--set=engine.name=inline"), "one worker after the other"),
        Side("Custom module, `stacked`", stacked, "a separate loss for each worker"),
        Side("Custom module, `stacked` with `joins`", (*stacked, "--set=workload.joins=true"), "concatenated batches"),
    )


def case(size: Size) -> Case:
    work = size.few, size.batch, size.steps
    stacked = emulated(size, "`stacked`", "stacked", *work)
    actors = {"engine.actors": 2, "engine.block": "stacked"}
    ray = emulated(size, "`ray`, two actors with stacked blocks", "ray", *work, actors, threads=1)
    peers = torch_peers(size, size.few)
    # Each group starts with its plain loop.
    groups: list[tuple[Side, ...]] = [
        (plain(size, "plain loop", *work), stacked, ray, *peers),
        (
            plain(size, "plain loop, Orth-Dion", *work, "orth_dion"),
            emulated(size, "Orth-Dion, `stacked`", "stacked", *work, orth_dion(size)),
        ),
        module_sides(size),
    ]
    points = {stacked: ("simdist stacked", size.few)} | {side: (side.name, size.few) for side in peers}
    pairs = sorted(((side, base) for base, *others in groups for side in others), key=lambda pair: pair[0] in peers)
    return Case(
        name="step_time",
        says=f"{size.few} workers with {size.batch} sequences of {size.context} bytes each, against a plain loop",
        sides=tuple(side for group in groups for side in group),
        questions=tuple(Question(side.name, side.name, base.name, METRICS, points.get(side)) for side, base in pairs),
        rounds=size.rounds,
        agree=tuple(tuple(side.name for side in group) for group in groups),
    )
