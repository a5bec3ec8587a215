"""Compare simdist, Flower and a plain loop on FLUTE's CPU benchmark of federated logistic regression.

The task has 1,000 clients, 10 per round, and 100 rounds.
"""

from __future__ import annotations

from analysis.benchmarks.case import HERE, Case, Question, Side, Size, more_memory, side_command, step_ratio

SCENARIO, BUILT_IN = HERE / "sides" / "federated.py", HERE / "sides" / "fedavg.py"
#: Local steps in a round of the built-in schedule.
EVERY = 6


def case(size: Size) -> Case:
    rounds = 5 if size.quick else 100
    clients = "10 clients a round, an epoch of SGD each, one thread"

    def fedavg(name: str, count: int, engine: str = "stacked") -> Side:
        settings = ("--every", EVERY, "--set", f"steps={(rounds + 1) * EVERY}", "--set", f"schedule.clients={count}")
        says = f"simdist run with the schedule fedavg and {count:,} clients, engine {engine}; {clients}"
        return Side(
            name,
            side_command("emulated", BUILT_IN, "{scratch}", *settings, f"--set=engine.name={engine}"),
            says,
            threads=1,
        )

    sides = (
        fedavg("fedavg", 1000),
        fedavg("fedavg, inline", 1000, "inline"),
        fedavg("fedavg, 10,000 clients", 10_000),
        Side("plain loop", side_command("federated_plain", "--rounds", rounds), f"one process; {clients}", threads=1),
        Side(
            "simdist inline",
            side_command("emulated", SCENARIO, "{scratch}", "--set", f"steps={rounds + 1}"),
            f"simdist run with a program of its own; {clients}; pricing, ledger and tables included",
            threads=1,
        ),
        Side(
            "Flower",
            side_command("federated_flower", "{scratch}", "--rounds", rounds),
            "run_simulation with 1,000 nodes on two Ray actors of a CPU each; an epoch of SGD on each of 10 a round",
            python=size.flower_python,
            before=side_command("federated_plain", "--write", "{scratch}"),
            threads=1,
        ),
    )
    questions = (
        Question("fedavg: round over plain loop", step_ratio("fedavg", "plain loop"), "x", 2.0),
        Question("fedavg, inline: round over plain loop", step_ratio("fedavg, inline", "plain loop"), "x"),
        Question("fedavg: round over Flower", step_ratio("fedavg", "Flower"), "x", 0.1),
        Question("fedavg: round, 10,000 over 1,000 clients", step_ratio("fedavg, 10,000 clients", "fedavg"), "x"),
        Question("fedavg: peak RSS, 10,000 over 1,000 clients", more_memory("fedavg, 10,000 clients", "fedavg"), "B"),
        Question("simdist: round over plain loop", step_ratio("simdist inline", "plain loop"), "x"),
        Question("Flower: round over plain loop", step_ratio("Flower", "plain loop"), "x"),
        Question("Flower: round over simdist", step_ratio("Flower", "simdist inline"), "x"),
        *(whole(side.name) for side in sides),
        Question(
            "Flower: final loss over plain loop (other clients are drawn)",
            lambda found: found["Flower"]["final_loss"] / found["plain loop"]["final_loss"],
            "x",
        ),
    )
    has_flower = size.flower_python.exists()
    return Case(
        name="federated",
        says=f"logistic regression, 784 inputs, 1,000 clients of 60 images, 10 a round, {rounds} rounds"
        + ("" if has_flower else "; --make-flower adds Flower"),
        sides=sides if has_flower else sides[:-1],
        questions=tuple(one for one in questions if has_flower or "Flower" not in one.what),
        rounds=size.peer_rounds,
        agree=(("plain loop", "simdist inline"),),
    )


def whole(name: str) -> Question:
    """Return a metric for a side's total wall time, including process startup and shutdown."""
    return Question(f"{name}: whole command", lambda found: float(found[name]["wall_seconds"]), "s")
