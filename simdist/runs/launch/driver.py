"""``simdist launch``: execution of a ``torch.distributed`` script into a run folder."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing
from pathlib import Path
from typing import Any

from simdist.errors import InputError, ProgramError, RunError
from simdist.launcher.host_process import run_on_local_host
from simdist.launcher.protocol import Outcome, ScriptSpec, StepRecord
from simdist.ray.address import reject_client_address
from simdist.ray.embedded import preload_workers
from simdist.results.io.operation_log import write_program
from simdist.results.io.output_folder import claim_folder, create_unique_folder
from simdist.results.io.perfetto import PerfettoTrace
from simdist.results.io.recorder import Recorder, mean_times
from simdist.results.io.step_columns import STEP_TIME_COLUMNS
from simdist.runs.launch.headline import summarize_steps
from simdist.runs.launch.record import LaunchRecord
from simdist.runs.timing_builders import build_compute, build_link_traffic
from simdist.scenario.launch_settings import LaunchSettings


def launch_script(
    settings: LaunchSettings,
    out: Path | None = None,
    *,
    ray_address: str | None = None,
    stdout: int | None = None,
    log: Callable[[str], None] = lambda note: None,
) -> Path:
    """Run a script on emulated ranks and return its run folder.

    Args:
        out: the folder to create. Defaults to ``runs/<name>``, with a numeric suffix if that exists.
        ray_address: address of a running Ray cluster, for the ``ray`` engine.
        stdout: the file descriptor for the script's standard output, or None for this process's.
        log: called with remarks on the recording.

    Raises:
        InputError: if the script does not exist or the settings do not fit together. Nothing has run in that case.
        RunError: if the script fails. The folder contains the steps that all ranks have finished.
    """
    spec = build_spec(settings)
    environment: dict[str, Any] = {"seed": settings.seed, "script_sha256": _hash_script(spec), "notes": []}
    record = LaunchRecord(settings, lambda row: recorder.step(row))
    folder = out if out is not None else create_unique_folder(Path("runs") / settings.name)
    with claim_folder(folder, "run", made=out is None) as claim, ExitStack() as ranks:
        recorder = Recorder(folder)
        with claim.initializing():
            recorder.begin(settings.to_yaml(), environment)
            messages = ranks.enter_context(_start_ranks(settings, spec, ray_address, stdout))
        outcome, status = Outcome(None), "failed"
        try:
            with ranks:
                for message in messages:
                    if isinstance(message, Outcome):
                        outcome = message
                    else:
                        record.add(message)
            if outcome.error is None:
                record.finish(complete=True)
                status = "done"
        except KeyboardInterrupt:
            status = "interrupted"
        except (InputError, RunError) as error:
            outcome = outcome._replace(error=str(error))
        if status != "done":
            record.finish(complete=False)
        notes = [*outcome.notes, *(_review(record, recorder.steps, settings, outcome) if status == "done" else ())]
        _save(recorder, record, settings, {"status": status, "peak_rss_bytes": outcome.peak_rss, "notes": notes})
    for note in notes:
        log(note)
    kept = f"{len(recorder.steps)} steps are saved in {folder}"
    if status == "interrupted":
        raise KeyboardInterrupt(f"interrupted; {kept}")
    if status == "failed":
        raise ProgramError(f"{outcome.error}\n{kept}")
    return folder


def build_spec(settings: LaunchSettings) -> ScriptSpec:
    """Return what the ranks need to know of the settings."""
    compute, script = build_compute(settings), settings.launch
    rate = compute.rates.get(("training", ""), compute.flops_per_second)
    return ScriptSpec(
        **script.model_dump(exclude={"compute"}),
        workers=settings.workers,
        seed=settings.seed,
        threads=settings.engine.threads or 1,
        flops_per_second=rate if script.compute == "measured" else None,
    )


def _start_ranks(
    settings: LaunchSettings, spec: ScriptSpec, ray_address: str | None, stdout: int | None
) -> AbstractContextManager[Iterator[StepRecord | Outcome]]:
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
    from simdist.ray.script_hosts import run_on_ray_hosts  # Imported lazily: it loads torch.

    return run_on_ray_hosts(spec, engine, ray_address, stdout)


def _hash_script(spec: ScriptSpec) -> str | None:
    if spec.module:
        return None
    try:
        return hashlib.sha256(Path(spec.directory, spec.script).read_bytes()).hexdigest()
    except OSError as error:
        raise InputError(f"got the script {spec.script!r} ({error.strerror}); expected a Python file") from None


def _review(record: LaunchRecord, rows: list[dict[str, Any]], settings: LaunchSettings, outcome: Outcome) -> list[str]:
    """Return remarks on what the script did not report, and on codecs that had nothing to encode."""
    notes = [
        f"--wire {op}={codec} had no effect: the script made no such call with at least "
        f"{settings.launch.wire_min_elements} floating-point elements (launch.wire_min_elements)"
        for op, codec in settings.launch.wire.items()
        if op not in outcome.encoded
    ]
    if len(set(record.step_counts)) > 1:
        notes.append(
            f"ranks ran between {min(record.step_counts)} and {max(record.step_counts)} steps, so only the total time "
            "is meaningful; call simdist.log(end_step=True) once per step on every rank"
        )
    if all(row["train_loss"] is None for row in rows):
        pattern = settings.launch.loss_pattern
        notes.append(
            "no loss was recorded; call simdist.log(loss=...) in the script, or pass --loss-pattern"
            if pattern is None
            else f"no loss was recorded, because no line of the output matches {pattern!r}"
        )
    return notes


def _save(recorder: Recorder, record: LaunchRecord, settings: LaunchSettings, extra: dict[str, Any]) -> None:
    """Write all results. The summary is written last, and marks the folder as complete."""
    rows, ledger, trace = recorder.steps, record.ledger, PerfettoTrace(settings.workers, by_step=True)
    sent = record.accounting.finish(trace)
    slow_links = build_link_traffic(settings, record.simulator.network)
    summary = {
        **extra,
        "name": settings.name,
        "engine": settings.engine.name,
        "workers": settings.workers,
        "steps": len(rows),
        "final_train_loss": _find_last(rows, "train_loss"),
        "final_train_loss_is": "the last that the script reported",
        "final_val_loss": _find_last(rows, "val_loss"),
        "final_val_loss_is": "the last that the script reported",
        "loss_unit": "loss",
        "simulated_seconds": rows[-1]["simulated_seconds"] if rows else 0.0,
        **mean_times({name: [row[name] for row in rows] for name in STEP_TIME_COLUMNS}),
        **summarize_steps(rows, ledger),
        "wall_seconds": record.wall_seconds,
        "bottleneck_bytes_per_step": slow_links.count_per_step(ledger.count_transfers(), len(rows)),
        **sent,
        "params_sha256": None,
        "ledger_sha256": ledger.sha256(),
        **recorder.revisions,
    }
    write_program(recorder.folder / "program.json", record.log, by_step=True)
    recorder.write(ledger, summary, trace)


def _find_last(rows: list[dict[str, Any]], column: str) -> float | None:
    """Return the last value of a column if it is finite, because JSON has no NaN or infinity."""
    value: float = next((row[column] for row in reversed(rows) if row[column] is not None), math.nan)
    return value if math.isfinite(value) else None
