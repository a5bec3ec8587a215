"""Selection of one run, its losses and its x-axis from a table of logged metrics."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import PurePath
from typing import Any, NamedTuple

from simdist._src.base.errors import InputError, suggest
from simdist._src.base.files.key_matching import find_key
from simdist._src.extras.loss_logs import metric_names
from simdist._src.extras.loss_logs.layouts import LITGPT, find_table_layout
from simdist._src.extras.loss_logs.metric_names import (
    counts_micro_batches,
    counts_samples,
    infer_role,
    is_axis,
    is_loss,
    is_perplexity,
    rank_loss,
    split_words,
)
from simdist._src.extras.loss_logs.table import LossTable, format_label, format_names

_RUN_COLUMNS = ("run", "run name", "name", "method", "experiment", "optimizer", "model", "run id", "run uuid", "seed")
_METRIC_COLUMNS = ("tag", "metric", "key", "metric name", "variable", "name")
_SPLIT_COLUMNS = ("split", "phase", "mode", "stage")
#: W&B names a chart's columns "run - metric", and exports the range of each with these suffixes.
_RUN_SEPARATOR = " - "
_RANGE_SUFFIXES = ("__MIN", "__MAX")


@dataclass(frozen=True)
class ColumnOptions:
    """The user's choices; see :func:`simdist._src.extras.loss_logs.curves.read_loss_curve`."""

    run: str | None
    column: str | None
    train_column: str | None
    step_column: str | None
    token_column: str | None
    step_scale: int | None = None
    token_scale: int | None = None


class Selection(NamedTuple):
    """The data of one run.

    Attributes:
        table: the run's rows.
        columns: the column of each role in use: ``train``, ``validation``, ``step`` and ``tokens``.
        counts_log_calls: whether the step column is W&B's own counter.
    """

    table: LossTable
    columns: dict[str, str]
    counts_log_calls: bool


def select_columns(table: LossTable, options: ColumnOptions) -> Selection:
    """Select a run's rows and columns.

    Raises:
        InputError: if a choice is unknown or ambiguous. The message lists the candidates and the option.
    """
    table, options = _select_run_rows(_pivot_metrics(table), options)
    table, options, metrics = _select_run_columns(table, options)
    table = replace(table, layout=table.layout or find_table_layout(list(metrics.values())))
    axes, counts_log_calls = _select_axes(table, options, metrics)
    metrics = {name: metric for name, metric in metrics.items() if name not in axes.values()}
    if options.run is not None and table.run is None:
        # Without any other run names, each column is a run.
        run = choose_run(table.source, [name for name in metrics if rank_loss(name, "train") != 0], options.run)
        table, metrics = replace(table, run=run), {run: ""}
        options = options if options.column or options.train_column else replace(options, column=run)
    losses = {role: _prefer_steps(table, name) for role, name in _select_losses(table, options, metrics).items()}
    for name in losses.values():
        low, high = (name + suffix for suffix in _RANGE_SUFFIXES)
        if {low, high} <= set(table.names) and (table.parse_losses(low)[1].sum() < table.parse_losses(high)[1].sum()):
            table.notes.append(f"{name!r} aggregates several runs or steps: its __MIN and __MAX differ")
    return Selection(table, losses | axes, counts_log_calls)


def choose_run(source: str, runs: Collection[str], run: str | None) -> str:
    """Return the requested run as ``runs`` spells it, or the only run if none is requested."""
    if run is None and len(runs) == 1:
        return next(iter(runs))
    if run is None:
        raise InputError(f"{source}: got the runs {format_names(runs)}; expected one: select it with --loss-run NAME")
    if (found := _find_run(run, runs)) is None:
        expected = f"one of {format_names(runs)}" if runs else "no --loss-run, because no runs are named"
        raise InputError(f"{source}: got --loss-run {run!r}; expected {expected}.{suggest(run, runs)}")
    return found


def get_metric(column: str) -> str:
    """Return a column's name without W&B's run prefix."""
    return column.rpartition(_RUN_SEPARATOR)[2]


def _find_run(run: str, runs: Collection[str]) -> str | None:
    return find_key(run, runs) or find_key(f"Group: {run}", runs)


def _find_named(table: LossTable, candidates: Sequence[str]) -> list[str]:
    names = {" ".join(split_words(name)): name for name in table.names}
    return [names[candidate] for candidate in candidates if candidate in names]


def _pivot_metrics(table: LossTable) -> LossTable:
    """Give each metric of a long table, such as ``step,tag,value`` or ``step,split,loss``, its own column."""
    for candidates, kind, suffix in ((_METRIC_COLUMNS, "value", ""), (_SPLIT_COLUMNS, "loss", "/loss")):
        for value in _find_named(table, [kind]):
            for key in _find_named(table, candidates):
                labels = list(map(format_label, table.get_cells(key)))
                if not suffix or any(map(infer_role, set(labels))):
                    return _pivot(table, key, value, [label + suffix for label in labels])
    return table


def _pivot(table: LossTable, key: str, value: str, labels: list[str]) -> LossTable:
    kept = [name for name in table.names if name not in (key, value)]

    def get_cells(name: str) -> Sequence[Any]:
        if name in kept:
            return table.get_cells(name)
        return [cell if label == name else None for label, cell in zip(labels, table.get_cells(value), strict=True)]

    return replace(table, names=list(dict.fromkeys(kept + labels)), get_cells=get_cells)


def _resolve_bare_run(table: LossTable, options: ColumnOptions, runs: Collection[str]) -> ColumnOptions:
    """Treat ``--loss-column RUN`` as ``--loss-run RUN``."""
    name = options.column
    if options.run is None and name and _find_run(name, runs) and not find_key(name, set(map(get_metric, table.names))):
        return replace(options, run=name, column=None)
    return options


def _select_run_rows(table: LossTable, options: ColumnOptions) -> tuple[LossTable, ColumnOptions]:
    """Keep one run of a table in which columns such as ``run`` or ``method`` and ``seed`` identify each row's run."""
    columns = [list(map(format_label, table.get_cells(name))) for name in _find_named(table, _RUN_COLUMNS)]
    labels: list[str] = []
    for cells in filter(any, columns):
        # A run may be named only in its first row.
        last = next(filter(None, cells))
        filled = [last := cell or last for cell in cells]
        distinct = len(set(labels))
        if not labels or (distinct == 1 and len(set(filled)) > 1):
            labels = filled
        elif len(set(zip(labels, filled, strict=True))) > distinct:
            labels = list(map("/".join, zip(labels, filled, strict=True)))
    if not labels or table.run is not None:
        return table, options
    runs = dict.fromkeys(labels)
    if len(runs) == 1 and options.run is not None and find_key(options.run, table.names):
        return table, options
    options = _resolve_bare_run(table, options, runs)
    run = choose_run(table.source, runs, options.run)
    return replace(table.select_rows([row for row, label in enumerate(labels) if label == run]), run=run), options


def _select_run_columns(table: LossTable, options: ColumnOptions) -> tuple[LossTable, ColumnOptions, dict[str, str]]:
    """Keep one run of a W&B export. Also return the metric's name for each remaining column."""
    names = [name for name in table.names if name and not name.upper().endswith(_RANGE_SUFFIXES)]
    owners = {name: name.rpartition(_RUN_SEPARATOR)[0] for name in names}
    runs = dict.fromkeys(filter(None, owners.values()))
    if not runs or table.run is not None or (options.run is not None and options.run in names):
        return table, options, {name: name for name in names}
    options = _resolve_bare_run(table, options, runs)
    named = [find_key(name, names) for name in (options.column, options.train_column) if name]
    run = choose_run(table.source, runs, options.run or next((owners[x] for x in named if x and owners[x]), None))
    return replace(table, run=run), options, {name: get_metric(name) for name in names if owners[name] in ("", run)}


def _find_column(table: LossTable, metrics: dict[str, str], name: str, flag: str) -> str:
    columns = {metric: column for column, metric in metrics.items()} | {column: column for column in metrics}
    if (found := find_key(name, columns)) is None:
        raise InputError(
            f"{table.source}: got {flag} {name!r}; expected one of {format_names(metrics)}.{suggest(name, columns)}"
        )
    return columns[found]


def _choose_column(
    table: LossTable, metrics: dict[str, str], rank: Callable[[str], int | None], given: str | None, flag: str
) -> str | None:
    """Return the given column, or else the filled one with the lowest rank. Tied columns must be equal."""
    if given is not None:
        return _find_column(table, metrics, given, flag)
    ranks = {name: found for name, metric in metrics.items() if (found := rank(metric)) is not None}
    if len(ranks) > 1:
        ranks = {name: found for name, found in ranks.items() if any(map(format_label, table.get_cells(name)))}
    best = [name for name, found in ranks.items() if found == min(ranks.values())]
    if len(best) > 1 and len({tuple(map(format_label, table.get_cells(name))) for name in best}) > 1:
        raise InputError(
            f"{table.source}: got the candidate columns {format_names(best)}; expected one: select it with {flag} NAME"
        )
    return best[0] if best else None


def _select_axes(table: LossTable, options: ColumnOptions, metrics: dict[str, str]) -> tuple[dict[str, str], bool]:
    exported = any(_RUN_SEPARATOR in name or name.endswith(_RANGE_SUFFIXES) for name in table.names)
    counters = [name for name, metric in metrics.items() if metric == "_step" or (exported and name == "Step")]
    tokens = _choose_column(table, metrics, metric_names.rank_tokens, options.token_column, "--token-column")
    others = {name: x for name, x in metrics.items() if options.step_column or name not in (*counters, tokens)}
    if table.layout is LITGPT and not options.step_column:  # Its event files have two columns of steps.
        others.pop("metrics/step", None)
    if not options.step_column:
        others = _drop_summary_steps(table, others)
    step = _choose_column(table, others, metric_names.rank_step, options.step_column, "--step-column")
    # A chart's first column is its x-axis, so the user has chosen tokens there too.
    if step is None and not options.token_column and not (exported and tokens == table.names[0]):
        step = next((name for name in counters if name != tokens), None)
    if step is None and tokens is None:
        step = next((name for name, x in metrics.items() if counts_samples(x) or counts_micro_batches(x)), None)
    if step is None and tokens is None:
        epochs = ". Epochs do not determine steps; the Trainer's trainer_state.json has both"
        raise InputError(
            f"{table.source}: got no steps or tokens among the columns {format_names(metrics)}; expected a column such "
            "as 'step' or 'tokens': select another with --step-column NAME or --token-column NAME"
            f"{epochs if _find_named(table, ['epoch', 'train epoch']) else ''}"
        )
    axes = {role: name for role, name in (("step", step), ("tokens", tokens)) if name is not None}
    return axes, step in counters


def _drop_summary_steps(table: LossTable, metrics: dict[str, str]) -> dict[str, str]:
    """Remove the step counters that are never logged with a loss, as in a summary, unless that holds for all."""
    steps = [name for name, metric in metrics.items() if metric_names.rank_step(metric) is not None]
    if len(steps) < 2:
        return metrics
    losses = [table.get_cells(name) for name, metric in metrics.items() if is_loss(metric)]
    unused = set(steps)
    for name in steps:
        cells = table.get_cells(name)
        if any(format_label(step) and format_label(x) for loss in losses for step, x in zip(cells, loss, strict=True)):
            unused.remove(name)
    return metrics if len(unused) == len(steps) else {name: x for name, x in metrics.items() if name not in unused}


def _select_losses(table: LossTable, options: ColumnOptions, metrics: dict[str, str]) -> dict[str, str]:
    metrics = _drop_run_average(table, metrics)
    column = _choose_column(table, metrics, lambda x: rank_loss(x, "validation"), options.column, "--loss-column")
    train = options.train_column and _find_column(table, metrics, options.train_column, "--train-loss-column")
    if train and column == train:
        return {"train": train}
    if column is not None and not train and infer_role(metrics[column]) == "train":
        return {"train": column}
    train = train or _choose_column(table, metrics, lambda x: rank_loss(x, "train"), None, "--train-loss-column")
    losses = {role: name for role, name in (("train", train), ("validation", column)) if name is not None}
    if not losses:
        return _select_unnamed_loss(table, metrics)
    if column is None:
        unused = [name for name, x in metrics.items() if is_perplexity(x) and infer_role(x) == "validation"]
        if unused:
            table.notes.append(f"ignored the perplexity {format_names(unused)}; --loss-column converts it to a loss")
    elif infer_role(metrics[column]) != "validation":
        _note_assumed_role(table, column)
    elif options.column is None and rank_loss(metrics[column], "validation") == metric_names.QUALIFIED_RANK:
        table.notes.append(f"used {column!r} as the validation loss; select another column with --loss-column")
    return losses


def _prefer_steps(table: LossTable, name: str) -> str:
    """Return the copy of a loss that Megatron logs against steps, given the one against samples or tokens."""
    plain = name.removesuffix(" vs samples").removesuffix(" vs tokens")
    if plain == name or plain not in table.names:
        return name
    table.notes.append(f"read {plain!r} for {name!r}: it has the same losses against optimizer steps")
    return plain


def _drop_run_average(table: LossTable, metrics: dict[str, str]) -> dict[str, str]:
    """Remove the ``train_loss`` that Hugging Face's Trainer logs at the end, which is the mean over the whole run."""
    summarized = {"total_flos", "train_runtime"} & set(metrics.values())
    averages = [name for name, x in metrics.items() if x == "train/train_loss" or (summarized and x == "train_loss")]
    # Other programs use these names for the loss of every step.
    if {"loss", "train/loss"}.isdisjoint(metrics.values()):
        averages = [name for name in averages if sum(map(bool, map(format_label, table.get_cells(name)))) == 1]
    if averages:
        table.notes.append(f"ignored {format_names(averages)}, which is the mean over the whole run")
    return {name: metric for name, metric in metrics.items() if name not in averages}


def _select_unnamed_loss(table: LossTable, metrics: dict[str, str]) -> dict[str, str]:
    """Select the ``Value`` of a TensorBoard download, whose tag appears at most in the file's name."""
    value = find_key("Value", metrics)
    stem = PurePath(table.source).stem
    _, tagged, tag = stem.rpartition("-tag-")
    if value is not None and (is_loss(tag) or not (tagged or is_perplexity(tag))):
        if is_loss(tag) and (role := infer_role(tag)):
            table.notes.append(f"read {value!r} as the {role} loss, because of the file's name")
            return {role: value}
        _note_assumed_role(table, value)
        return {"validation": value}
    candidates = sorted((name for name in metrics if not is_axis(metrics[name])), key=lambda name: not is_loss(name))
    hint = ". A selected perplexity is converted to a loss" if any(map(is_perplexity, metrics.values())) else ""
    raise InputError(
        f"{table.source}: got no known loss among the columns {format_names(candidates)}; expected a name such as "
        f"'val_loss': select a column with --loss-column NAME, or with --loss-run NAME if each is a run{hint}"
    )


def _note_assumed_role(table: LossTable, column: str) -> None:
    table.notes.append(f"assumed that {column!r} is a validation loss; otherwise select it with --train-loss-column")
