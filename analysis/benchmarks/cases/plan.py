"""Time ``simdist plan`` for the largest preset and for gossip, whose workers are simulated individually."""

from __future__ import annotations

from analysis.benchmarks.baseline import compare_with_baseline, read_metric
from analysis.benchmarks.case import Case, Question, Side, Size


def plan(name: str, model: str, replicas: int, shards: int, method: str) -> Side:
    """Return a side that plans a preset model on a mesh, with one more setting."""
    words = ("plan", model, f"--set=mesh.replicas={replicas}", f"--set=mesh.shards={shards}", f"--set={method}")
    return Side(name, ("-m", "simdist", *words), "simdist " + " ".join(words), reports=False, threads=1)


def case(size: Size) -> Case:
    few, many = (2, 4) if size.quick else (64, 1024)
    model, replicas, shards = ("gpt2-124m", 2, 2) if size.quick else ("llama3-405b", 32, 128)
    large = plan(f"{model}, {replicas} x {shards}", model, replicas, shards, "optimizer.name=orth_dion")
    small, wide = (plan(f"gossip, {count}", "gpt2-124m", count, 1, "schedule.name=gossip") for count in (few, many))
    large_sides, large_questions = compare_with_baseline(size, large, ratio=1 / 3)
    small_sides, small_questions = compare_with_baseline(size, small, seconds=5.0)
    return Case(
        name="plan",
        says="simdist plan, the whole command: Orth-Dion on a large mesh, and gpt2-124m with gossip",
        sides=(*large_sides, *small_sides, wide),
        questions=(
            *large_questions,
            *small_questions,
            Question(f"{wide.name}: wall seconds", read_metric(wide.name), "s", 20.0),
        ),
        rounds=min(3, size.rounds),
    )
