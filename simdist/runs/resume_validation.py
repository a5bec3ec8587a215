"""What may change between the steps that a run has done and those to come: nothing that the former depend on."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from simdist.errors import InputError
from simdist.results.config_diff import differing

if TYPE_CHECKING:
    from simdist.scenario import Scenario

#: how a run is carried out and what it is called; nothing of it is in what a run computes, sends, or takes
HOW = ("engine", "checkpoint", "name", "label")
#: what decides seconds, and no values but under few schedules: the steps so far are priced anew (see
#: :mod:`simdist.runs.retime.runner`)
SECONDS = ("network", "compute", "overlap")


def check_keys(keys: Iterable[str]) -> None:
    """Raise InputError for keys that change more than time."""
    for key in keys:
        section = key.split(".", 1)[0]
        if section not in SECONDS:
            raise InputError(
                f"{key}: re-timing changes seconds only; expected keys of {' or '.join(SECONDS)}: "
                f"to change anything else, train again with `simdist run --set {key}=...`"
            )
        if key == "network.mode":
            raise InputError(f"{key}: a re-timing moves no data, so nothing can be paced; expected another network key")


def changed(
    was: Mapping[str, Any], now: Scenario, step: int, code_then: Mapping[str, str], code_now: Mapping[str, str]
) -> list[str]:
    """Return what makes a scenario another run than the one that has done some steps, in words; empty if nothing does.

    Files may have moved where they hold the same: data are compared by their hash elsewhere, code here.

    Args:
        was: the scenario of the steps so far, as plain data.
        step: the last of them.
        code_then, code_now: paths of users' files to their sha256 (:func:`simdist.registry.loaded_files`).
    """
    found = []
    # who takes what arrives first has learned what it has under one network; who is not in step may have ended
    free = (*HOW, *SECONDS) if now.schedule.timeless else HOW
    for key, (before, after) in differing(was, now.to_dict()).items():
        if key.partition(".")[0] in free or _same_content(before, after, code_then, code_now):
            continue
        if key == "steps" and now.schedule.uniform:
            found += _steps(before, now, step)
        else:
            found.append(f"{key} was {before!r}, and is {after!r} now")
    return found


def _same_content(before: Any, after: Any, code_then: Mapping[str, str], code_now: Mapping[str, str]) -> bool:
    if not isinstance(before, str) or not isinstance(after, str):
        return False
    if before.startswith("file:") and after.startswith("file:"):
        return True
    return _by_content(before, code_then) == _by_content(after, code_now)


def _by_content(text: str, code: Mapping[str, str]) -> str:
    for path, digest in code.items():
        text = text.replace(path, digest)
    return text


def _steps(before: int, now: Scenario, step: int) -> list[str]:
    if now.steps <= step:
        return [f"steps was {before}, and is {now.steps} now, but {step} are done"]
    rates = [[now.lr_schedule.at(done, steps, 1.0) for done in range(step)] for steps in (before, now.steps)]
    if rates[0] == rates[1]:
        return []
    shape = now.lr_schedule.shape
    return [
        f"steps was {before}, and is {now.steps} now: lr_schedule.shape {shape!r} would have had other rates so far"
    ]
