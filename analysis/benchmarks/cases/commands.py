"""Time whole commands that no other tool has, beside ``import torch``."""

from __future__ import annotations

import sys
from dataclasses import replace
from importlib.util import find_spec
from operator import itemgetter

from analysis.benchmarks.case import (
    MEMORY,
    WHOLE,
    Case,
    Metric,
    Question,
    Side,
    Size,
    side_command,
)

PSS = Metric(MEMORY.name, itemgetter("pss_bytes"), "B")


def command(name: str, *words: str) -> Side:
    """Return a side that runs a simdist command."""
    return Side(name, ("-m", "simdist", *words), f"simdist {words[0]}, including startup", reports=False, threads=1)


def plans(size: Size) -> list[Side]:
    """Return the costly kinds of plan: a large mesh, workers that are simulated individually, and a long loss curve."""
    replicas, shards, ring, stages, micro, steps = (
        (2, 2, 4, 2, 2, 100) if size.quick else (32, 128, 1024, 64, 256, 10**6)
    )

    def plan(preset: str, what: str, settings: str, *options: str) -> Side:
        preset = "gpt2-124m" if size.quick else preset
        changes = [f"--set={setting}" for setting in settings.split()]
        return replace(command(f"`plan {preset}`, {what}", "plan", preset, *changes, *options), once=True)

    mesh = f"mesh.replicas={replicas} mesh.shards={shards} optimizer.name=orth_dion"
    pipeline = f"mesh.stages={stages} mesh.shards=1 accumulate={micro}"
    curve = "{scratch}/losses.csv"
    options = ("--link=1Gbit/s,30ms", f"--losses={curve}", "--out={scratch}/run")
    imported = plan("llama3.2-1b", f"DiLoCo, {steps:,} imported losses", "schedule=diloco", *options)
    return [
        plan("llama3-405b", f"Orth-Dion, {replicas} x {shards} workers", mesh),
        plan("gpt2-124m", f"{ring:,} gossip replicas", f"mesh.replicas={ring} mesh.shards=1 schedule.name=gossip"),
        plan("llama3-70b", f"{stages} stages, {micro} micro-batches", pipeline),
        replace(imported, before=side_command("loss_curve", curve, steps)),
    ]


def retime(size: Size) -> Side:
    """Return a side that retimes one of the demo's runs from 1 Mbit/s to 100 Gbit/s."""
    steps, count = (2, 2) if size.quick else (200, 100)
    over = "network.bandwidth=" + ",".join(str(round(10 ** (6 + 5 * index / (count - 1)))) for index in range(count))
    side = command(f"`retime`, {steps} steps on {count} networks", "retime", "--over", over, "--out={scratch}/retimed")
    return replace(side, tuned=side_command("recorded_run", steps))


def shapes_only_launches(size: Size) -> list[Side]:
    """Return the launches of the Llama script, which need transformers and Linux's proportional set size."""
    if sys.platform != "linux" or not find_spec("transformers"):
        return []
    return [
        Side(
            f"`launch --shapes-only`, three FSDP2 steps of Llama 3 8B, {ranks:,} ranks",
            side_command("launch_shapes", ranks, "{scratch}", "--layers", 1 if size.quick else 32),
            "simdist launch on its default network, to the finished folder",
            threads=1,
            once=True,
        )
        for ranks in ((2,) if size.quick else (64, 1024))
    ]


def case(size: Size) -> Case:
    run = ("run", "scenarios/quickstart.py", "--set=steps=1", "--out={scratch}/run", "--quiet")
    launches = shapes_only_launches(size)
    sides = (
        Side("`import torch`", ("-c", "import torch"), 'python -c "import torch"', reports=False, threads=1),
        *(command(f"`run`, one step, `{engine}`", *run, f"--engine={engine}") for engine in ("inline", "ray")),
        retime(size),
        *plans(size),
        *launches,
    )
    return Case(
        name="commands",
        says="run, retime, plan and launch --shapes-only as whole commands, beside import torch",
        sides=sides,
        questions=tuple(
            Question(side.name, side.name, None, (WHOLE, PSS) if side in launches else (WHOLE,)) for side in sides
        ),
        rounds=size.rounds,
    )
