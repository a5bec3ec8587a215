"""Tables whose cells hold both display text and numeric values, and helpers that format the cells."""

from __future__ import annotations

import math
from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

from simdist._src.base.files.formats.csv_writer import format_csv
from simdist._src.base.files.formats.latex import escape_latex, format_latex_row, format_latex_table
from simdist._src.base.files.formats.markdown import format_markdown_table
from simdist._src.base.settings.units import format_digits
from simdist._src.reports.compare.confidence_intervals import Interval
from simdist._src.reports.compare.verdict import Bound

#: headings for columns whose names in JSON and CSV are fixed
_HEADINGS = {
    "question": "criterion",
    "ahead": "best method",
    "lead over the next": "lead over the runner-up",
    "decided": "significant",
    "sent per worker and step": "bytes per worker per step",
    "computing per step, own network": "compute per step, own network",
    "hidden traffic": "overlapped communication",
    "exposed traffic": "exposed communication",
    "step on a free network": "step on an ideal network",
    "free network": "ideal network",
    "of it forward and backward": "forward and backward share",
}


@dataclass(frozen=True)
class Cell:
    """A table cell with display text and an optional numeric value.

    Attributes:
        text: the display text.
        value: the number, in seconds, bytes or nats; None if the cell is not numeric.
        low, high: the bounds of the confidence interval; None if there is none.
        decided: whether a difference is statistically significant; None if the cell is not a difference.
        exported: replaces ``text`` in JSON and CSV, where programs match on a stable string.
        units: if given, a table writes the text with the one that suits the whole column, and with its decimals.
        suffix: words after such a value.
        bound: the sign before a value that is only a bound. It is exported as text, so that no program averages it.
    """

    text: str
    value: float | None = None
    low: float | None = None
    high: float | None = None
    decided: bool | None = None
    exported: str = ""
    units: tuple[tuple[float, str], ...] = ()
    suffix: str = ""
    bound: Bound = ""

    def mark_bound(self, bound: Bound) -> Cell:
        """Return the cell of a number as a ``bound``, which has no interval."""
        if not bound or self.value is None:
            return self
        if bound == "?":
            return Cell("not measured")
        return replace(self, text=bound + self.text.partition(" (")[0], low=None, high=None, bound=bound)


# fmt: off
#: The names that ``--table`` selects from, without and with ``--model``.
ReportTableName = Literal[
    "scaling", "fastest_by_workers", "ladder", "conditions", "winners", "assumptions", "baseline", "methods",
    "loss_in_time", "budgets", "times", "shared_times", "whole_runs", "step_times", "settings", "loss_by_bandwidth",
    "bottlenecks", "timing_settings", "tuning", "bandwidth_needed", "bandwidth_within", "speeds", "runs", "partition",
]
# fmt: on
RealSizeTableName = Literal["real_size", "carried_over"]


@dataclass(frozen=True)
class Table:
    """A titled table that can be exported as Markdown, CSV, LaTeX or JSON records.

    Attributes:
        name: the file stem.
        title: the caption.
        header: column names, as in JSON and CSV.
        rows: one cell per column; a plain string is a cell without a numeric value.
        note: footnotes, one per line.
        origin: where the figures come from, if not from training; a column of the CSV, which has no title.
        target: the target of the times, if the header does not give it; also a column of the CSV.
        target_column: the index of that column; by default it is the last.
    """

    name: ReportTableName | RealSizeTableName | Literal["answer", "differ", "headline", "sent"]
    title: str
    header: Sequence[str]
    rows: Sequence[Sequence[Cell | str]]
    note: str = ""
    origin: str = ""
    target: str = ""
    target_column: int | None = None

    def __post_init__(self) -> None:
        columns = map(_align_column, zip(*self.rows, strict=True))
        object.__setattr__(self, "rows", [[*row] for row in zip(*columns, strict=True)])

    def mark_origin(self, origin: str) -> Table:
        """Return a copy whose title and CSV state ``origin``, or the table itself if that is empty."""
        if not origin:
            return self
        return replace(self, title=f"{self.title} ({origin})", origin="; ".join(filter(None, [self.origin, origin])))

    @property
    def headings(self) -> list[str]:
        """Column names for display."""
        return [_HEADINGS.get(name, name) for name in self.header]

    @property
    def texts(self) -> list[list[str]]:
        """The display text of every cell, by row."""
        return [[cell if isinstance(cell, str) else cell.text for cell in row] for row in self.rows]

    def select_columns(self, titles: Container[str]) -> Table:
        """Return a copy of the table with only the columns named in ``titles``."""
        keep = [at for at, title in enumerate(self.header) if title in titles]
        rows = [[row[at] for at in keep] for row in self.rows]
        return replace(self, header=[self.header[at] for at in keep], rows=rows)

    def records(self) -> list[dict[str, Any]]:
        """Return one dict per row, with interval bounds under the keys ``TITLE (low)`` and ``TITLE (high)``."""
        intervals = {
            title
            for row in self.rows
            for title, cell in zip(self.header, row, strict=True)
            if isinstance(cell, Cell) and cell.low is not None
        }
        return [_record(zip(self.header, row, strict=True), intervals) for row in self.rows]

    def markdown(self) -> str:
        """Format the table as Markdown."""
        return format_markdown_table(self.headings, self.texts)

    def csv(self) -> str:
        """Format the table's values as CSV, with interval bounds in separate columns."""
        records = [record | ({"origin": self.origin} if self.origin else {}) for record in self.records()]
        header = list(dict.fromkeys(name for record in records for name in record)) or [*self.header]
        if self.target:
            header.insert(self.target_column or len(header), "target")
            records = [record | {"target": self.target} for record in records]
        return format_csv(header, ([record.get(name) for name in header] for record in records))

    def latex(self) -> str:
        """Format the table as a LaTeX ``table`` that uses the booktabs package."""
        head, *body = (format_latex_row(map(escape_latex, row)) for row in (self.headings, *self.texts))
        return format_latex_table(self.name, self.title, len(self.header), [head], body)


def _align_column(cells: Sequence[Cell | str]) -> list[Cell | str]:
    """Return a column whose quantities have one unit and equal decimals."""
    quantities = {cell: cell.value or 0.0 for cell in cells if isinstance(cell, Cell) and cell.units}
    if not quantities:
        return [*cells]
    scale, unit, decimals = _choose_format([*quantities.values()], next(iter(quantities)).units)
    aligned: dict[Cell | str, Cell] = {}
    for cell, value in quantities.items():
        mean, low, high = (f"{(x or value) / scale:,.{decimals}f}" for x in (value, cell.low, cell.high))
        interval = "" if low == high else f" ({low} to {high})"
        aligned[cell] = replace(cell, text=f"{cell.bound}{mean} {unit}{interval}{cell.suffix}")
    return [aligned.get(cell, cell) for cell in cells]


def _record(cells: Iterable[tuple[str, Cell | str]], intervals: set[str]) -> dict[str, Any]:
    record: dict[str, Any] = {}
    for title, cell in cells:
        if isinstance(cell, str):
            record[title] = cell
            continue
        record[title] = (cell.exported or cell.text) if cell.value is None else cell.value
        if cell.bound:
            record[title] = f"{cell.bound}{cell.value:.6g}"
        if title in intervals:
            record |= {f"{title} (low)": cell.low, f"{title} (high)": cell.high}
        if cell.decided is not None:
            record[f"{title} (decided)"] = cell.decided
    return record


# --- cells -------------------------------------------------------------------------------------------------------


def format_interval(mean: float, half: float) -> str:
    """Format ``mean ± half``, rounding both to two significant digits of ``half``.

    >>> format_interval(1.96812, 0.0123), format_interval(1.96, float("nan"))
    ('1.968 ± 0.012', '1.960')
    """
    if not math.isfinite(half) or half <= 0:
        return format_digits(mean, 4)
    digits = min(9, max(0, 1 - math.floor(math.log10(half))))
    return f"{mean:.{digits}f} ± {half:.{digits}f}"


def mean_cell(found: Interval[float]) -> Cell:
    """Return a cell for a mean over seeds with its confidence interval; an infinite mean is shown as "diverged"."""
    if found.count == 0:
        return Cell("–")
    if math.isinf(found.mean):
        return Cell("diverged", math.inf)
    ends = (found.low, found.high) if math.isfinite(found.half_width) else (None, None)
    return Cell(format_interval(found.mean, found.half_width), found.mean, *ends)


#: (scale, name) of each unit, largest first
TIME_SCALES = ((3600.0, "h"), (1.0, "s"), (1e-3, "ms"), (1e-6, "µs"))
SIZE_SCALES = ((1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB"), (1.0, "B"))
SECOND_SCALES = ((1.0, "s"),)
RATIO_SCALES = ((1.0, "×"),)


def geomean_cell(found: Interval[float], units: Sequence[tuple[float, str]]) -> Cell:
    """Return a cell for a geometric mean and its confidence interval, given the interval of the logarithms.

    >>> geomean_cell(Interval(0.0, math.log(2), 3), TIME_SCALES).text
    '1 s (0.5 to 2)'
    """
    mean = math.exp(found.mean)
    scale, unit = next((unit for unit in units if mean >= unit[0]), units[-1])
    text = f"{format_short(mean / scale)}{'' if unit == '×' else ' '}{unit}"
    if not math.isfinite(found.half_width):
        return Cell(text, mean)
    low, high = math.exp(found.low), math.exp(found.high)
    if high > low * 1.001:
        text += f" ({format_short(low / scale)} to {format_short(high / scale)})"
    return Cell(text, mean, low, high)


def choose_common_unit(
    columns: Iterable[Sequence[float]], units: Sequence[tuple[float, str]]
) -> Sequence[tuple[float, str]]:
    """Choose a common unit that suits the largest geometric mean; ``columns`` holds the logarithms of the values.

    >>> choose_common_unit([[0.0, 1.0], [-3.0]], TIME_SCALES), choose_common_unit([[-3.0], [math.inf]], TIME_SCALES)
    ([(1.0, 's')], [(0.001, 'ms')])
    """
    means = [math.exp(math.fsum(logs) / len(logs)) for logs in columns if all(map(math.isfinite, logs))]
    return [next((unit for unit in units if max(means, default=0) >= unit[0]), units[-1])]


def format_column(values: Sequence[float], units: Sequence[tuple[float, str]]) -> list[str]:
    """Format values with one unit and equal decimals: three digits of the smallest, or two if the largest gets many.

    >>> format_column([1.016e6, 61640, 0], SIZE_SCALES), format_column([2.63, 1.5, math.inf], TIME_SCALES)
    (['1.016 MB', '0.062 MB', '0.000 MB'], ['2.63 s', '1.50 s', '–'])
    """
    scale, unit, decimals = _choose_format(values, units)
    return [f"{value / scale:,.{decimals}f} {unit}" if math.isfinite(value) else "–" for value in values]


def _choose_format(values: Sequence[float], units: Sequence[tuple[float, str]]) -> tuple[float, str, int]:
    """Return the scale and the name of a column's unit, and its number of decimals."""
    sizes = [value for value in values if 0 < value < math.inf]
    scale, unit = next((unit for unit in units if max(sizes, default=1) >= unit[0]), units[-1])
    powers = [math.floor(math.log10(size / scale)) for size in sizes] or [2]
    return scale, unit, min(9, max(0, 1 - min(powers), min(2 - min(powers), 3 - max(powers))))


def build_quantity_cell(value: float | None, units: tuple[tuple[float, str], ...], suffix: str = "") -> Cell:
    """Return a cell for seconds or bytes, which its table formats together with the rest of the column."""
    if not isinstance(value, int | float) or not math.isfinite(value):
        return Cell("–")
    return Cell(format_column([value], units)[0] + suffix, value, units=units, suffix=suffix)


def format_short(value: float) -> str:
    """Format a number to three significant digits, or as an integer from 1,000 up.

    >>> format_short(12.34), format_short(999.7)
    ('12.3', '1,000')
    """
    return f"{value:,.0f}" if value >= 999.5 else f"{value:.3g}"


def number_text(value: Any) -> str:
    """Format a number to four significant digits, or as a dash if it is missing or not finite."""
    return f"{value:.4g}" if isinstance(value, int | float) and math.isfinite(value) else "–"


def size_text(value: Any) -> str:
    """Format a byte count with a decimal unit, or as a dash if it is missing.

    >>> size_text(2_390_000), size_text(None)
    ('2.39 MB', '–')
    """
    if not isinstance(value, int | float) or not math.isfinite(value):
        return "–"
    scale, unit = next((scale for scale in SIZE_SCALES if value >= scale[0]), SIZE_SCALES[-1])
    return f"{value / scale:.4g} {unit}"


def seconds_text(value: float) -> str:
    """Format a duration in seconds, or as a dash if it was not measured.

    >>> seconds_text(0.0123), seconds_text(1234.5), seconds_text(float("nan"))
    ('0.0123 s', '1,234 s', '–')
    """
    return f"{format_short(value)} s" if math.isfinite(value) else "–"
