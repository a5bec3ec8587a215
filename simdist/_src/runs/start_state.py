"""What a process has built before its first step, and whether two processes have built the same.

Equal settings do not ensure that. A name or a path can lead to other weights on another node, and another version of a
library can initialize or compute differently.

Weights must be bitwise equal, or equal up to rounding if the processors differ. A model function that does not repeat
its own weights gets only a warning. A library counts if it defines a layer or a method that the scenario names, or if
the user's functions call it and it uses torch or NumPy.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache, partial
from importlib import import_module, metadata
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor

from simdist._src.base.errors import InputError, join_first
from simdist._src.base.machine.numerics_fingerprint import (
    VERSIONS,
    NumericsFingerprint,
    describe_mismatches,
    get_fingerprint,
)
from simdist._src.base.settings import is_built_in
from simdist._src.models.config_snapshots import list_differences
from simdist._src.models.rng import checksum, seed_global_rngs
from simdist._src.models.workload import Task
from simdist._src.runs.code_hash import find_references
from simdist._src.runs.dependency_hash import is_user_namespace
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.stored_models import (
    attach_commits,
    describe_model,
    get_commits,
    list_hub_models,
    list_model_libraries,
)
from simdist._src.runs.user_code import list_reached_packages, pin_value
from simdist._src.runs.user_state import is_built_again

#: The most elements of a tensor that are compared up to rounding.
_SAMPLE_SIZE = 4096
#: The relative error that another processor may cause in a float32 initialization, such as an orthogonal one.
_ROUNDING = 1e-4


@dataclass(frozen=True)
class StartState:
    """The model that one process has built, and the libraries that it computes with.

    Attributes:
        place: the process or its node, for messages.
        weights: a summary of each initial parameter, by name (see :func:`_summarize`).
        buffers: the same for buffers, by name and shape. Some models create or extend them at their first use.
        libraries: versions by import name, other than those that every run compares.
        arithmetic: what determines the rounding there.
        config: the resolved configuration of a ``transformers`` model.
        commits: the commit of each model or tokenizer from huggingface.co.
        may_be_cached: whether the user's code has built the model before in that process, and may have kept parts.
    """

    place: str
    weights: Mapping[str, str]
    buffers: Mapping[str, str]
    libraries: Mapping[str, str]
    arithmetic: NumericsFingerprint
    config: Mapping[str, Any] = field(default_factory=dict)
    commits: Mapping[str, str] = field(default_factory=dict)
    may_be_cached: bool = False

    def to_environment(self) -> dict[str, Any]:
        """Return the entries of ``environment.json``."""
        entries = {"libraries": dict(self.libraries), "initial": {"weights": self.weights, "buffers": self.buffers}}
        return entries | {"initial_arithmetic": self.arithmetic}

    @classmethod
    def from_environment(cls, environment: Mapping[str, Any]) -> StartState | None:
        """Return the start of a stored run, or None if its release did not record it."""
        if not (initial := environment.get("initial")):
            return None
        weights = initial.get("weights", {})
        buffers = initial.get("buffers", {})
        libraries = environment.get("libraries", {})
        commits = environment.get("model", {}).get("commits", {})
        arithmetic = environment.get("initial_arithmetic", environment.get("arithmetic", {}))
        return cls("its start", weights, buffers, libraries, arithmetic, commits=commits)

    def list_changed(self, other: StartState) -> list[str]:
        """Return the tensors that ``other`` has with other values. Between processors, rounding does not count."""
        is_exact = self.arithmetic == other.arithmetic
        pairs = {name: (self.weights.get(name), other.weights.get(name)) for name in {**self.weights, **other.weights}}
        pairs |= {name: (buffer, other.buffers[name]) for name, buffer in self.buffers.items() if name in other.buffers}
        return [
            name for name, (ours, theirs) in pairs.items() if not (ours and theirs and _match(ours, theirs, is_exact))
        ]


def describe_start(scenario: Scenario, task: Task, place: str) -> StartState:
    """Return the start of ``task``, which this process has built from ``scenario``, and not yet trained."""
    # A custom task that draws from the global generators must still give its workers the same numbers.
    with seed_global_rngs("start"):
        weights = {name: _summarize(x) for name, x in _iter_initial(scenario, task)}
        buffers = {f"{name}{[*x.shape]}": _summarize(x) for name, x in {**task.constants(), **task.buffers()}.items()}
    config = describe_model(scenario).get("model", {}).get("config", {})
    libraries = find_versions(list_libraries(scenario, task.list_classes()))
    commits = get_commits(scenario)
    return StartState(place, weights, buffers, libraries, get_fingerprint(), config, commits, is_built_again(scenario))


def describe_other_versions(*places: tuple[str, Mapping[str, str]]) -> str:
    """Describe the libraries that all named places have, but in different versions, or return an empty string."""
    shared = {name: name for name in places[0][1] if all(name in versions for _, versions in places)}
    return describe_mismatches(places, shared)


def check_libraries(expected: tuple[str, Mapping[str, str]], place: str) -> None:
    """Raise InputError if this process, at ``place``, has other versions than the ``expected`` place and versions."""
    if mismatch := describe_other_versions(expected, (place, find_versions(expected[1]))):
        raise InputError(f"got libraries whose versions differ: {mismatch}; expected the same versions everywhere")


def check_start(expected: StartState, own: StartState, build_again: Callable[[], StartState]) -> str:
    """Compare this process's start with another's, and return a warning if the model's code is not repeatable.

    Args:
        build_again: returns the start of a second model, which tells such code from other inputs.

    Raises:
        InputError: if the libraries, the model's configuration or its repeatable weights differ.
    """
    check_libraries((expected.place, expected.libraries), own.place)
    if differences := [*list_differences(expected.config, own.config)]:
        raise InputError(
            f"workload.model: got another configuration on {own.place} than on {expected.place}, which has "
            f"{join_first(differences, 3)}; expected the same model files everywhere"
        )
    if not (changed := expected.list_changed(own)):
        return ""
    unstable = {*changed} if own.may_be_cached or expected.may_be_cached else {*own.list_changed(build_again())}
    if stable := [repr(name) for name in changed if name not in unstable]:
        raise InputError(
            f"workload: got other initial weights on {own.place} than on {expected.place}, in {join_first(stable, 3)}; "
            "expected the same everywhere. Look for a model's folder, a checkpoint or a cache that differs between them"
        )
    return (
        f"warning: workload.model: {changed[0]!r} starts from other values on {own.place} than on {expected.place}, so "
        "this run cannot be reproduced on another engine; expected a function that gives the same weights in every "
        "call: draw from torch's generator, and load a cached part under torch.random.fork_rng()"
    )


def review_resumed_start(stored: StartState, own: StartState) -> Iterator[str]:
    """Yield warnings about what has changed since a run started. Its checkpoint replaces the parameters."""
    if mismatch := describe_other_versions((stored.place, stored.libraries), ("resuming", own.libraries)):
        yield f"warning: this run's libraries have changed ({mismatch}), so its results may differ from here on"
    if changed := [repr(name) for name in stored.list_changed(own)]:
        yield (
            f"warning: the workload now gives other initial values for {join_first(changed, 3)} than when the run "
            "started; whatever the checkpoint does not hold, such as a constant buffer, takes the new values"
        )


def pin_commits(scenario: Scenario) -> Scenario:
    """Return ``scenario`` with a commit for each model from huggingface.co. A command resolves each revision once."""
    commits = dict(get_commits(scenario))
    for name, revision in list_hub_models(scenario).items():
        from simdist._src.models.hugging_face import resolve_commit  # which other workloads do not load

        # Without a commit, loading the model explains why it is out of reach.
        if name not in commits and (commit := pin_value((name, revision), partial(resolve_commit, name, revision))):
            commits[name] = commit
    return attach_commits(scenario, commits)


def check_commits(commits: Mapping[str, str], place: str) -> None:
    """Raise InputError if this process, at ``place``, can neither find nor download one of the pinned commits."""
    for name, commit in commits.items():
        from simdist._src.models.hugging_face import resolve_commit

        if resolve_commit(name, commit) is None:
            raise InputError(
                f"workload: got {name!r} at commit {commit}, which {place} neither has in its cache nor can download; "
                f"expected `hf download {name} --revision {commit}` there, or access to huggingface.co"
            )


def _iter_initial(scenario: Scenario, task: Task) -> Iterator[tuple[str, Tensor]]:
    """Yield the initial parameters, without holding a large model as a whole."""
    specs = [spec for unit in task.units for spec in unit.params]
    if task.draws_initial and is_built_in(scenario.workload):
        # All follow from the seed in the same way, and drawing them takes as long as starting the workers.
        specs = [spec for spec in specs if spec.role == "matrix"][:1]
    elif not task.shares_module:
        return iter(task.initial().items())
    return ((spec.name, task.read_initial(spec)) for spec in specs)


def _summarize(x: Tensor) -> str:
    """Return the checksum of a tensor, a projection of a sample of it, and how far rounding may move the latter."""
    if x.is_meta or x.layout != torch.strided or not (x.is_floating_point() and x.numel()):
        return f"{checksum(x):08x} nan 0"
    sample = x.detach().reshape(-1)[:: -(-x.numel() // _SAMPLE_SIZE)].to("cpu", torch.float64).numpy()
    sample = np.where(np.abs(sample) < 1e30, sample, 0.0)  # masks hold infinities or the lowest number
    # Unlike a sum, this changes if the same values are drawn in another order.
    projection = (sample * np.cos(np.arange(len(sample)))).sum()
    tolerance = max(_ROUNDING, torch.finfo(x.dtype).eps) * np.sqrt(np.square(sample).sum())
    return f"{checksum(x):08x} {projection:.8g} {tolerance:.2g}"


def _match(one: str, other: str, is_exact: bool) -> bool:
    own_checksum, own_projection, tolerance = one.split()
    other_checksum, other_projection, _ = other.split()
    is_close = abs(float(own_projection) - float(other_projection)) <= float(tolerance)
    return own_checksum == other_checksum or (is_close and not is_exact)


def list_libraries(scenario: Scenario, classes: Iterable[type] = ()) -> list[str]:
    """Return the packages that define the ``classes`` or a named method, or that the user's code computes with."""
    plain = scenario.to_dict()
    modules = {base.__module__ for kind in classes for base in kind.__mro__}
    modules |= {reference.source for reference in find_references(plain) if not reference.source.endswith(".py")}
    packages = {module.partition(".")[0] for module in modules} | list_model_libraries(scenario)
    reached = list_reached_packages(plain) - packages - VERSIONS.keys() - sys.stdlib_module_names
    return sorted((packages | {*filter(_uses_arrays, reached)}) - VERSIONS.keys() - sys.stdlib_module_names)


def _uses_arrays(package: str) -> bool:
    """Return whether a package has imported torch or NumPy, unlike one for progress bars or logging."""
    modules = (module for name, module in [*sys.modules.items()] if name.partition(".")[0] == package)
    values = (x for module in modules for x in [*getattr(module, "__dict__", {}).values()])
    return any(type(x) is ModuleType and x.__name__.partition(".")[0] in ("torch", "numpy") for x in values)


def find_versions(packages: Iterable[str]) -> dict[str, str]:
    """Return the version of each package that has one here, without a build's local tag such as ``+cpu``."""
    return {name: version.partition("+")[0] for name in packages if (version := _find_version(name))}


def _find_version(package: str) -> str | None:
    try:
        module = import_module(package)
    except Exception:  # a missing or broken package is reported where it is needed
        return None
    if isinstance(version := getattr(module, "__version__", None), str):
        return version
    if not getattr(module, "__file__", None) or is_user_namespace(vars(module)):  # the user's code is hashed instead
        return None
    return _find_installed_version(package)


@cache
def _find_installed_version(package: str) -> str | None:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:  # the distribution has another name, and searching for it takes a second
        return next(map(metadata.version, metadata.packages_distributions().get(package, ())), None)
