"""Compare the demo's Orth-Dion step on Ray with the same global batch on one worker and in a plain loop."""

from __future__ import annotations

from collections.abc import Mapping

from analysis.benchmarks.case import HERE, Case, Question, Side, Size, side_command, step_ratio

SCENARIO = HERE / "sides" / "demo_orth_dion.py"
WORKERS = 8
#: Within the warm-up of the learning rate, and too few for rounding differences to grow.
STEPS = 14
RAY, ONE, PLAIN = "2 x 4 workers, stacked blocks", "one worker", "plain loop"
INLINE_BLOCKS, ONE_THREAD = "2 x 4 workers, inline blocks", "one worker, one thread"


def case(size: Size) -> Case:
    batch = 1 if size.quick else 4
    common: dict[str, object] = {"steps": size.steps if size.quick else STEPS, "workload.batch": batch}
    # Another case's smoke test starts Ray, which takes seconds.
    engine: dict[str, object] = {"engine.name": "stacked"} if size.quick else {"engine.actors": 2}
    if size.quick:
        shape = {"width": size.width, "depth": size.depth, "context": size.context, "corpus": "stdlib"}
        common |= {f"workload.{key}": value for key, value in shape.items()}
    alone = {
        "mesh.replicas": 1,
        "mesh.shards": 1,
        "network.topology": "star",
        "engine.name": "inline",
        "workload.batch": WORKERS * batch,
    }

    def emulated(name: str, changes: Mapping[str, object], threads: int, says: str) -> Side:
        options = _to_options({**common, **changes, "engine.threads": threads})
        return Side(name, side_command("emulated", SCENARIO, "{scratch}", *options), says, threads=threads)

    def compare(what: str, side: str, base: str, limit: float | None = None) -> Question:
        return Question(f"The demo's Orth-Dion step {what}", step_ratio(side, base), "x", limit)

    sides = [
        emulated(RAY, engine, 1, "simdist run as in the demo: two single-threaded Ray actors, bf16 on the wire"),
        emulated(ONE, alone, size.threads, f"simdist run, engine inline, {size.threads} threads"),
        Side(
            PLAIN,
            side_command("plain_demo", *_to_options(common)),
            f"one process, {size.threads} threads, micro-batches of the best size",
        ),
    ]
    questions = [compare("over one worker", RAY, ONE, 1.25), compare("over a plain loop", RAY, PLAIN)]
    if not size.quick:
        sides += [
            emulated(ONE_THREAD, alone, 1, "simdist run, engine inline with its default of one thread"),
            emulated(INLINE_BLOCKS, engine | {"engine.block": "inline"}, 1, "the demo with the default engine.block"),
        ]
        questions += [
            compare("over one worker with one thread", RAY, ONE_THREAD),
            compare("with inline blocks, over one worker", INLINE_BLOCKS, ONE),
        ]
    return Case(
        name="demo_step",
        says=f"the demo's Orth-Dion run: HSDP of 2 x 4 workers with {batch} sequences each",
        sides=tuple(sides),
        questions=tuple(questions),
        rounds=size.rounds,
        agree=(tuple(side.name for side in sides),),
        # Only the sides with several workers round their parameters, gradients and factors to bfloat16.
        tolerance=2e-2,
    )


def _to_options(settings: Mapping[str, object]) -> list[str]:
    return [f"--set={key}={value}" for key, value in settings.items()]
