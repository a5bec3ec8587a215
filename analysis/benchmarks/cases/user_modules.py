"""Benchmark a user-supplied module, with per-worker losses and with concatenated batches."""

from __future__ import annotations

from analysis.benchmarks.case import HERE, Case, Question, Side, Size, one_time, side_command, step_ratio

SCENARIO = HERE / "sides" / "user_module.py"


def case(size: Size) -> Case:
    plain = "plain loop, module"
    kind = "small" if size.quick else "full"
    settings = {
        "workload.model": f"{SCENARIO}:{kind}_model",
        "workload.dataset": f"{SCENARIO}:{kind}_data",
        "workload.batch": size.batch,
        "mesh.shards": size.few,
        "steps": size.steps + 1,
        "engine.threads": size.threads,
    }

    def sets(**more: object) -> list[str]:
        every = {**settings, **{key.replace("__", "."): value for key, value in more.items()}}
        return [word for key, value in every.items() for word in ("--set", f"{key}={value}")]

    def emulated(name: str, says: str, **more: object) -> Side:
        return Side(name, side_command("emulated", SCENARIO, "{scratch}", *sets(**more)), says)

    sides = (
        Side(plain, side_command("plain_module", SCENARIO, *sets()), "one process, a pass for every worker's batch"),
        emulated("stacked, apart", "each worker's loss by itself (default)", engine__name="stacked"),
        emulated("stacked, joined", "workload.joins", engine__name="stacked", workload__joins=True),
        emulated("inline", "one worker after the other", engine__name="inline"),
    )
    what = f"{size.few} workers, step over plain loop"
    return Case(
        name="user_modules",
        says=f"FSDP AdamW, a user's module, {size.few} workers with {size.batch} sequences each",
        sides=sides,
        questions=(
            Question(
                f"user's module, stacked, each worker's loss by itself: {what}", step_ratio(sides[1].name, plain), "x"
            ),
            Question(f"user's module, stacked, workload.joins: {what}", step_ratio(sides[2].name, plain), "x"),
            Question(f"user's module, inline: {what}", step_ratio(sides[3].name, plain), "x"),
            *one_time(*(side.name for side in sides)),
        ),
        rounds=size.rounds,
        agree=((plain, "stacked, apart", "stacked, joined", "inline"),),
    )
