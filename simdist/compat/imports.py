"""Import hook that keeps the module paths and names of earlier releases importable, with a deprecation warning."""

from __future__ import annotations

import importlib
import sys
import warnings
from functools import partial, reduce
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any

from simdist.compat.legacy_mixins import RESTORED_CLASSES, restore_classes
from simdist.compat.moved_modules import MOVED_MODULES
from simdist.compat.renamed_names import RENAMED_NAMES

#: Paths for which release 2592e72 already issued a FutureWarning. Every other alias issues a DeprecationWarning.
_LONG_DEPRECATED = """
    arithmetic assembly checkpointing cli codec_profiles combinations communication.trace compression device_sheets
    devices differing effects execution explaining going_on interrupting limits link_rates listing loading lockstep_run
    lognormal neighbours own_folders plan_command planned planned_memory printing profiles recorded resuming retiming
    running sections side_by_side sizes stragglers sweep_command sweeping trust useful_work utilisation varied_tables
    workloads.corpus workloads.datasets yaml_text
"""
#: Releases had the generator of the reference pages among the commands. It is now with the docs, in a wheel or a clone.
_GENERATOR_PREFIX = "simdist.commands.reference"
_GENERATOR_FOLDERS = [str(root / "docs" / "generator") for root in Path(__file__).parents[1:3]]


def install_import_hook() -> None:
    """Make old module paths and names importable."""
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        # The default finder would load a second copy of a moved package's modules, so this one goes first.
        sys.meta_path.insert(0, _Finder())
        for name, module in sys.modules.copy().items():
            if name.partition(".")[0] == "simdist":
                _serve_old_names(module)


def resolve_module(path: str) -> str:
    """Return the current path of a module, following any number of moves."""
    prefix = path
    while prefix:
        if prefix in MOVED_MODULES:
            return resolve_module(MOVED_MODULES[prefix] + path.removeprefix(prefix))
        prefix = prefix.rpartition(".")[0]
    return path


def _warn(old: str, message: str) -> None:
    """Warn with ``message`` about the deprecated dotted name ``old``, at the line of user code that accessed it."""
    frame = sys._getframe()
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in ("importlib", "simdist"):
        frame = frame.f_back
    visible = any(f"{old}.".startswith(f"simdist.{path}.") for path in _LONG_DEPRECATED.split())
    warnings.warn_explicit(
        f"{old} {message}",
        FutureWarning if visible else DeprecationWarning,
        frame.f_code.co_filename,
        frame.f_lineno,
        frame.f_globals.get("__name__", "<unknown>"),
        frame.f_globals.setdefault("__warningregistry__", {}),
    )


def _get_attribute(path: str, fallback: Any, name: str) -> Any:
    """Resolve a renamed attribute of the module ``path``, else call ``fallback``, its original ``__getattr__``."""
    old = f"{path}.{name}"
    if location := RENAMED_NAMES.get(path, {}).get(name):
        module, _, attribute = location.rpartition(":")
        module = resolve_module(module or path)
        adapter = module.startswith("simdist.compat.")
        _warn(old, "is deprecated; see docs/upgrading.md" if adapter else f"is now {module}.{attribute}")
        return reduce(getattr, attribute.split("."), importlib.import_module(module))
    if old in MOVED_MODULES:
        return importlib.import_module(old)
    if fallback is not None:
        return fallback(name)
    raise AttributeError(f"module {path!r} has no attribute {name!r}")


def _serve_old_names(module: ModuleType) -> None:
    namespace = vars(module)
    namespace["__getattr__"] = partial(_get_attribute, module.__name__, namespace.get("__getattr__"))


class _Finder:
    """Import finder for moved modules and renamed names. It avoids ``importlib.abc``, which is slow to import."""

    def __init__(self) -> None:
        self._parents = {path.rpartition(".")[0] for path in MOVED_MODULES}
        self._adapted = {*self._parents, *RENAMED_NAMES, *RESTORED_CLASSES}

    def find_spec(self, fullname: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if not fullname.startswith("simdist."):
            return None
        loader: Any
        if (current := resolve_module(fullname)) != fullname:
            from importlib.util import find_spec

            if current not in sys.modules and find_spec(current) is None:
                return None
            loader = _AliasLoader()
            return ModuleSpec(fullname, loader, is_package=fullname in self._parents)
        is_generator = fullname.startswith(_GENERATOR_PREFIX)
        folders = [*path, *_GENERATOR_FOLDERS] if is_generator else path
        if (is_generator or fullname in self._adapted) and (spec := PathFinder.find_spec(fullname, folders)):
            loader = _OldNamesLoader(spec.loader)
            spec.loader = loader
            return spec
        return None


class _AliasLoader:
    """Import loader that makes a moved module importable under its deprecated path."""

    def create_module(self, spec: ModuleSpec) -> None:
        """Use the default module object."""

    def exec_module(self, module: ModuleType) -> None:
        old, new = module.__name__, resolve_module(module.__name__)
        if not hasattr(module, "__path__"):
            _warn(old, f"is now {new}")
            sys.modules[old] = importlib.import_module(new)
            return

        # A package whose modules moved separately stays a proxy. Python binds each submodule on its parent, which
        # would otherwise overwrite attributes of the current package.
        def forward(name: str) -> Any:
            if name.startswith("__") and name != "__all__":
                raise AttributeError(name)
            value = getattr(importlib.import_module(new), name)
            _warn(old, f"is now {new}")
            return value

        vars(module)["__getattr__"] = partial(_get_attribute, old, forward)


class _OldNamesLoader:
    """Wrapper around a module's loader that adds old names and class members after the module has run."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        restore_classes(module)
        _serve_old_names(module)
