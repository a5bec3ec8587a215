"""The user's code as an input of a run: what ``environment.json`` records of it, and whether it has changed since.

Each class or function that a scenario names is hashed with its dependencies (:mod:`simdist._src.runs.dependency_hash`),
as they were when the command or Python call began. What the runs themselves modify, such as a counter or a cache, keeps
that first hash. A file's source (:mod:`simdist._src.runs.code_hash`) also counts, because it may not have been imported
yet.
"""

from __future__ import annotations

import platform
import sys
import threading
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any
from weakref import WeakKeyDictionary

import torch

from simdist import __version__
from simdist._src.base.errors import join_first
from simdist._src.base.settings.registry import MAIN, find_loaded_files, find_main_file
from simdist._src.models.user_objects.module_isolation import return_objects
from simdist._src.runs.code_hash import Reference, find_references, hash_user_code
from simdist._src.runs.dependency_hash import STATE, VALUE, find_packages, hash_dependencies, is_user_namespace

#: The hashes of one definition's dependencies, by name.
Hashes = dict[str, str]


class _Pinned(threading.local):
    """The hashes and values that hold until the outermost :func:`watch_user_code` ends, or None outside it."""

    hashes: dict[Reference, Hashes] | None = None
    values: dict[Hashable, Any] | None = None


_pinned = _Pinned()
#: For each dependency that runs have modified: the hash that they left, and the one that they found. None is absent.
_modified: WeakKeyDictionary[ModuleType, dict[str, tuple[str | None, str | None]]] = WeakKeyDictionary()


@contextmanager
def watch_user_code(known: Mapping[Reference, Hashes] = {}) -> Iterator[None]:
    """Attribute changes to the code that :func:`pin_user_code` has hashed within this context to the runs.

    Args:
        known: the driver's hashes of definitions that this process only has copies of.
    """
    if _pinned.hashes is not None:
        yield
        return
    pinned = _pinned.hashes = dict(known)
    _pinned.values = {}
    try:
        yield
    finally:
        _pinned.hashes = None
        _pinned.values = None
        for reference, before in pinned.items():
            if module := _find_module(reference):
                _modified.setdefault(module, {}).update(_find_modified(module, reference, before))


def pin_user_code(scenario: Mapping[str, Any]) -> dict[Reference, Hashes]:
    """Return the hashes of the loaded definitions that a scenario names. Call this before any of their code runs."""
    pinned = {} if _pinned.hashes is None else _pinned.hashes
    references = find_references(scenario)
    for reference in references:
        if reference not in pinned and (module := _find_module(reference)):
            hashes: dict[str, str | None] = dict(_hash(module, reference))
            for name, (left, found) in _modified.get(module, {}).items():
                if hashes.get(name) == left:
                    hashes[name] = found
            pinned[reference] = {name: digest for name, digest in hashes.items() if digest is not None}
    return {reference: pinned[reference] for reference in references if reference in pinned}


def pin_value[T](key: Hashable, find: Callable[[], T]) -> T:
    """Return ``find()``, or what it has returned for ``key`` since the outermost :func:`watch_user_code` began."""
    values = {} if _pinned.values is None else _pinned.values
    if key not in values:
        values[key] = find()
    found: T = values[key]
    return found


def list_reached_packages(scenario: Mapping[str, Any]) -> set[str]:
    """Return the top-level packages that the loaded definitions of a scenario refer to."""
    packages: set[str] = set()
    for reference in find_references(scenario):
        if module := _find_module(reference):
            packages |= pin_value(reference, partial(find_packages, module, reference.name))
    return packages


def describe_user_code(scenario: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of ``environment.json`` that identify the user's code in a scenario."""
    entries: dict[str, Any] = {"own_code": hash_user_code(scenario)}
    if hashes := {reference.key: found for reference, found in pin_user_code(scenario).items()}:
        entries["dependencies"] = {"versions": _describe_versions(), "hashes": hashes}
    return entries


def list_modified(scenario: Mapping[str, Any]) -> list[str]:
    """Return the names of the dependencies that runs have modified since they were pinned."""
    names: set[str] = set()
    for reference, before in pin_user_code(scenario).items():
        if module := _find_module(reference):
            names.update(_find_modified(module, reference, before))
    return sorted(names)


@dataclass
class CodeChanges:
    """How the user's code differs from that of a stored run.

    Attributes:
        certain: for each changed definition, the dependencies that differ; none if only its source is known to differ.
        doubts: a sentence for each difference that may not be the user's doing, or that cannot be checked.
    """

    certain: dict[str, list[str]] = field(default_factory=dict)
    doubts: list[str] = field(default_factory=list)

    def describe(self, key: str) -> str:
        """Describe the change of the definition ``key``."""
        names = self.certain[key]
        return f"{key} has changed" + (f" in {join_first(names, 3)}" if names else "")


def compare_user_code(environment: Mapping[str, Any], scenario: Mapping[str, Any]) -> CodeChanges:
    """Compare the user's code in ``scenario`` with that of the run whose ``environment.json`` is given."""
    changes = CodeChanges()
    stored = environment.get("dependencies", {})
    same_versions = stored.get("versions") == _describe_versions()
    stored_hashes = stored.get("hashes", {})
    stored_sources = environment.get("own_code", {})
    sources = hash_user_code(scenario)
    current = pin_user_code(scenario)
    unrecorded = []
    for reference in find_references(scenario):
        key = reference.key
        before = stored_hashes.get(key)
        now = current.get(reference)
        in_notebook = reference.source == MAIN
        edited = key in sources and stored_sources.get(key, sources[key]) != sources[key]
        if edited and not (in_notebook and before and same_versions):
            changes.certain[key] = []
        elif before and now:
            differing = [name for name in before if now.get(name, before[name]) != before[name]]
            # Names come and go because their holder has changed, which is the better explanation.
            differing = differing or sorted(before.keys() ^ now.keys())
            modified = environment.get("modified_by_run", ())
            reasons = {
                name: "runs modify it"
                if name in modified
                else _explain_instability(reference, before.get(name), now.get(name), same_versions)
                for name in differing
            }
            if certain := [name for name, reason in reasons.items() if not reason]:
                changes.certain[key] = certain
            elif reasons:
                listed = join_first([f"{name} ({reason})" for name, reason in reasons.items()], 3)
                changes.doubts.append(f"{key} now has another value of {listed}")
        elif now and in_notebook:
            unrecorded.append(key)
    if unrecorded:
        changes.doubts.append(
            f"the release that stored the results did not record the globals of {', '.join(unrecorded)}"
        )
    return changes


def _explain_instability(reference: Reference, before: str | None, now: str | None, same_versions: bool) -> str:
    """Return why a dependency's hash can differ although the user changed nothing, or "" if it cannot."""
    kinds = {str(digest).partition(":")[0] for digest in (before, now)}
    if not same_versions and kinds != {VALUE}:
        return "its hash depends on the versions of Python, torch and simdist"
    # The source of a file is compared too, so a tensor that differs may only be an unseeded draw.
    if reference.source != MAIN and STATE in kinds:
        return "each import can draw different values"
    return ""


def _find_module(reference: Reference) -> ModuleType | None:
    """Return the user's module that has a definition. Nothing is imported, since a workload seeds its own imports."""
    module = sys.modules.get(reference.source)
    if reference.source.endswith(".py"):
        is_script = Path(reference.source) == find_main_file()
        module = sys.modules[MAIN] if is_script else find_loaded_files().get(reference.source)
    namespace = getattr(module, "__dict__", {})
    return module if reference.name in namespace and is_user_namespace(namespace) else None


def _hash(module: ModuleType, reference: Reference) -> Hashes:
    return_objects()  # a task may have given the user's modules its own state
    return hash_dependencies(module, reference.name)


def _find_modified(
    module: ModuleType, reference: Reference, before: Hashes
) -> dict[str, tuple[str | None, str | None]]:
    now = _hash(module, reference)
    return {name: (now.get(name), before.get(name)) for name in {*now, *before} if now.get(name) != before.get(name)}


def _describe_versions() -> str:
    python = f"Python {platform.python_version()}{' -O' * sys.flags.optimize}"
    return f"{python}, torch {torch.__version__}, simdist {__version__}"
