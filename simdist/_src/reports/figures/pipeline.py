"""The timeline of a pipeline: one lane per stage, with its passes, its idle time and the transfers between lanes."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from matplotlib.axes import Axes
from matplotlib.collections import LineCollection, PolyCollection
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch, Rectangle
from matplotlib.ticker import FuncFormatter

from simdist._src.reports.figures.print_width import get_text_capacity
from simdist._src.reports.figures.style import GRAY, WIDTH, add_legend_above, new_figure, time_scale, with_style
from simdist._src.runs.storage.pipeline_timeline import PipelineTimeline, StageSpan

#: Legend entry, and colors for even and odd steps, by kind of span. Forward is light and backward dark in grayscale.
_BOXES = {
    "forward": ("forward", "#8ccbf0", "#cbe7f8"),
    "backward": ("backward", "#00785a", "#004534"),
    "other": ("optimizer, codecs", "#E69F00", "#E69F00"),
    "collective": ("collectives", "#CC79A7", "#CC79A7"),
}
#: Legend entry, color and line style by the purpose of a message.
_MESSAGES = {
    "activations": ("activations", "#0072B2", "solid"),
    "activation_grads": ("their gradients", "#D55E00", "solid"),
    "tied_sync": ("tied weights", "#555555", "dashed"),
}
_OTHER_MESSAGES = ("other messages", "#777777", "dotted")
#: Colors of a label inside its pass, and beside it.
_LABEL_COLORS = {"forward": ("black", "#005a9e"), "backward": ("white", "#00553f")}
_IDLE_COLOR = "#ececec"
#: Half the height of a lane, and the height of the strip for collectives below it, in lanes.
_HALF, _STRIP = 0.25, 0.11
#: Approximate width of the axes and of a digit in a label, in points.
_AXES_POINTS, _DIGIT_POINTS = 72 * (WIDTH - 1.1), 4.3
#: Numbers of stages, and of passes per stage, above which the timeline gets a magnified detail.
_MAX_STAGES, _MAX_PASSES = 16, 48
#: Numbers of stages, and of passes of the last stage, in that detail.
_DETAIL_STAGES, _DETAIL_PASSES = 4, 16
#: More messages than this would cover the lanes, so only the detail shows them.
_MAX_MESSAGES = 600
#: Larger collections are stored as pixels, to keep SVG and PDF files small.
_MAX_VECTOR_BOXES = 1500


def format_share(share: float) -> str:
    """Format a share as a percentage, with a decimal where rounding would suggest all or nothing.

    >>> format_share(0.333), format_share(0.9962), format_share(0.004), format_share(0.0)
    ('33%', '99.6%', '0.4%', '0%')
    """
    return f"{share:.0%}" if share < 5e-4 or 0.02 <= share <= 0.98 else f"{min(share, 0.999):.1%}"


@with_style
def plot_pipeline_timeline(timeline: PipelineTimeline, title: str) -> Figure:
    """Draw one lane per stage against simulated time, and a magnified detail if the passes are too many to label."""
    passes = _merge_passes(timeline.spans)
    dense = timeline.stages > _MAX_STAGES or len(passes) > _MAX_PASSES * timeline.stages
    detail = _choose_detail(timeline, passes) if dense else None
    lanes = range(timeline.stages)
    shown = lanes[-_DETAIL_STAGES:]
    heights = [min(0.46 * len(lanes), 3.0 if dense else 5.0), 0.46 * len(shown)]
    figure, [axes] = new_figure(1.55 + heights[0] + (0.75 + heights[1] if detail else 0.0))
    entries: dict[str, Any] = {}
    if detail is not None:
        figure.clear()
        axes, magnified = figure.subplots(2, 1, height_ratios=heights)
        entries |= _draw_lanes(magnified, detail, shown, timeline.start, labeled=True)
        magnified.set_title("Detail of the framed part", fontsize=9, loc="left")
        frame = Rectangle((detail.start - timeline.start, shown[0] - 0.5), detail.end - detail.start, len(shown))
        frame.set(fill=False, edgecolor="black", linewidth=1.1, zorder=6, clip_on=False)
        axes.add_patch(frame)
    entries |= _draw_lanes(axes, timeline, lanes, timeline.start, labeled=not dense)
    _label_idle_shares(axes, timeline.idle_shares)
    axes.set_title(title, fontsize=9.5, loc="left")
    order = [*(look[0] for look in _BOXES.values()), "idle", *(look[0] for look in _MESSAGES.values())]
    names = [name for name in (*order, _OTHER_MESSAGES[0]) if name in entries]
    legend = [(entries[name], name) for name in names]
    add_legend_above(figure, legend, handlelength=1.4, columnspacing=1.2, fontsize=8.5, ncols=math.ceil(len(names) / 2))
    return figure


def _merge_passes(spans: Sequence[StageSpan]) -> list[StageSpan]:
    """Return one span per forward or backward pass, from the start of its first unit to the end of its last."""
    passes: dict[tuple[int, str, int], StageSpan] = {}
    for span in spans:
        if span.micro_batch:
            key = span.stage, span.kind, span.micro_batch
            passes[key] = passes[key]._replace(end=span.end) if key in passes else span
    return [*passes.values()]


def _choose_detail(timeline: PipelineTimeline, passes: Sequence[StageSpan]) -> PipelineTimeline | None:
    """Return the part of the timeline around the last stage's first backward pass, or None if it has no passes."""
    last = [span for span in passes if span.stage == timeline.stages - 1]
    if not last:
        return None
    turn = next((index for index, span in enumerate(last) if span.kind == "backward"), 0)
    some = last[max(0, turn - _DETAIL_PASSES // 2) :][:_DETAIL_PASSES]
    margin = 0.12 * (some[-1].end - some[0].start)
    return timeline.crop(max(timeline.start, some[0].start - margin), min(timeline.end, some[-1].end + margin))


def _draw_lanes(axes: Axes, timeline: PipelineTimeline, lanes: range, origin: float, labeled: bool) -> dict[str, Any]:
    """Draw the stages ``lanes``, with times relative to ``origin``, and return a legend handle by name."""
    spans = [
        span._replace(start=span.start - origin, end=span.end - origin)
        for span in timeline.spans
        if span.stage in lanes or (span.kind == "message" and span.target in lanes)
    ]
    left, right = timeline.start - origin, timeline.end - origin
    messages = [span for span in spans if span.kind == "message"]
    linked = len(messages) <= _MAX_MESSAGES and len(lanes) <= _MAX_STAGES
    half = _HALF if linked else 0.5 - _STRIP
    idle = [_box(left, right, lane - half, lane + half) for lane in lanes]
    axes.add_collection(PolyCollection(idle, facecolors=_IDLE_COLOR, linewidths=0, zorder=1))
    entries: dict[str, Any] = {"idle": Patch(facecolor=_IDLE_COLOR, edgecolor="#bbbbbb", linewidth=0.5)}
    entries |= _draw_boxes(axes, spans, half, (right - left) / _AXES_POINTS, shaded=not timeline.flushes)
    if linked:
        entries |= _draw_messages(axes, messages)
    if labeled:
        _label_passes(axes, timeline, _merge_passes(spans), left, right)
    scale, unit = time_scale(right)
    axes.set_xlim(left, right)
    axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value / scale:.6g}"))
    axes.set_xticks([tick for tick in axes.get_xticks() if left <= tick <= right])
    axes.set_xlabel(f"Simulated time since the start of step {timeline.steps[0]} ({unit})", fontsize=9)
    axes.set_ylim(lanes[-1] + 0.5, lanes[0] - 0.5)
    axes.set_yticks(lanes[:: math.ceil(len(lanes) / _MAX_STAGES)])
    axes.set_ylabel("Stage")
    axes.tick_params(axis="y", length=0)
    axes.spines["left"].set_visible(False)
    axes.grid(False)
    return entries


def _box(left: float, right: float, top: float, bottom: float) -> list[tuple[float, float]]:
    return [(left, top), (right, top), (right, bottom), (left, bottom)]


def _draw_boxes(axes: Axes, spans: Sequence[StageSpan], half: float, point: float, shaded: bool) -> dict[str, Any]:
    """Draw computations in their lanes and collectives below them; ``point`` is the seconds per typographic point."""
    entries = {}
    for kind, (name, *colors) in _BOXES.items():
        if not (some := [span for span in spans if span.kind == kind]):
            continue
        top, bottom = (half, half + _STRIP) if kind == "collective" else (-half, half)
        # On a slow network, a pass is much shorter than a pixel. Many such minimum widths would hide the idle time.
        least = point * min(0.8, 0.1 * _AXES_POINTS * len({span.stage for span in some}) / len(some))
        boxes = [_box(s.start, max(s.end, s.start + least), s.stage + top, s.stage + bottom) for s in some]
        faces = [colors[span.step % 2 if shaded else 0] for span in some]
        look: Any = {"linewidths": 0, "zorder": 2, "snap": False, "rasterized": len(boxes) > _MAX_VECTOR_BOXES}
        # Without antialiasing, adjacent units of a pass show no seam.
        axes.add_collection(PolyCollection(boxes, facecolors=faces, antialiased=len(boxes) > _MAX_VECTOR_BOXES, **look))
        entries[name] = Patch(facecolor=colors[0])
    wide = [span for span in _merge_passes(spans) if span.end - span.start > 3 * point]
    edges = [[(span.start, span.stage - half), (span.start, span.stage + half)] for span in wide]
    axes.add_collection(LineCollection(edges, colors="white", linewidths=0.6, zorder=3, snap=False))
    return entries


def _draw_messages(axes: Axes, messages: Sequence[StageSpan]) -> dict[str, Any]:
    """Draw each message as a line from the sender's lane at its departure to the receiver's at its arrival."""
    lines: dict[tuple[str, str, str], list[list[tuple[float, float]]]] = {}
    for span in messages:
        edge = math.copysign(_HALF, span.target - span.stage)
        line = [(span.start, span.stage + edge), (span.end, span.target - edge)]
        lines.setdefault(_MESSAGES.get(span.purpose, _OTHER_MESSAGES), []).append(line)
    for (_, color, style), some in lines.items():
        axes.add_collection(LineCollection(some, colors=color, linestyles=style, linewidths=0.8, zorder=4))
    return {name: Line2D([], [], color=color, ls=style, linewidth=1.2) for name, color, style in lines}


def _label_passes(
    axes: Axes, timeline: PipelineTimeline, passes: Sequence[StageSpan], left: float, right: float
) -> None:
    """Write each pass's micro-batch in it or, if it is too narrow, in the idle time beside it if there is room."""
    point = (right - left) / (_AXES_POINTS * get_text_capacity())
    backward = [span for span in passes if span.kind == "backward" and span.step == timeline.steps[0]]
    first = min((span.micro_batch for span in backward), default=1)
    for lane in {span.stage for span in passes}:
        own = [span for span in passes if span.stage == lane]
        free = left  # where the previous pass and its label end
        for span, following in zip(own, [*(later.start for later in own[1:]), right], strict=True):
            number = (span.micro_batch - first) % timeline.micro_batches + 1 if timeline.flushes else span.micro_batch
            start, end = max(span.start, left), min(span.end, right)
            width = (len(str(number)) * _DIGIT_POINTS + 0.5) * point
            inside, color = _LABEL_COLORS[span.kind]
            if end - start >= width:
                middle, color = (start + end) / 2, inside
            elif following - end >= width + 2 * point:
                middle = end + width / 2 + 1.2 * point
            elif start - free >= width + 2 * point:
                middle = start - width / 2 - 0.8 * point
            else:
                free = end
                continue
            free = max(end, middle + width / 2)
            look: Any = {"ha": "center", "va": "center_baseline", "fontsize": 6.8, "zorder": 5, "in_layout": False}
            axes.text(middle, lane, str(number), color=color, **look)


def _label_idle_shares(axes: Axes, shares: Sequence[float]) -> None:
    look: Any = {"xycoords": axes.get_yaxis_transform(), "textcoords": "offset points", "fontsize": 8, "color": GRAY}
    for stage in range(0, len(shares), math.ceil(len(shares) / _MAX_STAGES)):
        axes.annotate(format_share(shares[stage]), (1, stage), (4, 0), va="center", **look)
    # The spaces reserve a margin, which the layout omits for the labels above.
    axes.annotate("idle     ", (1, -0.5), (4, 3), va="bottom", **look)
