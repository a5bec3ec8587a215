"""Compare ``simdist plan`` with published training runs.

Prints one table per published table and a summary, draws ``errors.png`` and writes ``steps.csv``. Takes a few
minutes on one core.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import mean, median

from analysis.fidelity.published.__main__ import format_table
from analysis.fidelity.published_runs.figure import errors
from analysis.fidelity.published_runs.pricing import GUESSES, Priced, order, price
from analysis.fidelity.published_runs.ranges import HEAVY, tabulate_coverage, tabulate_margins, write_steps
from analysis.fidelity.published_runs.rows import HERE, Table, tables
from simdist._src.base.errors import SimdistError
from simdist._src.reports.figures.style import save_figure

Found = Sequence[tuple[Table, Sequence[Priced]]]
SUBSETS: Mapping[str, Callable[[Priced], bool]] = {
    "all": lambda one: True,
    f"communication up to {HEAVY:.0%}": lambda one: not one.step.is_heavy,
    f"communication over {HEAVY:.0%}": lambda one: one.step.is_heavy,
    f"over {HEAVY:.0%}, FSDP": lambda one: one.step.is_heavy and one.overlap == "fsdp",
    f"over {HEAVY:.0%}, DDP": lambda one: one.step.is_heavy and one.overlap == "ddp",
    f"over {HEAVY:.0%}, averaging after the step": lambda one: one.step.is_heavy and one.overlap == "none",
    "only the number of GPUs differs": lambda one: one.alike and not one.step.is_network_bound,
    "batch, model or optimizer also differ": lambda one: not one.alike and not one.step.is_network_bound,
    "network-bound": lambda one: one.step.is_network_bound,
}


def steps(found: Found) -> Iterator[str]:
    """Yield a step-time comparison for each published table."""
    for table, priced in found:
        rows: list[Sequence[str]] = [("run", "published", GUESSES[0], "error", "exposed", "hidden", *GUESSES[1:])]
        for one in priced:
            errors = ["sets the computing", "", ""] if one.fitted else [f"{one.error(guess):+.1%}" for guess in GUESSES]
            ours = shown(one.guessed[GUESSES[0]])
            shares = (f"{seconds / one.step.planned:.1%}" for seconds in (one.step.exposed, one.step.hidden))
            rows.append((one.run, shown(one.seconds), ours, errors[0], *shares, *errors[1:]))
        yield f"**{table.title}** ({table.source}; {table.date})\n\n{format_table(iter(rows))}"


def together(found: Found) -> Iterator[Sequence[str]]:
    """Yield the errors of all held-out runs, by category."""
    yield "median error, worst", "runs", "sources", *GUESSES
    judges = [one for _, priced in found for one in priced if not one.fitted]
    for name, belongs in SUBSETS.items():
        if chosen := list(filter(belongs, judges)):
            errors = ([one.error(guess) for one in chosen] for guess in GUESSES)
            yield name, str(len(chosen)), str(len({one.step.source for one in chosen})), *map(summary, errors)
    pairs = [[same for _, priced in found for same in order(priced, guess)] for guess in GUESSES]
    shares = (f"{mean(one):.0%}" for one in pairs)
    yield "pairs within a table in the published order", str(len(pairs[0])), "", *shares


def tabulate_operator_model(judges: Sequence[Priced]) -> Iterator[Sequence[str]]:
    """Yield the errors without an MFU: with the default settings, and with each table's first run as measured."""
    yield "median error, worst", "runs", "defaults", "in the range", "first run measured", "in the range"
    sources = dict.fromkeys(one.step.source for one in judges)
    subsets = {source: [one for one in judges if one.step.source == source] for source in sources}
    for name, chosen in {"all": judges, **subsets}.items():
        cells = []
        for outcomes in ([one.default for one in chosen], [one.scaled for one in chosen]):
            cells += [summary([one.error for one in outcomes]), f"{mean(one.in_range for one in outcomes):.0%}"]
        yield name, str(len(chosen)), *cells


def summary(errors: Sequence[float]) -> str:
    """Return the median absolute error and the signed worst error."""
    return f"{median(map(abs, errors)):.1%}, {max(errors, key=abs):+.0%}"


def memory(found: Found) -> Iterator[Sequence[str]]:
    """Yield published and planned memory of one GPU."""
    yield "run", "published", "fused loss", "unfused loss"
    for table, priced in found:
        for one in priced:
            if one.memory is not None:
                published, *planned = one.memory
                cells = (f"{gib:.1f} GiB, {gib / published - 1:+.0%}" for gib in planned)
                yield f"{table.title}: {one.run}", f"{published:.1f} GiB", *cells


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
        print(format_table(together(found)), end="\n\n")
        if not options.only:
            judges = [one for _, priced in found for one in priced if not one.fitted]
            published = [one.step for one in judges]
            print(format_table(tabulate_operator_model(judges)), end="\n\n")
            print(format_table(tabulate_coverage(published)), end="\n\n")
            print(format_table(tabulate_margins(published)), end="\n\n")
            write_steps(published)
            save_figure(errors(judges), HERE / "errors")
        print(format_table(memory(found)))
    except SimdistError as error:
        print(f"error: {error}", file=sys.stderr)
        return error.exit_status
    return 0


if __name__ == "__main__":
    sys.exit(main())
