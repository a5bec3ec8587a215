"""``simdist launch --shapes-only --losses``: the script's steady steps, repeated over a curve measured elsewhere."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.base.machine.limits import IMPORTED_STEP_LIMIT
from simdist._src.clock.communication.event_log import WARMUP_COLUMN, EventLog
from simdist._src.extras.loss_logs.curves import LossCurve, read_loss_curve
from simdist._src.runs.loss_columns import spread_losses, summarize_losses
from simdist._src.runs.retime.repeated_steps import RepeatedSteps
from simdist._src.runs.scenario.launch_settings import LaunchSettings
from simdist._src.runs.storage.operation_log import write_program
from simdist._src.runs.storage.recorder import write_json
from simdist._src.runs.storage.repetition import Repetition
from simdist._src.runs.storage.retimed_tables import write_step_columns
from simdist._src.runs.storage.schemas import Column
from simdist._src.runs.storage.steady_steps import SteadySteps, count_warmup_steps


class MeasuredLosses(NamedTuple):
    """A curve, the length of its run, and its columns of ``steps.parquet``, each of shape [steps]."""

    curve: LossCurve
    steps: int
    columns: Mapping[str, Column]


def read_losses(settings: LaunchSettings) -> MeasuredLosses | None:
    """Return the curve that the settings name, if any.

    Raises:
        InputError: If it cannot be read, or has no loss within ``losses.steps``.
    """
    if (given := settings.losses) is None:
        return None
    curve = read_loss_curve(given.file, settings.launch.tokens_per_step, **given.model_dump(exclude={"file", "steps"}))
    last = max([*curve.train, *curve.validation])
    IMPORTED_STEP_LIMIT.check(steps := given.steps or last, curve.name)
    columns = {"train_loss": spread_losses(curve.train, steps), "val_loss": spread_losses(curve.validation, steps)}
    if all(np.isnan(column).all() for column in columns.values()):
        raise InputError(f"losses.steps: got {steps:,}, before the first loss in {curve.name}; expected up to {last:,}")
    return MeasuredLosses(curve, steps, columns)


def extend_launch(
    folder: Path,
    settings: LaunchSettings,
    log: EventLog,
    rows: Sequence[Mapping[str, Any]],
    summary: Mapping[str, Any],
    losses: MeasuredLosses,
) -> dict[str, Any]:
    """Rewrite the folder of a finished launch as a run over all steps of a curve, and return its new summary.

    Raises:
        InputError: If the recorded steps do not determine the others. The folder is unchanged in that case.
    """
    curve, steady, recorded = losses.curve, SteadySteps(**summary["steady_steps"]), summary["steps"]
    steps = [[waves for _, waves in log.iter_steps(rank)] for rank in range(settings.workers)]
    period, after = steady.period or recorded, steady.first - 1
    if after + period > steady.last or {*map(len, steps)} != {recorded} or recorded < 3:
        raise InputError(
            f"--losses: got {recorded} steps whose traffic does not repeat on all ranks; expected at least 3 steps and "
            f"two periods: raise --max-steps. {folder} has the launch without losses"
        )
    if groups := summary.get("isolated_groups"):
        raise InputError(
            f"--losses: got {recorded} steps in which {groups} groups of ranks never synchronize; expected two "
            f"periods: raise --max-steps, or let the script end by itself. {folder} has the launch without losses"
        )
    warmup = count_warmup_steps(rows)
    if warmup == recorded < losses.steps:
        raise InputError(
            f"--losses: got only {recorded} steps in the warm-up of a DDP hook, which later steps do not repeat; "
            f"expected steps after it: raise --max-steps or shorten the warm-up. {folder} has the launch without losses"
        )
    if losses.steps < recorded:
        raise InputError(
            f"--losses: got {losses.steps} steps in {curve.name}; expected at least the {recorded} launched"
        )
    # Steps with about equal traffic may still differ, as by an evaluation or the length of a batch.
    period = next(
        length
        for length in range(period, steady.last - after + 1, period)
        if all(sent[after + length : steady.last] == sent[after : steady.last - length] for sent in steps)
    )
    start = [index for index in range(after) for _ in range(int(rows[index].get(WARMUP_COLUMN) or 1))]
    skipped = len(start) - after
    if len(start) + period > losses.steps:  # the curve ends within the warm-up
        *start, after = [*start, *range(after, after + period)][: losses.steps]
        period = 1
    later = losses.steps - skipped - recorded
    # The recorded last step completes the transfers in flight, so it must keep its position in the cycle.
    ending = [recorded - 1] if later >= 0 and later % period == 0 and steady.last < recorded else []
    repeats, left = divmod(losses.steps - len(start) - len(ending), period)
    repetition = Repetition(len(start), period, repeats)
    cycle = range(after, after + period)
    shortened = EventLog(settings.workers)
    shortened.waves, shortened.ended = log.waves, log.ended
    for rank, rank_steps in enumerate(steps):
        for number, index in enumerate([*start, *cycle, *cycle[:left], *ending], 1):
            shortened.wave_indices[rank].extend(rank_steps[index])
            shortened.add_reports(rank, [(number, {})])
    times = RepeatedSteps(shortened, repetition).replay(settings, traced=False)
    steady_keys = ("step_seconds", "steady_means", "communication", "steady_steps")
    extended = {
        # As for a plan, the step time is now the mean over the whole run.
        **{key: value for key, value in summary.items() if key not in steady_keys},
        "steps": losses.steps,
        **summarize_losses(losses.columns, curve.name),
        **times.summarize(),
        "imported_losses": curve.describe_source(),
        "repetition": repetition._asdict(),
        "notes": [*summary["notes"], *curve.notes, *_describe_repetition(cycle, repetition, warmup + skipped)],
    }
    write_program(folder / "program.json", shortened, by_step=True)
    write_step_columns(folder / "steps.parquet", {**losses.columns, **times.columns})
    times.table.write(folder / "ledger.parquet", *times.times)
    write_json(folder / "summary.json", extended)
    return extended


def _describe_repetition(cycle: range, repetition: Repetition, warmup: int) -> list[str]:
    """Return the note on what was assumed, given the indices of the launch's steps that repeat."""
    if not repetition.added_steps:
        return []
    steps = f"step {cycle.stop}" if len(cycle) == 1 else f"steps {cycle.start + 1} to {cycle.stop}"
    start = f" after {warmup:,} steps of warm-up" if warmup else ""
    note = (
        f"--losses repeats {steps} of the launch {repetition.repeats:,} times{start}; whatever the script changes "
        "later, such as its compression, batch size or sequence length, is not included"
    )
    return [note]
