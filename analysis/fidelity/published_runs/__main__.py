"""Compare ``simdist plan`` with published training runs.

Prints one table per published table and a summary, and draws ``errors.png``. Takes a few minutes on one core.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator, Sequence
from statistics import mean, median

from analysis.fidelity.published.__main__ import format_table
from analysis.fidelity.published_runs.figure import BOUND, errors
from analysis.fidelity.published_runs.pricing import GUESSES, Priced, order, price
from analysis.fidelity.published_runs.rows import HERE, Table, tables
from simdist.errors import SimdistError
from simdist.results.figures.style import save_figure

Found = Sequence[tuple[Table, Sequence[Priced]]]
KINDS = ("all", "only the number of GPUs differs", "batch, model or optimizer also differ", "network-bound")


def kind(one: Priced) -> str:
    """Return the summary category of a run."""
    if one.exposed > BOUND:
        return KINDS[3]
    return KINDS[1] if one.alike else KINDS[2]


def steps(found: Found) -> Iterator[str]:
    """Yield a step-time comparison for each published table."""
    for table, priced in found:
        rows: list[Sequence[str]] = [("run", "published", GUESSES[0], "error", "exposed", *GUESSES[1:])]
        for one in priced:
            errors = ["sets the computing", "", ""] if one.fitted else [f"{one.error(guess):+.1%}" for guess in GUESSES]
            ours = shown(one.guessed[GUESSES[0]])
            rows.append((one.run, shown(one.seconds), ours, errors[0], f"{one.exposed:.1%}", *errors[1:]))
        yield f"**{table.title}** ({table.source}; {table.date})\n\n{format_table(iter(rows))}"


def together(found: Found) -> Iterator[Sequence[str]]:
    """Yield the errors of all held-out runs, by category."""
    yield "median error, worst", "runs", *GUESSES
    judges = [one for _, priced in found for one in priced if not one.fitted]
    for name in KINDS:
        chosen = [one for one in judges if name in (KINDS[0], kind(one))]
        if chosen:
            errors = ([one.error(guess) for one in chosen] for guess in GUESSES)
            yield name, str(len(chosen)), *map(summary, errors)
    pairs = [[same for _, priced in found for same in order(priced, guess)] for guess in GUESSES]
    yield "pairs within a table in the published order", str(len(pairs[0])), *(f"{mean(one):.0%}" for one in pairs)


def summary(errors: Sequence[float]) -> str:
    """Return the median absolute error and the signed worst error."""
    return f"{median(map(abs, errors)):.1%}, {max(errors, key=abs):+.0%}"


def memory(found: Found) -> Iterator[Sequence[str]]:
    """Yield published and planned memory of one GPU."""
    yield "run", "published", "simdist", "error"
    for table, priced in found:
        for one in priced:
            if one.memory is not None:
                there, ours = one.memory
                yield f"{table.title}: {one.run}", f"{there:.1f} GiB", f"{ours:.1f} GiB", f"{ours / there - 1:+.0%}"


def shown(seconds: float) -> str:
    """Format a duration with four significant digits."""
    return f"{seconds:.4g} s" if seconds >= 1 else f"{seconds * 1e3:.4g} ms"


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return its exit status."""
    parser = argparse.ArgumentParser(prog="python -m analysis.fidelity.published_runs", description=__doc__)
    parser.add_argument("--only", default="", help="simulate only tables whose title contains this text")
    parser.add_argument("--measure", action="store_true", help="no effect; accepted for make fidelity-measure")
    options = parser.parse_args(arguments)
    try:
        found = [(table, price(table)) for table in tables() if options.only in table.title]
        print(*steps(found), sep="\n\n", end="\n\n")
        print(format_table(together(found)), format_table(memory(found)), sep="\n\n")
        if not options.only:
            save_figure(errors([one for _, priced in found for one in priced if not one.fitted]), HERE / "errors")
    except SimdistError as error:
        print(f"error: {error}", file=sys.stderr)
        return error.exit_status
    return 0


if __name__ == "__main__":
    sys.exit(main())
