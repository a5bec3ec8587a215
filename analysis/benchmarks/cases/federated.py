"""Compare simdist, Flower and a plain loop on FLUTE's CPU benchmark of federated logistic regression.

The task has 1,000 clients, 10 per round, and 100 rounds.
"""

from __future__ import annotations

from analysis.benchmarks.case import (
    HERE,
    MEMORY,
    WHOLE,
    Case,
    Metric,
    Question,
    Side,
    Size,
    side_command,
    step_seconds,
)

SCENARIO, BUILT_IN = HERE / "sides" / "federated.py", HERE / "sides" / "fedavg.py"
#: Local steps in a round of the built-in schedule.
EVERY = 6
ROUND = Metric("Federated round", step_seconds)
#: The row of each simdist side.
ROWS = {
    "fedavg": "`fedavg`, `stacked`",
    "fedavg, inline": "`fedavg`, `inline`",
    "fedavg, 10,000 clients": "`fedavg`, `stacked`, 10,000 clients",
    "simdist inline": "Custom lockstep schedule, `inline`",
}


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
            once=True,
        ),
    )
    questions = (
        *(Question(what, side, "plain loop", (ROUND, WHOLE, MEMORY)) for side, what in ROWS.items()),
        Question("Flower", "Flower", "plain loop", (ROUND, WHOLE)),
    )
    has_flower = size.flower_python.exists()
    return Case(
        name="federated",
        says=f"logistic regression, 10 of 1,000 clients per round, {rounds} rounds, against a plain loop"
        + ("" if has_flower else "; --make-flower adds Flower"),
        sides=sides if has_flower else sides[:-1],
        questions=questions if has_flower else questions[:-1],
        rounds=size.rounds,
        agree=(("plain loop", "simdist inline"),),
    )
