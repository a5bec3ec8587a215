"""``simdist launch``: execution of a ``torch.distributed`` script into a run folder."""

from __future__ import annotations

import ast
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError, ProgramError, RunError, join_first
from simdist._src.base.machine.signals import defer_signals, handle_signals
from simdist._src.base.settings.units import format_size
from simdist._src.clock.timing.compute.settings import ComputeSettings
from simdist._src.engines.ray.address import reject_client_address
from simdist._src.engines.ray.embedded import preload_workers
from simdist._src.extras.launcher.driver.files import AbandonedLaunchError, guard_files
from simdist._src.extras.launcher.driver.folder import LaunchFolder
from simdist._src.extras.launcher.driver.imported_losses import extend_launch, read_losses
from simdist._src.extras.launcher.driver.layout import review_nodes
from simdist._src.extras.launcher.driver.measured_speed import MeasuredLaunch
from simdist._src.extras.launcher.driver.record import LaunchRecord
from simdist._src.extras.launcher.host_process import run_on_local_host
from simdist._src.extras.launcher.protocol import (
    LATE_END_STEP,
    LATE_PARTIAL_BACKWARD,
    HostMessage,
    Outcome,
    ScriptSpec,
    ShapeReport,
    Spawned,
    StepRecord,
)
from simdist._src.extras.launcher.torch_versions import check_torch_version
from simdist._src.runs.folder import create_run_folder
from simdist._src.runs.measured_step import MeasuredStep
from simdist._src.runs.retime.launch_shares import assess_memory
from simdist._src.runs.scenario.launch_settings import LaunchSettings, ScriptSettings
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.arguments.masking import mask_argument_copies, mask_command
from simdist._src.runs.storage.arguments.repetition import store_arguments
from simdist._src.runs.timing_builders import build_compute

_RESTARTS = {LATE_PARTIAL_BACKWARD: "with launch.fast_forward=false", LATE_END_STEP: "with only its own steps"}
#: The functions that start processes, and Lightning's strategy that does so.
_SPAWNING_CALLS = ("spawn", "start_processes", "Process")
_SPAWNING_STRATEGY = "ddp_spawn"
#: The most lines that a note names.
_MAX_LINES = 12


@handle_signals()
def launch_script(
    settings: LaunchSettings,
    out: Path | None = None,
    *,
    ray_address: str | None = None,
    stdout: int | None = None,
    log: Callable[[str], None] = lambda note: None,
    measured: MeasuredStep | None = None,
) -> Path:
    """Run a script on emulated ranks and return its run folder.

    Args:
        out: the folder to create. Defaults to ``runs/<name>``, with a numeric suffix if that exists.
        ray_address: address of a running Ray cluster, for the ``ray`` engine.
        stdout: the file descriptor for the script's standard output, or None for this process's.
        log: called with remarks on the recording.
        measured: the speed of a real step, to which the passes are scaled once the script has ended.

    Raises:
        InputError: if the script does not exist or the settings do not fit together. Nothing has run in that case.
        RunError: if the script fails. The folder contains the steps that all ranks have finished.
    """
    check_torch_version()
    # From here on, only the ranks get the full arguments.
    args = settings.launch.args
    settings = override(settings, {"launch.args": store_arguments(settings.launch, log)})
    reasons: set[str] = set()
    while True:
        try:
            return _attempt_launch(
                settings, args, out, ray_address, stdout, log, measured, LATE_END_STEP not in reasons
            )
        except AbandonedLaunchError as error:
            reasons.add(str(error))
            log(f"the script {error}, so it starts again {_RESTARTS[str(error)]}")
        if LATE_PARTIAL_BACKWARD in reasons:
            settings = override(settings, {"launch.fast_forward": False})


def _attempt_launch(
    settings: LaunchSettings,
    args: tuple[str, ...],
    out: Path | None,
    ray_address: str | None,
    stdout: int | None,
    log: Callable[[str], None],
    measured: MeasuredStep | None,
    finds_updates: bool,
) -> Path:
    speed = MeasuredLaunch(settings, measured)
    spec = replace(build_spec(settings), args=args, finds_updates=finds_updates)
    mask = partial(mask_argument_copies, words=args, masked=settings.launch.args)
    losses = read_losses(settings)
    environment: dict[str, Any] = {"seed": settings.seed, "script_sha256": spec.hash_script(), "notes": []}
    # A program that calls simdist.launch may have received the script's secrets under any name.
    environment["command"] = [*map(mask, mask_command(sys.argv))]
    record = LaunchRecord(settings, lambda row: recorder.step(row))
    with create_run_folder(settings, out, environment) as (recorder, roll_back), ExitStack() as ranks:
        folder = recorder.folder
        file_notes: list[str] = []
        try:
            if spec.shapes_only:
                spec = replace(spec, scratch=ranks.enter_context(guard_files(spec, folder, file_notes)))
            messages = ranks.enter_context(_start_ranks(settings, spec, ray_address, stdout))
        except BaseException:
            roll_back()
            raise
        results = LaunchFolder(recorder, record, settings)
        outcome = Outcome(None)
        status = "failed"
        try:
            with ranks:
                for message in messages:
                    if isinstance(message, StepRecord):
                        results.add(message)
                        speed.add(message)
                    elif isinstance(message, Outcome):
                        outcome = message
                    elif not isinstance(message, Spawned):
                        results.save_if_due()
                    elif message.workers != settings.workers:
                        settings = _adopt_workers(settings, message.workers)
                        results = LaunchFolder(recorder, LaunchRecord(settings, recorder.step), settings)
                        recorder.begin(settings.to_yaml(), environment)
                if reason := next((restart for restart in _RESTARTS if restart in (outcome.error or "")), None):
                    roll_back()
                    raise AbandonedLaunchError(reason)
            if outcome.error is None:
                results.record.finish(complete=True)
                status = "done"
                results = speed.rescale(results)
                settings = results.settings
        except KeyboardInterrupt:
            status = "interrupted"
        except (InputError, RunError) as error:
            outcome = outcome._replace(error=str(error))
        if outcome.error:
            outcome = outcome._replace(error=mask(outcome.error))
        if status != "done":
            results.record.finish(complete=False)
        notes = [
            *review_nodes(settings),
            *speed.notes,
            *map(mask, outcome.notes),
            *review_shapes(outcome.shapes),
            *map(mask, file_notes),
            *(_review(results, outcome) if status == "done" else ()),
        ]
        entries: dict[str, Any] = {"status": status, "peak_rss_bytes": outcome.peak_rss, "notes": notes}
        if outcome.idle_wrappers and settings.workers > 1 and status == "done":
            entries["idle_wrappers"] = sorted(outcome.idle_wrappers)
        if outcome.background_bytes:
            entries["background_bytes"] = outcome.background_bytes
        if outcome.shapes and status == "done":
            entries["peak_memory"] = summarize_memory(outcome.shapes, settings.compute)
        try:
            with defer_signals():
                summary = results.save(entries)
        except RunError as error:  # must not hide the script's own failure
            raise RunError("\n".join(filter(None, [outcome.error, str(error)]))) from error
        if losses and status == "done":
            summary = extend_launch(folder, settings, results.record.log, recorder.steps, summary, losses)
    for note in summary["notes"]:
        log(note)
    kept = f"{len(recorder.steps)} steps are saved in {folder}"
    if status == "interrupted":
        if spec.shapes_only and not recorder.steps:
            kept += "; --shapes-only saves them when the script ends, so shorten it with --max-steps"
        raise KeyboardInterrupt(f"interrupted; {kept}")
    if status == "failed":
        raise ProgramError(f"{outcome.error}\n{kept}")
    if speed.error is not None:
        raise InputError(f"{speed.error}\n{kept}, with the estimated compute times") from speed.error
    return folder


def build_spec(settings: LaunchSettings) -> ScriptSpec:
    """Return what the ranks need to know of the settings."""
    compute = build_compute(settings)
    script = settings.launch
    rate = compute.rates.get(("training", ""), compute.flops_per_second)
    return ScriptSpec(
        **script.model_dump(exclude={"compute", "spawn", "tokens_per_step"}),
        spawn=_may_spawn(script) if script.spawn is None else script.spawn,
        workers=settings.workers,
        seed=settings.seed,
        device=settings.compute.device,
        device_bytes=settings.compute.memory_bytes,
        threads=settings.engine.threads or 1,
        flops_per_second=rate if script.compute == "measured" else None,
    )


def _may_spawn(script: ScriptSettings) -> bool:
    """Return whether to start rank 0 alone. A wrong guess only delays the other ranks, or fails with advice."""
    file = script.script.replace(".", "/") + ".py" if script.module else script.script
    try:
        nodes = list(ast.walk(ast.parse(Path(script.directory, file).read_bytes())))
    except OSError, SyntaxError, ValueError:
        return False
    called = {ast.unparse(node.func) for node in nodes if isinstance(node, ast.Call)} - {"psutil.Process"}
    texts = {node.value for node in nodes if isinstance(node, ast.Constant)}
    return _SPAWNING_STRATEGY in texts or any(name.rpartition(".")[2] in _SPAWNING_CALLS for name in called)


def _adopt_workers(settings: LaunchSettings, workers: int) -> LaunchSettings:
    """Return the settings with as many workers as the script has started itself, as by ``mp.spawn``."""
    if settings.workers > 1:
        raise InputError(
            f"--workers: got {settings.workers}, but the script spawns {workers} ranks; expected --workers {workers}"
        )
    return override(settings, {"mesh.replicas": workers, "launch.spawn": True})


def _start_ranks(
    settings: LaunchSettings, spec: ScriptSpec, ray_address: str | None, stdout: int | None
) -> AbstractContextManager[Iterator[HostMessage]]:
    """Return a context in which the ranks run, and which provides their steps and finally the outcome."""
    engine = settings.engine
    if engine.name != "ray":
        if ray_address is not None:
            raise InputError(f"--ray-address: got an address with engine {engine.name!r}; expected --engine ray")
        return closing(run_on_local_host(spec, stdout))
    if ray_address is None:
        preload_workers()
    else:
        reject_client_address(ray_address)
    from simdist._src.extras.launcher.driver.script_hosts import run_on_ray_hosts  # Imported lazily: it loads torch.

    return run_on_ray_hosts(spec, engine, ray_address, stdout)


def _review(results: LaunchFolder, outcome: Outcome) -> list[str]:
    """Return remarks on what the script did not report, and on codecs that had nothing to encode."""
    record = results.record
    rows = results.recorder.steps
    settings = results.settings
    notes = [
        f"--wire {op}={codec} had no effect: {outcome.explain_unencoded(op)}"
        for op, codec in settings.launch.wire.items()
        if op not in outcome.encoded
    ]
    if outcome.background_bytes:
        size = format_size(outcome.background_bytes)
        notes.append(f"collectives in other threads than the main one, with {size} of input per rank, are not counted")
    if not results.has_steps:
        notes.append(
            "no update of a torch.optim.Optimizer was seen, so the whole script is one step; call "
            "simdist.log(end_step=True) at the end of each step"
        )
    elif len(rows) < 3:
        notes.append("the step time includes the script's setup and teardown, because it has fewer than three steps")
    if outcome.shapes and results.has_steps and len(rows) == 1:
        notes.append("the peak memory of a single step is too low if the optimizer creates its state in that step")
    if len(set(record.step_counts)) > 1:
        notes.append(
            f"ranks ran between {min(record.step_counts)} and {max(record.step_counts)} steps, so only the total time "
            "is meaningful; call simdist.log(end_step=True) once per step on every rank"
        )
    if not settings.launch.shapes_only and all(row["train_loss"] is None for row in rows):
        pattern = settings.launch.loss_pattern
        notes.append(
            "no loss was recorded; call simdist.log(loss=...) in the script, or pass --loss-pattern"
            if pattern is None
            else f"no loss was recorded, because no line of the output matches {pattern!r}"
        )
    return notes


def summarize_memory(reports: Sequence[tuple[int, ShapeReport]], compute: ComputeSettings) -> dict[str, Any]:
    """Return ``peak_memory`` of ``summary.json``: the figures of the largest rank, and of each that ran."""
    ranks = [
        {"rank": rank, "in_use_bytes": x.memory.in_use, "reserved_bytes": x.memory.reserved} for rank, x in reports
    ]
    largest = max(ranks, key=lambda entry: entry["reserved_bytes"])
    caveats = dict(dict(reports)[largest["rank"]].caveat_bytes)
    return assess_memory({**largest, "ranks": ranks, "caveat_bytes": caveats}, compute)


def review_shapes(reports: Sequence[tuple[int, ShapeReport]]) -> list[str]:
    """Return the note on the lines that read the placeholders of ``--shapes-only``, if any did."""
    lines = join_first([*dict.fromkeys(line for _, report in reports for line in report.reads)], _MAX_LINES)
    note = f"these lines read placeholders, so their output means nothing and their branches may differ: {lines}"
    return [note] if lines else []
