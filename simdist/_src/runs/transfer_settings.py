"""Notes on codecs and other settings that apply to no transfer, from a dry run of the scenario's own program."""

from __future__ import annotations

import math
import warnings
from collections.abc import Collection, Hashable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace

import torch

from simdist._src.base.settings import declares, is_built_in
from simdist._src.clock.communication.algorithms import collectives_named
from simdist._src.engines.codec_selection import OUTER_PURPOSES, PASS_PURPOSES
from simdist._src.engines.dry_run import META
from simdist._src.engines.transfer_probe import TransferProbe
from simdist._src.runs.builders import build_job, build_program, build_wiring
from simdist._src.runs.scenario import Scenario, WireSettings
from simdist._src.runs.scenario.timing_config import OVERLAP
from simdist._src.runs.storage.unused_settings import UNUSED, get_setting
from simdist._src.training.schedules import Job, Schedule
from simdist._src.worker.codecs.config import iter_codec_settings
from simdist._src.worker.program.program import Program
from simdist._src.worker.program.transfer_labels import Label

#: Up to this many parameters, summed over the probed replicas, real tensors are faster than loading the meta kernels.
_SMALL_MODEL = 2**21
#: The most parameters for which real tensors are used if the meta device fails.
_LARGE_MODEL = 2**27
#: Steps to run if it is unknown when a schedule's operations repeat.
_UNKNOWN_PERIOD_STEPS = 64
_REASONS = {
    "network.collectives": "the run has no collectives",
    "compute.contention": "the run has no collectives",
    "overlap.policy": "it overlaps the collectives of a training step with its passes, and there are none",
}


def add_transfer_notes(scenario: Scenario, job: Job) -> Job:
    """Return ``job`` with a note for each unused setting, which replaces the other notes about it."""
    unused = review_transfers(scenario, job, list_transfer_settings(scenario))
    return replace(job, notes=merge_notes(job.notes, unused)) if unused else job


def merge_notes(notes: Sequence[str], unused: Sequence[str]) -> tuple[str, ...]:
    """Return ``notes`` without those about the settings in ``unused``, followed by ``unused``."""
    keys = {note.partition(":")[0] for note in unused if UNUSED in note}
    return (*(note for note in notes if note.partition(":")[0] not in keys), *unused)


def list_transfer_settings(scenario: Scenario) -> list[str]:
    """Return the dotted keys that are not at their default, and for which a run may have no transfer."""
    chosen = []
    for key, codec in scenario.wire.model_dump(exclude_none=True).items():
        unset = scenario.model_copy(update={"wire": scenario.wire.model_copy(update={key: None})})
        if unset.codecs.get(key) != codec and unset.computes_in == scenario.computes_in:
            chosen.append(f"wire.{key}")
    if scenario.mesh.shards * scenario.mesh.tensor > 1:  # every pass has collectives
        return chosen
    network, overlap = scenario.network, scenario.overlap
    changed = network.collectives != type(network).model_fields["collectives"].default
    # A library's handshake also delays messages.
    if changed and not scenario.lockstep and collectives_named(network.collectives).meets is None:
        chosen.append("network.collectives")
    if scenario.compute.contention and not scenario.lockstep:
        chosen.append("compute.contention")
    is_chosen = overlap.policy not in ("none", OVERLAP.default)
    if is_chosen and is_built_in(overlap) and not scenario.schedule.averages_exactly:
        chosen.append("overlap.policy")
    return chosen


def review_transfers(scenario: Scenario, job: Job, keys: Collection[str], planned: bool = False) -> list[str]:
    """Return a note for each of the dotted ``keys`` that applies to no transfer.

    Args:
        planned: whether the model of ``job`` is on the meta device.

    Raises:
        InputError: if the schedule does not support the job.
    """
    if not keys:
        return []
    # Codecs of variable length would hide their transfers behind those of a wrapper.
    plain = scenario.model_copy(update={"wire": WireSettings(vectors=scenario.wire.vectors and "fp32")})
    size = sum(math.prod(param.shape) for unit in job.task.units for param in unit.params)
    size *= 1 if scenario.lockstep else scenario.mesh.replicas * scenario.mesh.shards
    on_meta = [True] if planned or size > _LARGE_MODEL else [size > _SMALL_MODEL, size <= _SMALL_MODEL]
    for meta in on_meta:
        for steps in _propose_steps(scenario, job):
            try:
                with _isolate():
                    probed = job
                    if meta and not planned:
                        probed = build_job(plain, plain.workload.build(plain.seed, plain.torch_dtype, META), True)
                    used, labels = _probe(scenario, job, build_program(plain, probed), steps, meta, keys)
            except Exception, SystemExit:  # User code may raise anything. The run itself reports real faults.
                continue
            extent = "" if steps[-1] == job.steps else f" in the first {steps[-1]} steps"
            traffic = _describe_traffic(scenario, job, labels)
            return [
                f"{key}: {get_setting(scenario, key)} {UNUSED}{extent}; {_REASONS.get(key, traffic)}"
                for key in keys
                if key not in used
            ]
    build_program(scenario, job)
    names = ", ".join(keys)
    return [f"{names}: a dry run could not confirm that this applies; ledger.parquet lists the transfers of a run"]


@contextmanager
def _isolate() -> Iterator[None]:
    """Keep a dry run from warning or from advancing the global random generator."""
    with warnings.catch_warnings(), torch.random.fork_rng(devices=()):
        warnings.simplefilter("ignore")
        torch.default_generator.manual_seed(0)
        yield


def _probe(
    scenario: Scenario, job: Job, program: Program, steps: Sequence[int], meta: bool, keys: Collection[str]
) -> tuple[set[str], set[Label]]:
    """Return the settings that apply to the transfers, and their labels. Stop once all ``keys`` apply."""
    probe = TransferProbe(program, steps, scenario.steps, scenario.schedule.kind if meta else None)
    workers = range(1 if scenario.lockstep else scenario.workers)
    wiring, used, labels = build_wiring(scenario), set[str](), set[Label]()
    overlapped = {*PASS_PURPOSES, "optimizer"}
    if scenario.schedule.averages("shards", job).mesh.replicas == 1:
        overlapped.discard("grad_reduce")  # Replicas that train alone can average gradients only after the passes.
    with closing(probe.iter_transfers(scenario.mesh.shape, workers, scenario.seed)) as transfers:
        for label, collective in transfers:
            labels.add(label)
            used.add(f"wire.{wiring.select_kind(label)}")
            if collective:
                used |= {"network.collectives", "compute.contention"}
                if label.purpose in overlapped:
                    used.add("overlap.policy")
            if used.issuperset(keys):
                break
    return used, labels


def _propose_steps(scenario: Scenario, job: Job) -> Iterator[Sequence[int]]:
    """Yield one step of each kind from the first and last periods, then consecutive steps in case skipping fails."""
    schedule, last = scenario.schedule, job.steps
    pattern = schedule.find_step_pattern(scenario.mesh.shape, last)
    # An optimizer counts its own steps, so none of its first cycle can be skipped.
    period, cycle = pattern.period, job.rule.cycle
    if schedule.timeless and type(schedule).kind is not Schedule.kind and declares(schedule, "kind"):
        ending = max(0, last // period - 1) * period
        first_of_kind: dict[Hashable, int] = {}
        for step in (*range(1, min(2 * period, last) + 1), *range(ending + 1, last + 1)):
            first_of_kind.setdefault((schedule.kind(step), (step - 1) // period), step)
        yield sorted({*range(1, min(cycle, last) + 1), *first_of_kind.values(), last})
    unknown = not is_built_in(schedule)
    yield range(1, min(last, max(2 * period + 2, cycle, unknown * _UNKNOWN_PERIOD_STEPS)) + 1)


def _describe_traffic(scenario: Scenario, job: Job, labels: Collection[Label]) -> str:
    """Return the settings that encode the transfers, each with the purposes that these have in the ledger."""
    purposes: dict[str, set[str]] = {}
    for label in labels:
        if key := _find_setting(scenario, job, label):
            purposes.setdefault(key, set()).add(label.purpose)
    if not purposes:
        return "the method encodes its own messages" if labels else "nothing is sent"
    settings = (f"{key} ({', '.join(sorted(purposes[key]))})" for key in sorted(purposes))
    return f"the traffic is encoded by {', '.join(settings)}"


def _find_setting(scenario: Scenario, job: Job, label: Label) -> str | None:
    """Return the setting that selects the encoding of a transfer, or None if the method fixes it."""
    schedule = scenario.schedule
    outer = label.purpose in OUTER_PURPOSES and schedule.sends_changes
    if label.wire != "packed":
        kind = "outer" if outer and label.wire == "grads" else label.wire
        return f"wire.{kind}" if kind in WireSettings.model_fields else None
    if label.purpose == "optimizer":
        return next((key for key, _ in iter_codec_settings(scenario.optimizer, "optimizer")), None)
    if outer and getattr(schedule, "compression", None) is not None:
        return "schedule.compression"
    axes = ("replicas",) if outer else ("replicas", "shards") if label.purpose == "grad_reduce" else ()
    return " and ".join(f"compression.{axis}" for axis in axes if job.compressions.on(axis)) or None
