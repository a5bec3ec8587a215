"""``check_method``: small scenarios around one method, on which the invariants are checked."""

from __future__ import annotations

import inspect
import io
from collections.abc import Collection, Mapping, Sequence
from contextlib import redirect_stderr
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from simdist._src.base.errors import InputError, RunError
from simdist._src.base.settings.registry import reject_during_import
from simdist._src.base.user_frames import describe_error
from simdist._src.frontend.checks.invariants import CHECKS, ByteFormula, Case, NotApplicable
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.user_state import back_up_components, preserve_user_state
from simdist._src.training.aggregation import Aggregation
from simdist._src.training.optimizers import Rule
from simdist._src.training.schedules import Schedule
from simdist._src.worker.codecs import Codec

#: The scenario key of each kind of method.
_KEYS: dict[type[Any], str] = {
    Rule: "optimizer",
    Codec: "wire.grads",
    Aggregation: "compression.replicas",
    Schedule: "schedule",
}
#: (replicas, shards). Three shards do not divide the model's rows, so the last one is padded.
_MESHES = ((4, 1), (2, 3))
_MIN_STEPS, _MAX_STEPS = 4, 200
#: The length of the run that shows a period or a start-up which the method does not declare.
_LONG_STEPS = 256
_BASE = {
    "name": "check",
    "workload": {
        "name": "byte_gpt",
        "width": 16,
        "depth": 1,
        "heads": 2,
        "context": 16,
        "batch": 2,
        "validation_batches": 1,
    },
    "optimizer": {"name": "sgd", "lr": 0.05, "momentum": 0.0},
    "engine": {"threads": 1},
}


class CheckFailed(RunError, AssertionError):
    """A method that violates an invariant. ``check`` is the name of the check that found it."""

    check = ""


@dataclass
class CheckReport:
    """What :func:`check_method` verified. Printing it gives a summary.

    Attributes:
        method: the name of the method's class.
        passed: for each check, the meshes (replicas, shards) on which it passed.
        skipped: the reason for each default mesh that was left out, and for each check that ran on no mesh.
    """

    method: str
    passed: dict[str, list[tuple[int, int]]] = field(default_factory=dict)
    skipped: dict[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        skipped = (f"  not checked: {name} ({reason})" for name, reason in self.skipped.items())
        return "\n".join([f"{self.method} passed: {', '.join(self.passed)}", *skipped])


@preserve_user_state()
def check_method(
    method: Rule | Codec | Aggregation | Schedule | Scenario,
    settings: Mapping[str, Any] | None = None,
    *,
    meshes: Sequence[tuple[int, int]] | None = None,
    sent_bytes: ByteFormula | None = None,
    ray: bool = False,
    skip: Collection[str] = (),
) -> CheckReport:
    """Train a tiny decoder with a method for a few steps, and check the invariants that simdist's results rely on.

    The checks are listed in docs/extension_reference.md#checks. They do not show that the method is the paper's.
    Only ``sent_bytes`` verifies how much is sent, and behavior that begins after a warm-up needs more ``steps``.

    Args:
        method: an instance of a class that is defined at the top level of a file. A codec is used as ``wire.grads``,
            and a compressor on every axis in its ``axes``. A whole scenario keeps its model, mesh and steps.
        settings: overrides by dotted key. By default, the optimizer is plain SGD, and ``steps`` covers two cycles of
            the schedule and the optimizer, within 4 to 200. A plan's steady step is compared with a run of 256
            steps, or of ``steps`` if that is set.
        meshes: pairs of (replicas, shards). The default is the mesh in ``settings``, or else those of (4, 1) and
            (2, 3) that the method accepts.
        sent_bytes: a closed form for the bytes that all workers send in the whole run. It receives the scenario and
            the shapes of the model's tensors by name.
        ray: whether to also compare with two Ray actors, which take several seconds to start.
        skip: names of checks to leave out, such as ``sharding`` for an optimizer that works on each shard by design.

    Raises:
        CheckFailed: an ``AssertionError`` that names the check, the mesh and the likely cause.
        InputError: if an argument is invalid, or the method rejects one of ``meshes`` or all default meshes.
    """
    reject_during_import("check_method()")
    if unknown := sorted({*skip} - CHECKS.keys()):
        raise InputError(f"skip: got {skip if isinstance(skip, str) else unknown!r}; expected a list of {[*CHECKS]}")
    if meshes is not None and not (meshes and all(isinstance(mesh, Sequence) and len(mesh) == 2 for mesh in meshes)):
        raise InputError(f"meshes: got {meshes!r}; expected pairs of (replicas, shards), such as [(4, 1), (2, 2)]")
    back_up_components(method)
    given = dict(settings or {})
    whole = isinstance(method, Scenario)
    base = method if isinstance(method, Scenario) else Scenario.from_dict(_BASE)
    changes = given if whole else {**_place_method(method), **given}
    has_mesh = whole or any(key.partition(".")[0] == "mesh" for key in given)
    sizes: Sequence[tuple[int, ...]] = meshes or (() if has_mesh else _MESHES)
    left_out = {*skip, *([] if ray else ["ray"])}
    report, rejections = CheckReport(type(method).__name__), []
    for size in sizes or [()]:
        with TemporaryDirectory(prefix="check-method-") as folder:
            try:
                scenario = override(base, changes | dict(zip(("mesh.replicas", "mesh.shards"), size, strict=False)))
                long_steps = scenario.steps
                if not whole and "steps" not in given:
                    scenario = override(scenario, {"steps": _count_steps(scenario)})
                    long_steps = 0 if "plan" in report.passed else _LONG_STEPS  # one mesh shows the pattern
                case = Case(scenario, method, Path(folder), sent_bytes, long_steps)
            except InputError as error:
                rejections.append(error)
                if sizes is not _MESHES or len(rejections) == len(sizes):
                    raise rejections[0] from rejections[0].__cause__
                report.skipped[f"mesh {size}"] = str(error)
                continue
            for name in CHECKS:
                if name not in left_out:
                    _run_check(name, case, report)
            report.skipped |= case.skipped
    report.skipped = {name: reason for name, reason in report.skipped.items() if name not in report.passed}
    return report


def _place_method(method: Any) -> dict[str, Any]:
    """Return the overrides that make a scenario use ``method``."""
    if isinstance(method, Aggregation):
        return {f"compression.{axis}": method for axis in method.axes if axis == "replicas" or not method.whole}
    for kind, key in _KEYS.items():
        if isinstance(method, kind):
            return {key: method}
    example = f", such as {method.__name__}(...)" if inspect.isclass(method) and issubclass(method, (*_KEYS,)) else ""
    raise InputError(
        f"method: got {method!r}; expected an instance of Rule, Codec, Compression, Aggregation or Schedule{example}. "
        "For a torch.optim class, pass a Scenario with optimizer={'name': CLASS, 'lr': ...}"
    )


def _count_steps(scenario: Scenario) -> int:
    cycle = max(scenario.schedule.cycle, scenario.optimizer.cycle)
    return min(max(2 * cycle, _MIN_STEPS), _MAX_STEPS)


def _run_check(name: str, case: Case, report: CheckReport) -> None:
    mesh, cause = case.scenario.mesh, None
    try:
        with redirect_stderr(io.StringIO()):  # Notes on these small scenarios do not concern the user.
            problem = CHECKS[name](case)
    except NotApplicable as reason:
        if str(reason):
            report.skipped[name] = str(reason)
        return
    except Exception as error:  # User code can raise anything.
        text = describe_error(error)
        # Advice on resuming does not apply to a temporary folder.
        problem, cause = "\n".join(line for line in text.splitlines() if str(case.folder) not in line) or text, error
    if problem:
        where = f"replicas={mesh.replicas}, shards={mesh.shards}"
        failure = CheckFailed(f"{report.method} failed the check {name!r} with {where}: {problem}")
        failure.check = name
        raise failure from cause
    report.passed.setdefault(name, []).append((mesh.replicas, mesh.shards))
