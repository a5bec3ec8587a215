"""Extraction of steps and losses from a text log by its known layout or with a regular expression."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from simdist._src.base.errors import InputError
from simdist._src.extras.loss_logs.labels import (
    ANY_NUMBER,
    EXAMPLE,
    find_loss_values,
    find_qualifier,
    find_slower_counter,
    has_validation_loss,
    suggest_pattern,
)
from simdist._src.extras.loss_logs.layouts import COUNT, OF_TOTAL, TRAINER, LogLayout, find_text_layout, split_count
from simdist._src.extras.loss_logs.metric_names import (
    counts_micro_batches,
    counts_rounds,
    counts_samples,
    is_axis,
    is_loss,
    split_words,
)
from simdist._src.extras.loss_logs.table import LossTable, format_names, tabulate_records
from simdist._src.extras.loss_logs.trainer_log_steps import find_trainer_steps

_ANSI_ESCAPE = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]")
_ANY_LOSS = re.compile(r"loss(?: value|[ _/](?:train|val))?[\s:='\"]{1,20}-?(?:\d+\.\d|nan\b|inf\b)", re.IGNORECASE)
_NOT_FINITE = re.compile(r"(?<![\w.])[-+]?(?:nan|inf)\b", re.IGNORECASE)
_REST_OF_NUMBER = re.compile(r"\.?\d|[eE][-+]?\d")
_STEP_OF_TOTAL = re.compile(f"({COUNT}){OF_TOTAL}")
#: The data split that each group of a pattern stands for.
_SPLITS = {"loss": "train", "train_loss": "train", "val_loss": "val"}


class _Match(NamedTuple):
    """The values found in a line, whose ``number`` counts from 1."""

    number: int
    match: re.Match[str]
    row: dict[str, str]


def parse_known_log(text: str, path: Path) -> LossTable | None:
    """Return the losses in the printed log of a known program, or None if its layout is unknown."""
    text = _ANSI_ESCAPE.sub("", text)
    if (layout := find_text_layout(text)) is None:
        return None
    lines = text.split("\n")
    matches = _match_layout(lines, layout)
    notes = [*_note_cut_line(lines, matches), *_separate_splits(matches)]
    rows = {hit.number: hit.row for hit in matches}
    origin = "'step'"
    if layout is TRAINER:
        steps, origin, assumptions = find_trainer_steps(lines, rows, str(path))
        notes += assumptions
        matches = [hit for hit in matches if hit.number in steps]
        for number, step in steps.items():
            rows[number]["step"] = str(step)
    indexed = [row for row in rows.values() if "index" in row]
    # Copies of a script often count from one instead.
    offset = any(int(row["index"]) == 0 for row in indexed)
    for row in indexed:
        row["step"] = str(int(row.pop("index")) + offset)
    if layout.batch and len(sizes := set(re.findall(layout.batch, text))) == 1:
        size = int("0" + sizes.pop().replace(",", ""))
        for row in (row for row in rows.values() if "step" in row):
            row["tokens"] = str(int(row["step"]) * size)
    matches = _fill_positions(_fill_positions(matches, ["step"]), ["iter"])
    table = _tabulate(lines, matches, path, notes, suggest_pattern)
    return replace(table, layout=layout, step_origin=f"{origin}, counted from zero" if offset else origin)


def parse_loss_log(text: str, path: Path, pattern: str) -> LossTable:
    """Return one row for each match of ``pattern`` within a line, ignoring terminal colors.

    Named groups become columns; ``val_step`` is a second name for ``step``, for use in an alternative. Two unnamed
    groups are the step and the loss. A match without a step belongs to the last step found.
    """
    regex = _compile(pattern)
    groups = dict(regex.groupindex) or {"step": 1, "loss": 2}
    lines = _ANSI_ESCAPE.sub("", text).split("\n")
    matches = [
        _Match(number, match, _read_groups(match, groups, f"{path}, line {number}"))
        for number, line in enumerate(lines, start=1)
        for match in regex.finditer(line)
    ]
    if not matches:
        raise InputError(f"{path}: got no line that matches {shlex.quote(pattern)}; expected {_advise(lines)}")
    matches = _add_non_finite(lines, matches, groups)
    axes = [name for name in groups if is_axis(name) or counts_samples(name) or counts_micro_batches(name)]
    notes = _note_cut_line(lines, matches)
    for _, match, row in matches:
        if axes and "val_step" in row:
            row.setdefault(axes[0], row["val_step"])
        if not regex.groupindex and "loss" in row and find_qualifier(match.string[: match.start(2)]) in ("val", "test"):
            row["val_loss"] = row.pop("loss")
    notes += _separate_splits(matches)
    step = "step" if "step" in groups else "iter"
    counted = [(hit.match.string, found[0]) for hit in matches if (found := split_count(hit.row.get(step, "")))]
    if slower := find_slower_counter([line for line, _ in counted], [count for _, count in counted]):
        notes.append(
            f"the pattern's step advances by {slower[1]:,} for each {slower[0]!r} in the same lines, as if it counted "
            f"micro-batches; if it does, use {_advise(lines)}"
        )
    label = next((_read_label(hit.match, groups[step]) for hit in matches if step in hit.row), None)
    return replace(_tabulate(lines, _fill_positions(matches, axes), path, notes, _advise), step_label=label)


def missing_pattern_error(text: str, path: Path) -> InputError:
    """Return the error for text that is not a table, with a pattern that fits its lines if one is found."""
    lines = _ANSI_ESCAPE.sub("", text).split("\n")
    return InputError(
        f"got --losses {str(path)!r}, which is neither a table with a step or token column nor a known log; expected "
        f"--step-column NAME for a table, or for a text log {suggest_pattern(lines)}"
    )


def note_cut_number(cells: Sequence[str]) -> list[str]:
    """Return a note if the last number, which ends a file, is shorter than all numbers before it."""
    earlier = [len(cell) for cell in cells[:-1] if cell]
    if earlier and cells[-1][:1].isdigit() and len(cells[-1]) < min(earlier):
        return [f"the last value, {cells[-1]}, may be cut off: it is shorter than the others and ends the file"]
    return []


def _compile(pattern: str) -> re.Pattern[str]:
    try:
        regex = re.compile(pattern)
    except (re.error, OverflowError) as error:
        problem = f"which is not a regular expression ({error})"
    else:
        if len(regex.groupindex) >= 2 or (not regex.groupindex and regex.groups == 2):
            return regex
        problem = f"with {regex.groups} groups (named: {format_names(regex.groupindex)})"
    raise InputError(
        f"got --loss-pattern {shlex.quote(pattern)}, {problem}; expected a group named step or tokens and one named "
        f"loss, val_loss or train_loss, as in {shlex.quote(EXAMPLE)}, or two unnamed groups"
    )


def _advise(lines: Sequence[str]) -> str:
    layout = find_text_layout("\n".join(lines))
    return suggest_pattern(lines) if layout is None else f"no --loss-pattern, since the layout is {layout.name}'s"


def _match_layout(lines: Sequence[str], layout: LogLayout) -> list[_Match]:
    """Return the first match in each line, without the copies of a line that other ranks print."""
    patterns = list(map(re.compile, (*layout.lines, *layout.other_lines)))
    matches: list[_Match] = []
    for number, line in enumerate(lines, start=1):
        if match := next(filter(None, (pattern.search(line) for pattern in patterns)), None):
            row = {name: value for name, value in match.groupdict().items() if value}
            if "step" in row:
                row["step"] = re.sub(r"\D", "", row["step"])
            if not (matches and "step" in row and row == matches[-1].row):
                matches.append(_Match(number, match, row))
    return matches


def _read_groups(match: re.Match[str], groups: Mapping[str, int], where: str) -> dict[str, str]:
    line = match.string
    row = {name: match[group].rstrip(".,;") for name, group in groups.items() if match[group]}
    for name, value in row.items():
        start, end = match.span(groups[name])
        step = _STEP_OF_TOTAL.match(line, start)
        is_cut = _REST_OF_NUMBER.match(line, end) or (step and end < step.end(1))
        if is_cut or (line[start - 1 : start].isdigit() and line[start].isdigit()):
            raise InputError(
                f"{where}: --loss-pattern got {value!r} for {name}, only part of a number in {line!r:.200}; expected a "
                f"group that matches all of it, such as (?P<{name}>{ANY_NUMBER})"
            )
    return row


def _read_label(match: re.Match[str], group: int) -> str | None:
    """Return the word before a group's value, with the one before that if they name rounds, as ``outer step`` does."""
    if match[group] is None:  # the value comes from another group
        return None
    words = split_words(re.split(r"\d", match.string[: match.start(group)])[-1])
    return " ".join(words[-2:] if counts_rounds(" ".join(words[-2:])) else words[-1:])


def _add_non_finite(lines: Sequence[str], matches: Sequence[_Match], groups: Mapping[str, int]) -> list[_Match]:
    """Return the matches with those of lines whose NaN or inf the pattern would read if it were a finite loss."""
    regex = matches[0].match.re
    # The log's own numbers have the format that the pattern expects.
    examples = {name: x for hit in matches for name, x in hit.row.items() if is_loss(name) and x[-1:].isdigit()}
    added: dict[int, list[_Match]] = {}
    for number, line in enumerate(lines, start=1):
        for example in examples.values() if _NOT_FINITE.search(line) else ():
            finite, replaced = _replace_non_finite(line, example)
            found = [
                _Match(number, match, {x: replaced.get(match.span(i), match[i]) for x, i in groups.items() if match[i]})
                for match in regex.finditer(finite)
            ]
            if any(hit.match.span(groups[name]) in replaced for hit in found for name in examples):
                added[number] = [hit._replace(row={x: y.rstrip(".,;") for x, y in hit.row.items()}) for hit in found]
    kept = (hit for hit in matches if hit.number not in added)
    return sorted(chain(kept, *added.values()), key=lambda logged: logged.number)


def _replace_non_finite(line: str, number: str) -> tuple[str, dict[tuple[int, int], str]]:
    """Return a line with ``number`` for each NaN or inf, and what each span of the new line has replaced."""
    finite, *rest = _NOT_FINITE.split(line)
    replaced = {}
    for value, after in zip(_NOT_FINITE.findall(line), rest, strict=True):
        replaced[len(finite), len(finite) + len(number)] = value
        finite += number + after
    return finite, replaced


def _note_cut_line(lines: Sequence[str], matches: Sequence[_Match]) -> list[str]:
    number, match, row = matches[-1]
    if number < len(lines) or match.end() < len(match.string) or not row:
        return []
    name = list(row)[-1]
    return note_cut_number([hit.row[name] for hit in matches if name in hit.row])


def _separate_splits(matches: Sequence[_Match]) -> list[str]:
    """Move the losses of lines that the log labels as another split to that split's column, and return notes."""
    notes = []
    for name, default in _SPLITS.items():
        found = [(hit, _find_split(hit.match, name) or default) for hit in matches if name in hit.row]
        # If no line has the group's own split, the label is the user's choice.
        if all(split != default for _, split in found):
            continue
        moved: dict[str, list[int]] = {}
        for matched, split in found:
            if split not in (default, "train"):
                matched.row.setdefault(f"{split}_loss", matched.row.pop(name))
                moved.setdefault(f"{split}_loss", []).append(matched.number)
        notes += [
            f"read {len(numbers):,} of the matches of {name!r} as {column!r}, because of labels as in line {numbers[0]}"
            for column, numbers in moved.items()
        ]
    return notes


def _find_split(match: re.Match[str], name: str) -> str | None:
    """Return the split that the words before a loss specify, or else those before the match's first value."""
    loss = match.start(name) if name in match.re.groupindex else -1
    starts = [start for start, _ in match.regs[1:] if start >= 0]
    line = match.string
    return find_qualifier(line[: loss if loss >= 0 else max(starts)]) or find_qualifier(line[: min(starts)])


def _fill_positions(matches: Sequence[_Match], axes: Sequence[str]) -> list[_Match]:
    """Give each row without a position that of the row before it, and drop those that precede all training."""
    position: dict[str, str] = {}
    placed = []
    for hit in matches:
        position = {name: hit.row[name] for name in axes if name in hit.row} or position
        hit.row.update(position)
        if position:
            placed.append(hit)
    return placed or list(matches)


def _tabulate(
    lines: Sequence[str],
    matches: Sequence[_Match],
    path: Path,
    notes: list[str],
    advise: Callable[[Sequence[str]], str],
) -> LossTable:
    """Return the table of the matches, with notes on the other lines that end in what ``advise`` recommends.

    Raises:
        InputError: if the run diverges in a later line, whose step is unknown.
    """
    numbers = [hit.number for hit in matches]
    table = tabulate_records([hit.row for hit in matches], str(path), lambda row: f"{path}, line {numbers[row]}")
    losses = set(filter(is_loss, table.names)) or set(table.names)
    read = {hit.number for hit in matches if not losses.isdisjoint(hit.row)}
    unread = [number for number, line in enumerate(lines, start=1) if number not in read and _ANY_LOSS.search(line)]
    if losses <= {"loss", "train_loss"}:
        for number in unread:
            if has_validation_loss(lines[number - 1]):
                notes.append(f"left out validation losses, as in line {number}; use {advise(lines)}")
                break
    for number, line in enumerate(lines[numbers[-1] :], start=numbers[-1] + 1):
        finite, replaced = _replace_non_finite(line, "0.0")
        if {start for start, _ in replaced} & find_loss_values(finite):
            raise InputError(
                f"{path}, line {number}: got a loss that is not finite after the last one that was read, in "
                f"{line.strip()!r:.200}; expected a --loss-pattern that reads this line too, or the log without it"
            )
    return replace(table, notes=notes, unread_lines=unread)
