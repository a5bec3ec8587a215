"""Compare the demo's Orth-Dion step on Ray with the same global batch in a plain loop."""

from __future__ import annotations

from analysis.benchmarks.case import (
    HERE,
    STEP,
    Case,
    Question,
    Side,
    Size,
    side_command,
)

SCENARIO = HERE / "sides" / "demo_orth_dion.py"
#: Too few for rounding differences to grow.
STEPS = 14
PLAIN = "plain loop"


def case(size: Size) -> Case:
    batch = 1 if size.quick else 4
    common: dict[str, object] = {"steps": size.steps if size.quick else STEPS, "workload.batch": batch}
    common["lr_schedule.warmup"] = 2 * STEPS  # the plain loop implements only this part of the schedule
    if size.quick:
        shape = {"width": size.width, "depth": size.depth, "context": size.context, "corpus": "stdlib"}
        common |= {f"workload.{key}": value for key, value in shape.items()}
    options = [f"--set={key}={value}" for key, value in common.items()]
    run = side_command("emulated", SCENARIO, "{scratch}", *options, "--set=engine.actors=2", "--set=engine.threads=1")
    says = "simdist run on two single-threaded Ray actors, bf16 on the wire"
    title = "The demo's Orth-Dion, 2 x 4 workers, `ray`"
    sides = (
        Side(PLAIN, side_command("plain_demo", *options), f"{size.threads} threads, micro-batches of the best size"),
        Side(title, run, says, threads=1),
        Side(f"{title} with inline blocks", (*run, "--set=engine.block=inline"), says, threads=1, once=True),
    )
    return Case(
        name="demo_step",
        says=f"the demo's Orth-Dion run, HSDP of 2 x 4 workers with {batch} sequences each, against a plain loop",
        sides=sides,
        questions=tuple(Question(side.name, side.name, PLAIN, (STEP,)) for side in sides[1:]),
        rounds=size.rounds,
        agree=(tuple(side.name for side in sides),),
        # Only the sides with several workers round their parameters, gradients and factors to bfloat16.
        tolerance=2e-2,
    )
