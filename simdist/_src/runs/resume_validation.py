"""Validation of configuration changes before a run is resumed or re-simulated on another network."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from simdist._src.base.errors import InputError
from simdist._src.runs.storage.config_diff import diff_configs
from simdist._src.worker.program.run_length import follows_progress

if TYPE_CHECKING:
    from simdist._src.runs.scenario import Scenario

#: Sections that control execution and naming. They do not affect computed values, bytes or simulated time.
EXECUTION_SECTIONS = ("engine", "checkpoint", "name", "label")
#: Sections that determine simulated time. They affect values only under timing-dependent schedules. Changing them
#: retimes the completed steps (see :mod:`simdist._src.runs.retime.runner`).
TIMING_SECTIONS = ("network", "compute", "overlap")
#: Keys that may change together with ``mesh``, as long as the global batch size stays the same.
BATCH_KEYS = ("workload.batch", "accumulate", "accumulate_sync")


def is_mesh_key(key: str) -> bool:
    """Return whether a dotted key sets how the global batch and the model are divided among the workers."""
    return key.partition(".")[0] == "mesh" or key in (*BATCH_KEYS, "workload.partition.shards")


def check_timing_keys(keys: Iterable[str]) -> None:
    """Raise InputError for any dotted key that ``simdist retime`` cannot change.

    It can change keys under ``network`` (except ``network.mode``), ``compute`` and ``overlap``.
    """
    for key in keys:
        section = key.split(".", 1)[0]
        if section not in TIMING_SECTIONS:
            sections = " or ".join(TIMING_SECTIONS)
            is_link = section in ("bandwidth", "upload", "latency")
            advice = f"write network.{key}" if is_link else f"train again with `simdist run --set {key}=...`"
            raise InputError(f"{key}: retiming changes only simulated time; expected keys of {sections}: {advice}")
        if key.startswith("compute.groups"):
            raise InputError(f"{key}: retiming cannot divide the batch anew; expected `simdist plan` with --site")
        if key == "network.mode":
            raise InputError(f"{key}: retiming sends no data, so it cannot be paced; expected another network key")


def find_incompatible_changes(
    was: Mapping[str, Any], now: Scenario, step: int, code_then: Mapping[str, str], code_now: Mapping[str, str]
) -> list[str]:
    """Describe each scenario change that would invalidate the completed steps. An empty list means resuming is safe.

    Files may move if their contents are unchanged. This function compares code hashes; the caller compares data hashes.

    Args:
        was: the scenario of the completed steps, as plain data.
        now: the scenario to resume with.
        step: the last completed step.
        code_then, code_now: SHA-256 of each user source file by path, for ``was`` and ``now``
            (:func:`simdist._src.base.settings.registry.hash_loaded_files`).
    """
    differences = []
    # Values of a timing-dependent schedule depend on the network.
    allowed = (*EXECUTION_SECTIONS, *TIMING_SECTIONS) if now.schedule.timeless else EXECUTION_SECTIONS
    for key, (before, after) in diff_configs(was, now.to_dict()).items():
        if key == "engine.lockstep" and (now.lockstep_by_default if before is None else before) != now.lockstep:
            differences.append(f"{key} was {before!r} and is now {after!r}")
        if key.partition(".")[0] in allowed or _same_content(before, after, code_then, code_now):
            continue
        if key == "steps":
            differences += _describe_steps_change(before, now, step)
        elif not is_mesh_key(key):
            differences.append(f"{key} was {before!r} and is now {after!r}")
        elif not now.lockstep:
            differences.append(
                f"{key} was {before!r} and is now {after!r} (workers of {now.schedule.name!r} share no step boundary "
                "at which their states could be resharded)"
            )
    return differences or _describe_batch_change(was, now)


def _describe_batch_change(was: Mapping[str, Any], now: Scenario) -> list[str]:
    """Describe a change of the global batch size, which would change the examples of each step, and how to avoid it."""
    batches = [data["workload"].get("batch") for data in (was, now.to_dict())]
    sized = all(isinstance(batch, int) for batch in batches)
    if not sized and batches[0] != batches[1]:
        return [f"workload.batch was {batches[0]!r} and is now {batches[1]!r}"]
    before, after = batches if sized else (1, 1)
    total = was["mesh"]["replicas"] * was["mesh"]["shards"] * was["accumulate"] * before
    workers = now.mesh.replicas * now.mesh.shards  # all stages train on the same examples
    if total == (current := workers * now.accumulate * after):
        return []
    share, rest = divmod(total, workers)
    if rest:
        remedy = f"the number of workers must divide {total}"
    elif share % now.accumulate == 0 and sized:
        remedy = f"workload.batch={share // now.accumulate} keeps it"
    else:
        remedy = f"accumulate=1 with workload.batch={share} keeps it" if sized else f"accumulate={share} keeps it"
    return [
        f"the global batch (mesh workers x accumulate x workload.batch) was {total} and is now {current} ({remedy})"
    ]


def _same_content(before: Any, after: Any, code_then: Mapping[str, str], code_now: Mapping[str, str]) -> bool:
    if not isinstance(before, str) or not isinstance(after, str):
        return False
    if before.startswith("file:") and after.startswith("file:"):
        return True
    return _replace_paths_with_hashes(before, code_then) == _replace_paths_with_hashes(after, code_now)


def _replace_paths_with_hashes(text: str, code: Mapping[str, str]) -> str:
    for path, digest in code.items():
        text = text.replace(path, digest)
    return text


def _describe_steps_change(before: int, now: Scenario, step: int) -> list[str]:
    if reason := now.schedule.explain_fixed_steps():
        return [f"steps was {before} and is now {now.steps}, but under schedule {now.schedule.name!r} {reason}"]
    if follows_progress(now.optimizer.unwrap()):
        return [f"steps was {before} and is now {now.steps}, but the optimizer follows the run's progress"]
    if now.steps <= step:
        return [f"steps was {before} and is now {now.steps}, but {step} steps are already done"]
    rates = [[now.lr_schedule.at(done, steps, 1.0) for done in range(step)] for steps in (before, now.steps)]
    if rates[0] == rates[1]:
        return []
    shape, remedy = now.lr_schedule.shape, ""
    if now.lr_schedule.decay_fraction is not None:
        stable = now.lr_schedule.count_steps_before_decay(min(before, now.steps))
        remedy = f", and there is no checkpoint from before the decay (step {stable} or earlier)"
    return [
        (
            f"steps was {before} and is now {now.steps}: lr_schedule.shape {shape!r} would have given the completed "
            f"steps different learning rates{remedy}"
        )
    ]
