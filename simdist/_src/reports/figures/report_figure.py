"""The description of one figure of a report."""

from __future__ import annotations

from dataclasses import dataclass

from matplotlib.figure import Figure


@dataclass(frozen=True)
class ReportFigure:
    """One figure of a report, or the reason it was omitted. All strings are plain text.

    Attributes:
        name: file stem.
        title: heading in the report.
        caption: how to read the figure.
        figure: None if omitted.
        reason: why it was omitted; empty if drawn.
        applicable: False if the figure does not apply to this experiment, so its absence needs no notice.
        names_winner: whether the figure shows what is fastest, and must therefore state its timing assumptions.
        selection: which methods the figure draws, if not all.
    """

    name: str
    title: str
    caption: str
    figure: Figure | None
    reason: str = ""
    applicable: bool = True
    names_winner: bool = False
    selection: str = ""
