"""The labeled counters and losses in a log of unknown layout, and the pattern that reads them."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence

import numpy as np

from simdist._src.extras.loss_logs.axes import find_ratio
from simdist._src.extras.loss_logs.layouts import COUNT, OF_TOTAL
from simdist._src.extras.loss_logs.metric_names import TOTAL_SUFFIX, Role, infer_role, rank_loss, rank_step

#: Also matches nan and inf.
ANY_NUMBER = r"[-+.\w]+"
EXAMPLE = rf"step (?P<step>\d+).*?val_loss (?P<val_loss>{ANY_NUMBER})"
_SPLIT = r"(?:val|valid|validat(?:e|ion|ing)|eval|evaluat(?:e|ion|ing)|dev|test|train|training)"
_QUALIFIER = re.compile(rf"(?<![a-z])(?:best|{_SPLIT})(?![a-z]|\.py)", re.IGNORECASE)
_COUNTER = re.compile(
    r"\b(?P<label>(?P<name>(?:(?:micro|global|optimizer|optim|opt)[ -]|[a-z]{1,20}_)?(?:step|iteration|iter|update)s?)"
    rf"(?:{TOTAL_SUFFIX})?[\s:='\"\[]*)(?P<count>{COUNT})(?![.\d]\d|\d)(?P<total>{OF_TOTAL})?",
    re.IGNORECASE,
)
_LOSS = re.compile(
    rf"\b(?P<label>(?P<name>(?:best |aux )?(?:{_SPLIT} )?[\w/]{{0,40}}loss[\w/]{{0,40}}(?: {_SPLIT}| value)?)"
    r"[\s:='\"]+)(?=-?\d)",
    re.IGNORECASE,
)
#: Lines at the end of a log from which its labels are inferred.
_SAMPLE_LINES = 5000


def find_qualifier(before: str) -> str | None:
    """Return ``train``, ``val``, ``test`` or ``best`` if the words after the last number of ``before`` say so."""
    words = [word.lower() for word in _QUALIFIER.findall(re.split(r"\d", before[-80:])[-1])]
    if not words:
        return None
    if "best" in words:
        return "best"
    if words[-1] == "test":
        return "test"
    return "train" if infer_role(words[-1]) == "train" else "val"


def find_slower_counter(lines: Sequence[str], counts: Sequence[int]) -> tuple[str, int] | None:
    """Return the label of a counter that advances once in several of the lines' ``counts``, and that ratio."""
    pairs: dict[str, list[tuple[int, int]]] = {}
    for line, count in zip(lines[-_SAMPLE_LINES:], counts[-_SAMPLE_LINES:], strict=True):
        for name, match in _find_counters(line).items():
            pairs.setdefault(name, []).append((count, _parse_count(match)))
    for name, values in pairs.items():
        fast, slow = np.array(values, float).T
        if len(set(slow)) > 2 and (ratio := find_ratio(fast, slow) or 1) > 1:
            return name, ratio
    return None


def suggest_pattern(lines: Sequence[str]) -> str:
    """Return the option that reads the optimizer step and both losses from lines like the log's last ones."""
    lines = [line for line in lines if "loss" in line.lower()][-_SAMPLE_LINES:]
    trained = [line for line in lines if _find_loss(line, "train") and _find_counters(line)]
    validated = [line for line in lines if _find_loss(line, "validation")]
    counted = [line for line in validated if _find_counters(line)]
    pattern = EXAMPLE
    if trained or counted:
        counter = _choose_counter(trained or counted)
        examples = [*(counted or validated)[-1:], *trained[-1:]]
        if _find_loss(examples[0], "train") and counter in _find_counters(examples[0]):
            examples = examples[:1]
        pattern = _build_pattern(examples[-1], counter, "step")
        if len(examples) > 1:
            # A counter that training lines show beside the step, such as one of micro-batches, is not the step.
            own = [name for name in _find_counters(examples[0]) if name not in _find_counters(examples[1])]
            counter = own[0] if own and counter not in _find_counters(examples[0]) else counter
            pattern = f"{_build_pattern(examples[0], counter, 'val_step')}|{pattern}"
    return f"a pattern such as --loss-pattern {shlex.quote(pattern)}"


def has_validation_loss(line: str) -> bool:
    """Return whether a line labels a number as a validation loss."""
    return _find_loss(line, "validation") is not None


def find_loss_values(line: str) -> set[int]:
    """Return where the numbers start that a line labels as its training and validation losses."""
    return {match.end() for match in (_find_loss(line, "train"), _find_loss(line, "validation")) if match}


def _find_counters(line: str) -> dict[str, re.Match[str]]:
    return {match["name"]: match for match in reversed(list(_COUNTER.finditer(line)))}


def _parse_count(match: re.Match[str]) -> int:
    return int(re.sub(r"\D", "", match["count"])[:18])


def _choose_counter(lines: Sequence[str]) -> str:
    """Return the label of the last line's counter that most likely counts optimizer steps."""
    name = min(_find_counters(lines[-1]), key=lambda name: (rank_step(name) is None, rank_step(name)))
    matches = [match for line in lines if (match := _find_counters(line).get(name))]
    slower = find_slower_counter([match.string for match in matches], list(map(_parse_count, matches)))
    return slower[0] if slower and slower[0] in _find_counters(lines[-1]) else name


def _find_heading(line: str) -> re.Match[str] | None:
    """Return the word before a line's first counter that specifies its data split, as in ``[eval] step 10``."""
    counter = _COUNTER.search(line)
    if counter is None or find_qualifier(line[: counter.start()]) is None:
        return None
    return list(_QUALIFIER.finditer(line[: counter.start()]))[-1]


def _find_loss(line: str, role: Role) -> re.Match[str] | None:
    """Return the label of a line's main loss on a data split."""
    heading = _find_heading(line)
    for match in _LOSS.finditer(line):
        split = find_qualifier(line[: match.end()]) or (find_qualifier(heading[0]) if heading else "train")
        name = f"{split} {_QUALIFIER.sub('', match['name']).removesuffix(' value')}"
        if split != "test" and rank_loss(name, role) is not None:
            return match
    return None


def _build_pattern(line: str, counter: str, group: str) -> str:
    """Return a pattern for a line's losses, with its ``counter`` as ``group``."""
    parts = {}
    if step := _find_counters(line).get(counter):
        text = step["count"] + (step["total"] or "")
        separators = "".join(sorted(set(re.findall(r"(?<=\d)[^\d/](?=\d)", text)))).replace("'", r"\x27")
        count = rf"\d+(?:[{separators}]\d\d\d)*" if separators else r"\d+"
        count += rf"(?: */ *{count})?" if step["total"] else ""
        name = _name_group(counter) if group == "step" else group
        parts[step.start()] = f"{_escape_label(step)}(?P<{name}>{count})"
    train = _find_loss(line, "train") if group == "step" else None
    if train:
        parts[train.start()] = f"{_escape_label(train)}(?P<train_loss>{ANY_NUMBER})"
    if validation := _find_loss(line, "validation"):
        value = f"{_escape_label(validation)}(?P<val_loss>{ANY_NUMBER})"
        if train:  # Lines between evaluations lack it.
            return rf"^(?=(?:.*?{value})?).*?" + ".*?".join(parts[start] for start in sorted(parts))
        parts[validation.start()] = value
        if not _QUALIFIER.search(validation["name"]):
            word = list(_QUALIFIER.finditer(line[: validation.start()]))[-1]
            parts.setdefault(word.start(), word[0])
    return ".*?".join(parts[start] for start in sorted(parts))


def _name_group(counter: str) -> str:
    """Return a group name that does not claim optimizer steps for a counter that may count micro-batches."""
    if "micro" in counter.lower():
        return "micro_step"
    return "iter" if counter.lower().startswith("iter") else "step"


def _escape_label(match: re.Match[str]) -> str:
    """Return a pattern for a label with any padding, which does not match the end of a longer label before it."""
    pattern = r"\b" + re.sub(r"\s+", r"\\s*", re.sub(r"['\"\[]", ".", match["label"]) + " ")
    longer = re.findall(rf"([A-Za-z]+[ /-]){pattern}", match.string[: match.start()])
    return "".join(f"(?<!{word})" for word in longer) + pattern
