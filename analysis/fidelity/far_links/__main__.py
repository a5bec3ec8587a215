"""Compare simulated and measured times on delayed and asymmetric links.

Prints a table and writes ``far_links.csv`` and ``far_links.png`` to ``data/``. Exits with status 1 if a group's median
error misses the target, or 2 if links cannot be throttled. ``--measure`` first measures missing cases; remove
``measured.csv`` to start over.
"""

from __future__ import annotations

import argparse
import signal
import statistics
import sys
from collections.abc import Sequence

from analysis.fidelity.far_links.cases import DATA, KIB, read
from analysis.fidelity.far_links.predict import Prediction, predictions, write
from simdist._src.base.errors import SimdistError

#: Target median time error per group, for payloads of at least ``LARGE`` bytes.
MEDIAN, LARGE = 0.05, 256 * KIB
#: Groups known to miss the target, with the cause.
KNOWN = {"begun together": "control messages race within about 0.1 ms"}


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return its exit status."""
    parser = argparse.ArgumentParser(prog="python -m analysis.fidelity.far_links", description=__doc__)
    parser.add_argument("--measure", action="store_true", help="measure the missing cases (requires root)")
    options = parser.parse_args(arguments)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # clean up as on Ctrl-C
    try:
        if options.measure:
            # torch is needed for measuring only
            from analysis.fidelity.far_links.measure import measure

            measure()
        found = predictions(read())
    except SimdistError as error:
        print(f"error: {error}", file=sys.stderr)
        return error.exit_status
    write(found, DATA / "far_links.csv")
    from analysis.fidelity.far_links.figure import draw

    draw(parts(found), DATA / "far_links")
    print("\n".join(table(found)))
    beyond = [part for part, some in parts(found) if median([one for one in some if _large(one)]) > MEDIAN]
    print(f"\n{len(beyond)} groups whose median error at {LARGE // KIB} KiB and above exceeds {MEDIAN:.0%}")
    for part in beyond:
        print(f"  {part}: {KNOWN.get(part, 'NOT KNOWN')}")
    return 1 if set(beyond) - KNOWN.keys() else 0


def parts(found: Sequence[Prediction]) -> list[tuple[str, list[Prediction]]]:
    """Group the cases by ``part``, in display order."""
    names = dict.fromkeys(one.measured.case.part for one in sorted(found, key=lambda one: _ORDER.index(_first(one))))
    return [(name, [one for one in found if one.measured.case.part == name]) for name in names]


def table(found: Sequence[Prediction]) -> list[str]:
    """Return a Markdown table of the errors by group and operation."""
    lines = [
        "| cases | number | 256 KiB and more: median error | worst | less: median error | worst | bytes: worst |",
        "| --- | --: | --: | --: | --: | --: | --: |",
    ]
    for part, some in parts(found):
        lines.append(_row(f"**{part}**", some))
        ops = sorted({one.measured.case.op for one in some})
        if len(ops) > 1:
            lines += [_row(op, [one for one in some if one.measured.case.op == op]) for op in ops]
    return lines


def _row(name: str, some: Sequence[Prediction]) -> str:
    large, small = [one for one in some if _large(one)], [one for one in some if not _large(one)]
    worst_bytes = max((one.byte_error for one in some), key=abs)
    cells = [_errors(group) for group in (large, small)]
    return f"| {name} | {len(some)} | {cells[0]} | {cells[1]} | {worst_bytes:+.1%} |"


def _errors(some: Sequence[Prediction]) -> str:
    if not some:
        return "- | -"
    return f"{median(some):.1%} | {max((one.error for one in some), key=abs):+.1%}"


def median(some: Sequence[Prediction]) -> float:
    """Return the median absolute error, or zero if there are no cases."""
    return statistics.median([abs(one.error) for one in some] or [0.0])


def _large(one: Prediction) -> bool:
    return one.measured.case.payload_bytes >= LARGE


def _first(one: Prediction) -> str:
    return one.measured.case.part.split()[0]


#: Group name prefixes, in display order.
_ORDER = ("all-to-all", "exchange", "begun", "1", "10", "20", "downlink", "rested", "long")


if __name__ == "__main__":
    sys.exit(main())
