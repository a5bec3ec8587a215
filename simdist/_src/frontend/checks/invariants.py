"""The checks of ``check_method``. Each returns what is wrong with a method, or None."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import torch
from torch import Tensor

from simdist._src.base.errors import InputError, SimdistError
from simdist._src.clock.communication.descriptors import CollectiveOp
from simdist._src.engines.engine import LocalEngine
from simdist._src.extras.planner.core import RunEstimate, plan
from simdist._src.extras.planner.retiming import retime_step
from simdist._src.extras.planner.steady_period import UndeclaredPatternError, fit_pattern
from simdist._src.frontend.api import planning
from simdist._src.frontend.api.results import Run
from simdist._src.frontend.api.training import resume, run
from simdist._src.frontend.checks.optimizer_checks import couples_batches, measure_shard_effect, repeat_stack
from simdist._src.runs.builders import build_engine, build_job, build_program, build_task
from simdist._src.runs.callbacks import OnStep
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.stacking import list_per_worker_methods
from simdist._src.runs.scenario.variable_length import find_variable_length_codecs
from simdist._src.training.optimizers import Rule
from simdist._src.training.optimizers.param_groups import Assignment
from simdist._src.training.parallelism.update_batches import find_smallest_batch
from simdist._src.worker.codecs import Codec, VariableLengthCodec
from simdist._src.worker.program import StepPattern
from simdist._src.worker.program.run_length import follows_progress

ByteFormula: TypeAlias = Callable[[Scenario, Mapping[str, tuple[int, ...]]], float]

#: The distance between two trained models that counts as rounding, relative to their distance from the initial one.
_TOLERANCE = 1e-4
_OTHER_NETWORK = {"network.bandwidth": "3Mbit/s", "network.latency": "7ms"}
#: Turns the default 1 Gbit/s into 10 kbit/s.
_SLOW_LINKS = {"network.speed": 1e-5}
_TIME_TOLERANCE = 0.02
_RESULTS = {"params_sha256": "parameters", "ledger_sha256": "messages", "simulated_seconds": "simulated times"}
_STATE_ADVICE = "keep all that changes in the returned state, not in attributes or globals"
#: Steps that must follow a pattern before it is taken for the method's, since random steps can be alike by chance.
_MIN_REPEATED_STEPS = 32


class NotApplicable(Exception):
    """A check that cannot run. It has no message if it does not concern this kind of method."""


class _Trained(NamedTuple):
    """The flattened model before training and on each worker after it, and each collective's payload in bytes."""

    initial: Tensor
    models: list[Tensor]
    payloads: list[int]


class Case:
    """A method in one scenario, with the inline runs that several checks share.

    Args:
        long_steps: the length of the run that a plan without ``steps`` is compared with, or 0 for none.

    Attributes:
        skipped: the reason for each part of a check that could not run.

    Raises:
        InputError: if the method rejects the scenario.
    """

    def __init__(
        self, scenario: Scenario, method: object, folder: Path, sent_bytes: ByteFormula | None, long_steps: int = 0
    ) -> None:
        engine = scenario.engine.model_dump(include={"device", "deterministic", "lockstep"})
        self.scenario = Scenario.from_dict({**scenario.to_dict(), "engine": {**engine, "threads": 1}})
        self.method = method
        self.folder = folder
        self.sent_bytes = sent_bytes
        self.long_steps = long_steps
        self.skipped: dict[str, str] = {}
        self.job = build_job(self.scenario, build_task(self.scenario))
        build_program(self.scenario, self.job)

    def list_stacks(self) -> list[Assignment]:
        """Return the stacks of an optimizer whose update can run without the model."""
        if not isinstance(self.method, Rule) or self.job.stages:
            raise NotApplicable
        stacks = self.job.layout().assignments
        if any(a.rule.couples_stacks or a.rule.needs_closure for a in stacks):
            raise NotApplicable("the update needs all gradients at once")
        return [a for a in stacks if not a.whole]

    def vary(self, changes: Mapping[str, Any]) -> Scenario:
        """Return the scenario with overrides and new instances of its methods, as another process would load it."""
        return override(Scenario.from_dict(self.scenario.to_dict()), changes)

    def record(self, name: str, changes: Mapping[str, Any], on_step: OnStep | None = None) -> Run:
        """Train into a run folder."""
        return run(self.vary(changes), self.folder / name, on_step=on_step, progress=False)

    def train(self, changes: Mapping[str, Any]) -> _Trained:
        """Train in lockstep, without recording."""
        scenario = self.vary(changes)
        with build_engine(scenario, build_job(scenario, build_task(scenario))) as engine:
            assert isinstance(engine, LocalEngine)
            initial = _flatten(engine.parameters())
            ops = [op for outcome in engine.steps(1, scenario.steps) for wave in outcome.ops for op in wave]
            models = [_flatten(model) for model in engine.list_parameters()]
        return _Trained(initial, models, [op.payload_bytes for op in ops if isinstance(op, CollectiveOp)])

    @cached_property
    def reference(self) -> Run:
        return self.record("reference", {})

    @cached_property
    def on_other_network(self) -> Run:
        return self.record("other-network", _OTHER_NETWORK)

    @cached_property
    def trained(self) -> _Trained:
        if not self.scenario.lockstep:
            raise NotApplicable("the workers do not advance in lockstep")
        return self.train({})

    def compare(self, other: Run, keys: Sequence[str] = tuple(_RESULTS)) -> str:
        """Return which results of a run are not bitwise equal to those of the reference run."""
        return " and ".join(_RESULTS[key] for key in keys if other.summary[key] != self.reference.summary[key])

    def measure_deviation(self, other: _Trained, changes: Mapping[str, Any]) -> float:
        """Return the relative distance of ``other``, trained with ``changes``, from the reference; 0 for rounding."""
        if _measure_distance(self.trained, other) <= _TOLERANCE:
            return 0.0
        # Signs and top-k selections amplify float32's rounding, but a fault remains in float64.
        precise = {"dtype": "float64"}
        distance = _measure_distance(self.train(precise), self.train({**changes, **precise}))
        return 0.0 if distance <= _TOLERANCE else distance


def _flatten(model: Mapping[str, Tensor]) -> Tensor:
    return torch.cat([model[name].flatten().double() for name in sorted(model)])


def _measure_distance(a: _Trained, b: _Trained) -> float:
    return float((a.models[0] - b.models[0]).norm() / (a.models[0] - a.initial).norm())


def _check_messages(case: Case) -> str | None:
    codec = case.method
    if not isinstance(codec, Codec) or isinstance(codec, VariableLengthCodec):
        raise NotApplicable

    def noise(shape: Sequence[int]) -> Tensor:
        return torch.rand(shape[-1], generator=torch.Generator().manual_seed(1)).expand(*shape)

    x = torch.randn(3, 1001, generator=torch.Generator().manual_seed(0)) * torch.tensor([[1.0], [30.0], [0.0]])
    # Encoding all before decoding any exposes values that bypass the payload.
    payloads = [codec.to_wire(row, noise) for row in x]
    alone = torch.stack([codec.from_wire(payload, x.shape[-1], x.dtype, noise) for payload in payloads])
    if alone.shape != x.shape:
        return f"decode returned the shape {tuple(alone.shape[1:])}; expected {tuple(x.shape[1:])}"
    if not alone.isfinite().all():
        return "decode returned NaN or infinity; expected finite values, also for a message of zeros: clamp divisors"
    together = codec.round_trip(x, lambda: noise)
    if together.shape != x.shape or not torch.allclose(together, alone, rtol=_TOLERANCE, atol=1e-6):
        return "a message's result depends on other messages; reduce only over dim=-1, and decode only the payload"
    return None


def _check_training(case: Case) -> str | None:
    if not all(x.isfinite().all() for x in case.reference.parameters.values()):
        return "the trained parameters are not finite; rows of padding and unused embeddings have zero gradients"
    if case.scenario.lockstep and torch.equal(case.trained.initial, case.trained.models[0]):
        return f"no parameter changed in {case.scenario.steps} steps"
    return None


def _check_replicas(case: Case) -> str | None:
    schedule = case.scenario.schedule
    if schedule.differs or schedule.server_replicas or case.scenario.mesh.replicas == 1:
        raise NotApplicable
    first, *others = case.trained.models
    if all(torch.equal(first, other) for other in others):
        return None
    return (
        "replicas hold different parameters, but only the first is evaluated; compute the update only from the results "
        "of collectives, or declare `differs = True` in a schedule"
    )


def _check_bytes(case: Case) -> str | None:
    scenario, sent = case.scenario, case.reference.summary["sent_bytes_total"]
    if scenario.mesh.replicas > 1 and (case.reference.ledger["axis"] == "shards").all():
        return (
            f"replicas sent each other no counted bytes in {scenario.steps} steps; use mesh.measuring() only for "
            "diagnostics, and declare a longer period as `cycle`"
        )
    if case.sent_bytes is not None:
        expected = case.sent_bytes(scenario, {name: tuple(x.shape) for name, x in case.reference.parameters.items()})
        if not math.isclose(sent, expected, rel_tol=1e-12):
            return f"the workers sent {sent} bytes in {scenario.steps} steps, but sent_bytes gives {expected}"
    return None


def _check_plan(case: Case) -> str | None:
    scenario = case.vary({})
    if not scenario.schedule.timeless or scenario.optimizer.adapts_costs or find_variable_length_codecs(scenario):
        raise NotApplicable("the messages depend on timing or on values")
    try:
        planned = plan(scenario).ledger.total_bytes
    except InputError as error:
        raise NotApplicable(str(error).partition("; expected")[0]) from None
    if planned == (sent := case.reference.summary["sent_bytes_total"]):
        return _check_default_plan(case) if case.long_steps else None
    return f"the workers sent {sent} bytes, but a plan gives {planned}; steps of one `kind` must send the same messages"


def _check_default_plan(case: Case) -> str | None:
    steps = case.long_steps
    part = "plan without steps"
    scenario = case.vary({})
    declared = scenario.schedule.find_step_pattern(scenario.mesh.shape, steps)
    if declared.random or declared != scenario.schedule.find_step_pattern(scenario.mesh.shape, 2 * steps):
        case.skipped[part] = "the schedule has no steady period"
        return None
    if follows_progress(scenario.optimizer.unwrap()):
        case.skipped[part] = "the optimizer follows the run's progress"
        return None
    try:
        long = case.reference if steps == scenario.steps else case.record("long", {"steps": steps})
        by_step = long.ledger.groupby("step")["sent_bytes_total"].sum()
        # The last step of any run may differ.
        sent = [int(by_step.get(step, 0)) for step in range(1, steps - declared.ending)]
        estimate = planning.plan(scenario)
    except UndeclaredPatternError as error:
        if len(set(sent)) < 2 or (seen := fit_pattern(sent, 0, 1, _MIN_REPEATED_STEPS)).random:
            return str(error)
        return f"{steps} steps follow StepPattern(period={seen.period}, startup={seen.startup}). A plan of {error}"
    except SimdistError as error:  # the settings of a short test may well diverge in a long one
        case.skipped[part] = str(error).partition("\n")[0]
        return None
    found = find_unplanned_pattern(estimate, sent)
    if found is None:
        return _check_planned_time(case, estimate, long, declared)
    if found.random:
        case.skipped[part] = f"the bytes of {steps} steps show no steady period"
        return None
    mean = sum(sent[found.startup :][: found.period]) / found.period
    return (
        f"a plan without steps gives {estimate.ledger.total_bytes / estimate.steps:.0f} bytes per step, but a run of "
        f"{steps} steps follows StepPattern(period={found.period}, startup={found.startup}), with {mean:.0f} bytes per "
        "step after the start-up; declare the period and the start-up as `step_pattern`, or in a schedule as `cycle` "
        "and `find_step_pattern`"
    )


def _check_planned_time(case: Case, estimate: RunEstimate, long: Run, declared: StepPattern) -> str | None:
    """Compare a plan's step with a run's later periods, on links so slow that no transfer hides behind compute."""
    part = "planned time"
    slow = override(estimate.scenario, _SLOW_LINKS)
    if slow.compute.stragglers is not None or slow.network.network(slow.workers).varies:
        case.skipped[part] = "stragglers and varying links have no steady state"
        return None
    first = max(declared.startup, len(estimate.startup.ends) if estimate.startup else 0)
    ends = np.append(0.0, long.retime(_SLOW_LINKS)[0].steps["simulated_seconds"])
    periods = np.diff(ends[first : len(ends) - 1 - declared.ending : estimate.steps]) / estimate.steps
    if len(periods) < 2:
        case.skipped[part] = f"{len(ends) - 1} steps hold fewer than two steady periods; set more steps"
        return None
    later = periods[len(periods) // 2 :]
    planned = retime_step(estimate, slow)
    # Transfers may arrive in bursts, of which these periods can hold one more or less than their share.
    if abs(planned - later.mean()) <= _TIME_TOLERANCE * later.mean() + np.ptp(periods) / len(later):
        return None
    return (
        f"on slow links, a plan gives {planned:.4g} seconds per step, but the run settles at {later.mean():.4g}; "
        "declare the steps after which computations and waits repeat as `step_pattern`, or in a schedule as "
        "`find_step_pattern`"
    )


def find_unplanned_pattern(estimate: RunEstimate, sent: Sequence[int]) -> StepPattern | None:
    """Return None if a plan has the start-up and the steady mean of ``sent``, and otherwise the pattern of ``sent``.

    Steps that follow no pattern, or too few to show one, give ``StepPattern(random=True)``.
    """
    first = len(estimate.startup.ends) if estimate.startup else 0
    first_bytes = estimate.startup.sent_bytes if estimate.startup else 0
    periods = (len(sent) - first) // estimate.steps
    if periods < 1:
        return StepPattern(random=True)
    steady = sum(sent[first : first + periods * estimate.steps])
    if steady == periods * estimate.ledger.total_bytes and sum(sent[:first]) == first_bytes:
        return None
    return fit_pattern(sent, startup=0, period=1, repeated=_MIN_REPEATED_STEPS)


def _check_repeat(case: Case) -> str | None:
    # Equal parameters on another network, which the retiming check needs anyway, save a run.
    if case.scenario.schedule.timeless and not case.compare(case.on_other_network, ["params_sha256"]):
        return None
    if differing := case.compare(case.record("repeat", {})):
        return f"a second run gave other {differing}; draw from simdist.program.random, and {_STATE_ADVICE}"
    return None


def _check_resume(case: Case) -> str | None:
    if not case.scenario.schedule.resumable or case.scenario.steps == 1:
        raise NotApplicable("the schedule is not resumable, or there is only one step")
    # With the default steps, this is inside the second cycle.
    step = min(case.scenario.steps // 2 + 1, case.scenario.steps - 1)
    stopped = case.record("resume", {"checkpoint.every": step}, lambda row: bool(row["step"] >= step))
    if differing := case.compare(resume(stopped, progress=False, trust=True)):
        return f"resuming after step {step} gave other {differing}; {_STATE_ADVICE}"
    return None


def _check_retime(case: Case) -> str | None:
    if not case.scenario.schedule.timeless:
        raise NotApplicable("the schedule depends on timing")
    direct = case.on_other_network
    if case.compare(direct, ["params_sha256"]):
        return "another network gave other parameters; declare `timeless = False` in a schedule that depends on timing"
    retimed, real = (run.summary["simulated_seconds"] for run in (case.reference.retime(_OTHER_NETWORK)[0], direct))
    if not math.isclose(retimed, real):
        return f"retiming gave {retimed} simulated seconds, but training on that network {real}"
    return None


def _check_sharding(case: Case) -> str | None:
    scenario = case.scenario
    if isinstance(case.method, Scenario):
        raise NotApplicable("pass the optimizer itself in place of a scenario")
    if not isinstance(case.method, Rule):
        raise NotApplicable
    lossy = any(value is not None for section in (scenario.wire, scenario.compression) for _, value in section)
    if not scenario.schedule.averages_exactly or lossy or not scenario.lockstep or scenario.mesh.shards == 1:
        raise NotApplicable("it needs several shards in lockstep, and no lossy codec, compressor or schedule")
    changes = {"mesh.replicas": scenario.workers, "mesh.shards": 1}
    if case.method.averages_exactly:
        deviation = case.measure_deviation(case.train(changes), changes)
    else:  # with more replicas, each would compress another gradient
        effects = _try_each(case.list_stacks(), measure_shard_effect)
        deviation = max((effect.deviation for effect in effects if effect.is_fault), default=0.0)
        if not deviation and any(effect.deviation for effect in effects):
            raise NotApplicable(
                "the updates differ from those without shards, as they may only if each shard compresses its rows"
            )
    if deviation:
        return (
            f"the updates differ by {deviation:.2%} from those without shards; sum a matrix's statistics over "
            "worker.mesh.shards and take its size from stack.shape, or pass skip=['sharding'] if this is intended"
        )
    return None


def _check_overlap(case: Case) -> str | None:
    if case.scenario.mesh.replicas == 1:
        raise NotApplicable
    stacks = [repeat_stack(a) for a in case.list_stacks()]
    obstacles = {a: obstacle for a in stacks if (obstacle := find_smallest_batch(a).obstacle)}
    overlapped = [a for a in stacks if a not in obstacles]
    if any(_try_each(overlapped, lambda a: couples_batches(a, case.scenario.steps))):
        return (
            "the update of a parameter depends on others of its stack, so overlapping it with the backward pass would "
            "change it; reduce only over each parameter's own dimensions, or let `count_smallest_batch` return "
            "len(stack.names)"
        )
    if obstacles:
        raise NotApplicable(f"it waits for a whole stack's gradients, because {next(iter(obstacles.values()))}")
    return None


def _try_each[T](stacks: Sequence[Assignment], measure: Callable[[Assignment], T]) -> list[T]:
    try:
        return [measure(a) for a in stacks]
    except Exception as error:  # Training is checked first, so the optimizer needs something that only it provides.
        raise NotApplicable(f"the update does not run on random gradients: {error}") from None


def _check_stacked(case: Case) -> str | None:
    changes = {"engine.name": "stacked"}
    if not (case.scenario.lockstep and case.vary(changes).lockstep):
        raise NotApplicable
    if names := list_per_worker_methods(case.scenario):
        raise NotApplicable(f"{', '.join(names)} runs per worker without `supports_stacking = True`")
    stacked = case.train(changes)
    advice = "index and reduce dimensions from the end, or remove `supports_stacking`"
    if stacked.payloads != case.trained.payloads:
        return f"the messages differ from those of the inline engine; {advice}"
    if deviation := case.measure_deviation(stacked, changes):
        return f"the updates differ by {deviation:.2%} from those of the inline engine; {advice}"
    return None


def _check_ray(case: Case) -> str | None:
    changes = {"engine.name": "ray", "engine.actors": min(2, case.scenario.workers)}
    if differing := case.compare(case.record("ray", changes)):
        return f"Ray actors gave other {differing} than one process; {_STATE_ADVICE}"
    return None


#: In the order in which they run, so that a fault is reported by the most specific check.
CHECKS: dict[str, Callable[[Case], str | None]] = {
    "messages": _check_messages,
    "training": _check_training,
    "repeat": _check_repeat,
    "replicas": _check_replicas,
    "bytes": _check_bytes,
    "resume": _check_resume,
    "retime": _check_retime,
    "sharding": _check_sharding,
    "overlap": _check_overlap,
    "stacked": _check_stacked,
    "ray": _check_ray,
    "plan": _check_plan,
}
