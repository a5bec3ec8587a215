"""The footnote that says where a figure's data come from."""

from __future__ import annotations

from typing import Any

from matplotlib.axes import Axes
from matplotlib.layout_engine import ConstrainedLayoutEngine

from simdist._src.reports.figures.print_width import get_line_capacity
from simdist._src.reports.figures.style import GRAY, LINE_HEIGHT, with_style, wrap_label

_CHARACTERS_PER_INCH = 17


@with_style
def add_footnote(axes: Axes, text: str, inside: bool = False) -> None:
    """Write a nonempty ``text`` below the figure of ``axes``, or ``inside`` them if the figure is the caller's."""
    figure = axes.get_figure(root=True)
    if not text or figure is None:
        return
    look: Any = {"fontsize": 8, "color": GRAY, "style": "italic", "ha": "right", "va": "bottom"}
    if inside:
        axes.text(0.99, 0.01, text, transform=axes.transAxes, **look)
        return
    text = wrap_label(text, int(_CHARACTERS_PER_INCH * figure.get_figwidth() * get_line_capacity()))
    lines = text.count("\n") + 1
    figure.set_figheight(figure.get_figheight() + lines * LINE_HEIGHT)
    share = lines * LINE_HEIGHT / figure.get_figheight()
    if label := figure.get_supxlabel():  # it stays at the lower edge, whatever the layout's area
        figure.supxlabel(label + lines * "\n", fontsize=10)
    elif isinstance(layout := figure.get_layout_engine(), ConstrainedLayoutEngine):
        layout.set(rect=(0, share, 1, 1 - share))
    figure.text(0.995, 0.005, text, **look)
