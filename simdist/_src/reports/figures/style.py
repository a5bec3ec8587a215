"""Shared figure style: color-blind and grayscale safe, sized for a README, and deterministic.

Figures use Matplotlib's object-oriented API instead of pyplot's global state; :func:`with_style` applies the style.
"""

from __future__ import annotations

import functools
import itertools
import math
import textwrap
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from io import BytesIO
from pathlib import Path
from typing import Any, ParamSpec
from weakref import WeakKeyDictionary

import matplotlib
import numpy as np
from matplotlib.axes import Axes
from matplotlib.axis import Axis
from matplotlib.colors import to_hex
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.ticker import FixedLocator, FuncFormatter, LogLocator, MaxNLocator, NullFormatter, NullLocator

from simdist._src.base.errors import InputError
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.display_order import choose_style_indices, sweep_method_index
from simdist._src.reports.compare.methods import Method
from simdist._src.reports.figures.sweep_detection import OrderedSweep, find_sweep
from simdist._src.reports.summary_tables.base import SIZE_SCALES, format_short
from simdist._src.runs.storage.labels import rate_label
from simdist._src.runs.storage.run_reader import Run

P = ParamSpec("P")

WIDTH = 6.2  # inches; about 800 pixels at DPI
DPI = 130
#: The formats of a figure that is saved on request.
FORMATS = ("png", "svg", "pdf")
GRAY = "#555555"
LINE_HEIGHT = 0.17  # height of a text line in inches
#: for targets, bounds and crossovers: no method is drawn thin, solid and gray
REFERENCE_LINE: Any = {"color": "#777777", "linewidth": 0.9, "linestyle": "-"}
ONE_SITE_LINE: Any = {"color": "#999999", "linewidth": 3.5, "alpha": 0.7, "zorder": 1}
#: keeps grid lines out of a label
TEXT_BOX: Any = {"facecolor": "white", "edgecolor": "none", "pad": 1.0}

_RC: Any = {
    "font.family": "DejaVu Sans",  # bundled with Matplotlib, so output is the same on every machine
    "font.size": 9.5,
    "axes.labelsize": 10,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.edgecolor": GRAY,
    "axes.grid": True,
    "axes.axisbelow": True,
    "grid.color": "#dddddd",
    "grid.linewidth": 0.7,
    "xtick.color": "#333333",
    "ytick.color": "#333333",
    "legend.frameon": False,
    "legend.handlelength": 4.6,
    "legend.columnspacing": 1.6,
    "lines.linewidth": 1.9,
    "lines.markersize": 5.5,
    "hatch.linewidth": 0.7,
    "text.parse_math": False,  # render dollar signs in folder names literally
    "svg.hashsalt": "simdist",
    "svg.fonttype": "path",
    "pdf.fonttype": 42,  # TrueType, so that text can be searched and edited
    "figure.facecolor": "white",
    "savefig.facecolor": "white",
}


def with_style[**P, R](draw: Callable[P, R]) -> Callable[P, R]:
    """Decorate a drawing function to run with simdist's rcParams, restoring the caller's afterwards."""

    @functools.wraps(draw)
    def styled(*args: P.args, **kwargs: P.kwargs) -> R:
        with matplotlib.rc_context():
            matplotlib.rcdefaults()
            matplotlib.rcParams.update(_RC)
            return draw(*args, **kwargs)

    return styled


@dataclass(frozen=True)
class LineStyle:
    """The color, dash pattern and marker of a line."""

    color: str
    dashes: Any
    marker: str

    def keywords(self, **changes: Any) -> dict[str, Any]:
        """Return keyword arguments for ``Axes.plot``, of which ``changes`` replace or add some."""
        hollow = self.marker in "sD"
        return {
            "color": self.color,
            "linestyle": self.dashes,
            "marker": self.marker,
            "markerfacecolor": "white" if hollow else self.color,
            "markeredgecolor": self.color,
            **changes,
        }


# Okabe and Ito's colors, ordered so that neighbors differ in lightness as well, then two of Paul Tol's.
LINE_STYLES = (
    LineStyle("#0072B2", "-", "o"),
    LineStyle("#D55E00", (0, (5, 2)), "s"),
    LineStyle("#000000", (0, (1, 1.3)), "^"),
    LineStyle("#009E73", (0, (6, 1.6, 1.2, 1.6)), "D"),
    LineStyle("#CC79A7", (0, (9, 3)), "v"),
    LineStyle("#E69F00", (0, (3, 1.3, 1, 1.3, 1, 1.3)), "P"),
    LineStyle("#56B4E9", (0, (2, 2)), "X"),
    LineStyle("#666666", (0, (10, 2, 2, 2, 2, 2)), "*"),
    LineStyle("#882255", (0, (4, 1)), "<"),
    LineStyle("#999933", (0, (5, 1.3, 2.5, 1.3)), ">"),
)
BAR_STYLES = (
    ("#d6e8f5", ""),
    ("#74b3dc", "///"),
    ("#F0E442", "..."),
    ("#f2a57e", "\\\\\\"),
    ("#ffffff", "xxx"),
    ("#7fcfb7", "---"),
    ("#e3b7d0", "ooo"),
    ("#bbbbbb", "++"),
)


def line_styles(labels: Sequence[str], places: Sequence[int] = ()) -> dict[str, LineStyle]:
    """Assign one of ``LINE_STYLES`` to each label, by its index in ``places`` or else by its name and position."""
    indices = places or choose_style_indices(labels)
    return {label: _vary_style(at) for label, at in zip(labels, indices, strict=False)}


def _vary_style(index: int) -> LineStyle:
    """Return one of ``LINE_STYLES``. Beyond their number, the colors recur with other dashes and markers."""
    cycle, place = divmod(index, len(LINE_STYLES))
    return replace(LINE_STYLES[(place + cycle) % len(LINE_STYLES)], color=LINE_STYLES[place].color)


#: The labels and styles of all methods, by the first. Every figure asks, and detecting a sweep compares all settings.
_styles: WeakKeyDictionary[Method, tuple[list[str], dict[str, LineStyle]]] = WeakKeyDictionary()


def assign_styles(comparison: Comparison) -> dict[str, LineStyle]:
    """Assign styles by name and position in the sweep or study file, or by the value of a swept setting."""
    methods = comparison.methods  # also those that a figure leaves out, so that all figures have the same styles
    labels = [method.label for method in methods]
    if methods[0] not in _styles or _styles[methods[0]][0] != labels:
        listed = [sweep_method_index(method.runs[0].path.parent, method.runs[0].scenario) for method in methods]
        indices = [place for place in listed if place is not None]
        distinct = len({place % len(LINE_STYLES) for place in indices}) == len(listed)
        styles = line_styles(labels, indices if distinct else ())
        sweep = find_sweep(methods)
        _styles[methods[0]] = labels, _order_colors(styles, sweep) if sweep and len(sweep.values) > 2 else styles
    return {method.label: _styles[methods[0]][1][method.label] for method in comparison.shown}


def _order_colors(styles: Mapping[str, LineStyle], sweep: OrderedSweep) -> dict[str, LineStyle]:
    """Color methods from dark to light by their swept value; dashes and markers tell several sweeps apart."""
    ramp = matplotlib.colormaps["viridis"](np.linspace(0, 0.85, len(sweep.values)))  # yellow is too faint on white
    colors = dict(zip(sweep.values, map(to_hex, ramp), strict=True))
    # As in the figures by rank, a whole series counts as one method.
    others = [label for label in styles if label not in {method.label for method in sweep.methods}]
    by_series = line_styles(
        [*sweep.series, *(f"{label} (baseline)" if label in sweep.series else label for label in others)]
    )
    ordered = dict(zip(others, [*by_series.values()][len(sweep.series) :], strict=True))
    patterns = itertools.cycle(style for style in LINE_STYLES if style not in [*map(ordered.get, others)])
    for name, points in sweep.series.items():
        for value, method in points.items():
            pattern = by_series[name] if len(sweep.series) > 1 else next(patterns)
            ordered[method.label] = replace(pattern, color=colors[value])
    return {label: ordered[label] for label in styles}


#: the figure factory, which use_axes replaces
_figure_factory: ContextVar[Callable[..., Any]] = ContextVar("making", default=Figure)


class _AxesFigure:
    """Figure adapter that redirects legends and labels into user-supplied axes."""

    def __init__(self, axes: Axes) -> None:
        self._axes = axes

    def subplots(self, rows: int, panels: int, **_: object) -> list[list[Axes]]:
        if rows * panels != 1:
            raise InputError(f"ax: this figure has {rows * panels} panels and cannot be drawn on one Axes; omit ax")
        return [[self._axes]]

    def legend(self, *entries: Any, **look: Any) -> None:
        self._axes.legend(*entries, **{**look, "loc": "best", "ncols": 1, "frameon": True})

    def supxlabel(self, text: str, **_: object) -> None:
        self._axes.set_xlabel(text)

    def get_figheight(self) -> float:
        return 0.0

    def set_figheight(self, height: float) -> None:
        """Leave the user's figure size unchanged."""


@contextmanager
def use_axes(axes: Axes | None) -> Iterator[None]:
    """Redirect figures to the given axes (single-panel figures only), or to new pyplot figures if it is None.

    Notebooks display pyplot figures automatically.
    """
    from matplotlib import pyplot

    # Make pyplot select its backend now. Inside ``with_style``, the notebook's backend settings would be lost on exit.
    pyplot.draw_if_interactive()  # type: ignore[no-untyped-call]  # matplotlib's stubs lack it
    figure = None if axes is None else axes.get_figure(root=True)
    height = None if figure is None else figure.get_figheight()
    token = _figure_factory.set(pyplot.figure if axes is None else lambda **_: _AxesFigure(axes))
    try:
        yield
    finally:
        _figure_factory.reset(token)
        if figure is not None and height is not None:
            figure.set_figheight(height)


def new_figure(height: float, panels: int = 1) -> tuple[Figure, list[Axes]]:
    """Return an empty figure of the standard width and its row of ``panels`` axes, which share the y-axis."""
    figure, [row] = new_grid(height, 1, panels, sharey=True)
    return figure, row


def new_grid(height: float, rows: int, panels: int, sharey: bool = False) -> tuple[Figure, list[list[Axes]]]:
    """Return an empty figure of the standard width and its ``rows`` of ``panels`` axes."""
    figure = _figure_factory.get()(figsize=(WIDTH, height), dpi=DPI, layout="constrained")
    return figure, [list(row) for row in figure.subplots(rows, panels, sharey=sharey, squeeze=False)]


def add_line_legend(figure: Figure, styles: Mapping[str, LineStyle], extra: Sequence[tuple[Any, str]] = ()) -> None:
    """Add a legend for the given line styles and ``extra`` (handle, label) entries above the axes."""
    entries: list[tuple[Any, str]] = [(Line2D([], [], **style.keywords()), label) for label, style in styles.items()]
    add_legend_above(figure, [*entries, *extra])


def add_legend_above(figure: Figure, entries: Sequence[tuple[Any, str]], **look: Any) -> None:
    """Add a legend of (handle, label) entries above the axes, enlarging the figure if it needs several lines."""
    texts = [wrap_label(text, 64) for _, text in entries]
    widest = max(len(line) for text in texts for line in text.split("\n"))
    columns = max(1, min(len(entries), int(92 / (widest + 10))))
    for most in range(columns, 0, -1):  # the estimate can be too high for wide letters
        rows = math.ceil(len(entries) / most)
        place: Any = {"loc": "outside upper center", "ncols": math.ceil(len(entries) / rows), **look}
        legend = figure.legend([handle for handle, _ in entries], texts, **place)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Glyph .* missing from font")
            if most == 1 or not isinstance(figure, Figure) or legend.get_window_extent().width <= figure.bbox.width:
                break
        legend.remove()
    lines = max(rows, sum(text.count("\n") + 1 for text in texts) / most)
    figure.set_figheight(figure.get_figheight() + LINE_HEIGHT * (lines - 1))


def wrap_label(text: str, width: int) -> str:
    """Wrap text to ``width`` characters, breaking long words."""
    return textwrap.fill(text, width, break_on_hyphens=False) or text


def label_bars(axes: Axes, names: Sequence[str]) -> None:
    """Label horizontal bars from top to bottom, enlarging the figure if names wrap over several lines."""
    texts = [wrap_label(name, 26) for name in names]
    axes.set_yticks(range(len(texts)), texts)
    axes.invert_yaxis()
    axes.grid(False, axis="y")
    axes.tick_params(axis="y", length=0)
    figure = axes.get_figure(root=True)
    assert figure is not None
    most = max(text.count("\n") for text in texts)
    figure.set_figheight(figure.get_figheight() + LINE_HEIGHT * len(texts) * max(0, most - 1))


def band_opacity(bands: int) -> float:
    """Return a band opacity that keeps lines visible under ``bands`` overlapping bands.

    >>> band_opacity(2), band_opacity(8)
    (0.2, 0.07)
    """
    return round(min(0.2, max(0.07, 0.5 / bands)), 3)


def draw_stacked_bars(
    axes: Axes, parts: Mapping[str, Any], total: Callable[[float], str], offset: float = 0.0, height: float = 0.62
) -> None:
    """Draw stacked horizontal bars, each labeled with its total.

    Args:
        parts: legend title -> segment lengths [bars].
        total: formats the total length of a bar.
        offset, height: vertical shift and thickness of the bars, in rows.
    """
    ends = np.zeros(len(next(iter(parts.values()))))
    places = np.arange(len(ends)) + offset
    for (title, lengths), (color, hatch) in zip(parts.items(), itertools.cycle(BAR_STYLES), strict=False):
        look: Any = {"facecolor": color, "hatch": hatch, "edgecolor": "#222222", "linewidth": 0.7}
        axes.barh(places, lengths, left=ends, height=height, label=title, **look)
        ends += lengths
    for place, end in zip(places, ends, strict=True):
        beside: Any = {"xytext": (5, 0), "textcoords": "offset points", "va": "center", "fontsize": 9}
        axes.annotate(total(end), (end, place), bbox=TEXT_BOX, **beside)
    axes.set_xlim(0, ends.max() * 1.16)


def loss_label(runs: Sequence[Run], kind: str) -> str:
    """Return the loss axis label, with the unit if all runs share one."""
    units = {str(run.summary.get("loss_unit", "loss")) for run in runs}
    return f"{kind.capitalize()} loss" + (f" ({units.pop()})" if len(units) == 1 and units != {"loss"} else "")


def set_bandwidth_axis(axes: Axes, rates: Sequence[float]) -> None:
    """Configure the x-axis as a logarithmic bandwidth axis with ticks such as ``10 Mbit/s``."""
    low, high = min(rates), max(rates)
    axes.set_xscale("log")
    first, last = math.ceil(math.log10(low) - 1e-9), math.floor(math.log10(high) + 1e-9)
    decades = [10.0**power for power in range(first, last + 1)]
    ticks = decades[:: max(1, math.ceil(len(decades) / 6))] if len(decades) >= 2 else sorted(set(rates))[:4]
    axes.xaxis.set_major_locator(FixedLocator(ticks))
    axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: rate_label(value)))
    axes.xaxis.set_minor_locator(LogLocator(subs=tuple(range(2, 10))) if len(decades) >= 2 else NullLocator())
    axes.xaxis.set_minor_formatter(NullFormatter())
    margin = (high / low) ** 0.03
    axes.set_xlim(low / margin, high * margin)
    axes.set_xlabel("Bandwidth per link (log scale)")


def set_log_ticks(axis: Axis, low: float, high: float, text: Callable[[float], str], most: int = 9) -> None:
    """Place up to ``most`` ticks, formatted by ``text``, on a log axis that may span less than a decade."""
    choices = [(1, 2, 3, 5, 7), (1, 2, 5), (1, 3), (1,)]
    powers = range(math.floor(math.log10(low)) - 1, math.ceil(math.log10(high)) + 1)
    ticks: list[float] = []
    for subs in choices:
        ticks = [digit * 10.0**power for power in powers for digit in subs if low <= digit * 10.0**power <= high]
        if len(ticks) <= most:
            break
    ticks = ticks[:: max(1, math.ceil(len(ticks) / most))]
    if len(ticks) < 2:
        rounded = MaxNLocator(min(most, 4), steps=[1, 2, 5, 10]).tick_values(low, high)
        ticks = [*{text(value): value for value in rounded if low <= value <= high}.values()]
    axis.set_major_locator(FixedLocator(ticks))
    axis.set_major_formatter(FuncFormatter(lambda value, _: text(value)))
    axis.set_minor_locator(LogLocator(subs=tuple(range(2, 10))))
    axis.set_minor_formatter(NullFormatter())


def set_linear_ticks(axis: Axis, count: int) -> None:
    """Label a linear axis with at most ``count`` round numbers."""
    axis.set_major_locator(MaxNLocator(count))


#: formats a tick value as tables do, without scientific notation
plain_number = format_short


def size_scale(largest: float) -> tuple[float, str]:
    """Return (bytes per unit, unit name) of the decimal unit that suits values up to ``largest`` bytes."""
    return next(((scale, unit) for scale, unit in SIZE_SCALES if largest >= 0.9995 * scale), (1.0, "B"))


def time_scale(longest: float) -> tuple[float, str]:
    """Return (seconds per unit, unit name) of the unit that suits durations up to ``longest`` seconds."""
    return next(((s, unit) for s, unit in ((1.0, "s"), (1e-3, "ms"), (1e-6, "µs")) if longest >= s), (1e-9, "ns"))


def choose_run_time_unit(shortest: float) -> tuple[float, str]:
    """Return (seconds per unit, unit name) for an axis of training times from ``shortest`` seconds up."""
    return (3600.0, "hours") if shortest >= 100 else (1.0, "seconds")


def size_label(size: float) -> str:
    """Format a byte count with a decimal unit.

    >>> size_label(2_000_000.0)
    '2 MB'
    """
    scale, unit = size_scale(size)
    return f"{size / scale:.3g} {unit}"


def marker_spacing(points: int) -> tuple[int, int]:
    """Return Matplotlib's ``markevery`` (start, step) for about eight markers, the last one on the last point."""
    step = max(1, math.ceil(points / 8))
    return (points - 1) % step, step


@with_style
def render_figure(
    figure: Figure, metadata: Mapping[str, Any] | None = None, formats: Sequence[str] = FORMATS
) -> dict[str, bytes]:
    """Return a figure's files by format, without timestamps so that they are reproducible."""
    options: dict[str, dict[str, Any]] = {
        "png": {"Software": None},
        "svg": {"Date": None, "Creator": "simdist"},
        "pdf": {"CreationDate": None, "Creator": "simdist"},
    }
    files = {suffix: BytesIO() for suffix in formats}
    with warnings.catch_warnings():
        # characters missing from the font are drawn as boxes
        warnings.filterwarnings("ignore", "Glyph .* missing from font")
        for suffix, file in files.items():
            dpi = max(DPI, figure.dpi) if suffix == "png" else None
            figure.savefig(file, format=suffix, dpi=dpi, metadata={**options[suffix], **(metadata or {})})
            # Reuse this layout. "none" would leave a placeholder engine, for which savefig draws the figure twice.
            figure.set_layout_engine(None)
    return {suffix: file.getvalue() for suffix, file in files.items()}


def save_figure(figure: Figure, stem: Path, metadata: Mapping[str, Any] | None = None) -> tuple[Path, Path]:
    """Write ``stem.png``, ``stem.svg`` and ``stem.pdf``, and return the paths of the first two."""
    stem.parent.mkdir(parents=True, exist_ok=True)
    for kind, data in render_figure(figure, metadata).items():
        stem.with_name(f"{stem.name}.{kind}").write_bytes(data)
    return stem.with_name(f"{stem.name}.png"), stem.with_name(f"{stem.name}.svg")
