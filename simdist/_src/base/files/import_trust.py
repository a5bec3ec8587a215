"""Restrictions on importing code that a saved scenario (a run's configuration file) references.

Scenarios refer to classes and functions by import path, and importing a module runs it. Every import by name therefore
calls :func:`check_import_allowed` first. Code referenced from Python or on the command line is trusted. A saved
scenario may come from someone else, so commands that load one activate a policy:

- :func:`block_scenario_imports` blocks all code that only the scenario references (``report``, ``retime``, ``check``).
- :func:`block_bundled_imports` requires ``--trust`` for code in the scenario's folder (``run``, ``resume``, ``sweep``,
  ...).
"""

from __future__ import annotations

import glob
import importlib.util
import os
import pkgutil
import shlex
import site
import sys
import sysconfig
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.files.entry_points import is_entry_point_for, list_entry_points
from simdist._src.base.files.folder_format import find_ladder


class UntrustedCodeError(InputError):
    """A saved scenario references code that runs only with ``--trust``."""


@dataclass(frozen=True)
class ImportPolicy:
    """An import policy for code that a saved scenario references.

    Attributes:
        allowed: modules and files that the user specified explicitly, which are always allowed. ``.NAME`` stands for
            any other value, which may be the name of an entry point.
        blocked_folders: folders whose code is blocked; None blocks all code.
        blocked: the import paths and URLs blocked so far.
    """

    allowed: frozenset[str]
    blocked_folders: tuple[Path, ...] | None = None
    blocked: list[str] = field(default_factory=list)


_gate: ContextVar[ImportPolicy | None] = ContextVar("gate", default=None)


def check_url_allowed(url: str) -> None:
    """Raise InputError if a read-only command such as ``report`` would fetch a URL from an untrusted saved config."""
    gate = _gate.get()
    if gate is not None and gate.blocked_folders is None:
        gate.blocked.append(url)
        raise InputError(f"got {url!r}, which a read-only command does not fetch; expected --trust to allow it")


def check_import_allowed(where: str, path: str, *, called: bool = False) -> None:
    """Check that the active import policy allows a module or file to be imported.

    Args:
        where: the module name or Python file.
        path: the full import path, for messages.
        called: whether the path names a function that will be called. Installed packages are then blocked too, because
            paths such as ``subprocess:getoutput`` exist on every machine.

    Raises:
        InputError: if the policy blocks the import.
    """
    gate = _gate.get()
    if gate is None or _canonicalize(where) in gate.allowed:
        return
    if gate.blocked_folders is not None:
        locations = [location for file in _find_module_files(where) for location in _path_variants(file)]
        if not any(
            location.is_relative_to(folder) for location in locations for folder in gate.blocked_folders
        ) and not (called and _is_installed(where)):
            return
    if _is_loaded_by_entry_point(gate, where, path):
        return
    if path not in gate.blocked:
        gate.blocked.append(path)
    if gate.blocked_folders is None:
        raise InputError(
            f"got {path!r}, code that only the saved scenario references; read-only commands do not run such code. If "
            f"you trust it, specify it explicitly: --set {shlex.quote(f'KEY={path}')}"
        )
    raise InputError(f"got {path!r}, code that came with the scenario; expected --trust if you trust it")


def _is_loaded_by_entry_point(gate: ImportPolicy, where: str, path: str) -> bool:
    """Return whether ``path`` is the class of an entry point that the user named, and runs no further module."""
    for _, name, target in list_entry_points():
        if f".{name}" in gate.allowed and is_entry_point_for(name, path):
            if path == target:
                return True
            # A package may export the class from another module, but the saved scenario must not choose which.
            with suppress(Exception):  # The package can raise anything.
                pkgutil.resolve_name(target)
            if where in sys.modules:
                return True
    return False


def check_script_allowed(file: Path | None, directory: Path, args: Iterable[str], command: str) -> None:
    """Check that the active import policy allows a script to run with arguments that a saved scenario gives it.

    Only the user's own scripts pass: files below the working directory that are not installed. Many scripts execute
    configuration files, so neither ``directory`` nor an argument may lead into a blocked folder.

    Args:
        file: the script, or None for a module, which can be any installed program.
        directory: the script's working directory.
        command: the full command, for messages.

    Raises:
        InputError: if the policy blocks the script.
    """
    gate = _gate.get()
    if gate is None:
        return
    if file is not None and gate.blocked_folders is not None:
        words = [part for word in args for part in (word, word.partition("=")[2]) if part and "\0" not in part]
        used = [file, directory, *(directory / word for word in words if os.path.lexists(directory / word))]
        places = [place for path in used for place in _path_variants(path)]
        real, libraries = _path_variants(file)[1], [*_install_dirs(), Path(__file__).resolve().parents[3]]
        own = real.is_relative_to(Path.cwd().resolve()) and not any(map(real.is_relative_to, libraries))
        if own and not any(place.is_relative_to(folder) for place in places for folder in gate.blocked_folders):
            return
    gate.blocked.append(command)
    raise InputError(f"got {command!r}, a command that the saved run names; expected --trust if you trust it")


@contextmanager
def block_scenario_imports(asked: Any = ()) -> Iterator[ImportPolicy]:
    """Within the context, block imports of code named in a saved config, unless the user also named it in ``asked``.

    ``asked`` holds the values given on the command line.
    """
    with _activate(ImportPolicy(_collect_modules(asked))) as gate:
        yield gate


@contextmanager
def block_bundled_imports(source: str | Path, asked: Any = (), trusted: bool = False) -> Iterator[None]:
    """Block imports of code from a saved scenario's folder, or its enclosing sweep or study, within the context.

    Args:
        source: a YAML file, run folder or sweep folder. Any other path, such as a Python file, is trusted.
        asked: the user's command-line values, whose import paths are allowed.
        trusted: whether to allow all imports.

    Raises:
        UntrustedCodeError: if any import was blocked; the message lists all of them.
    """
    file = Path(source)
    if trusted or not (file.is_dir() or file.suffix.lower() in (".yaml", ".yml")):
        yield
        return
    gate = ImportPolicy(_collect_modules(asked), tuple(map(_find_enclosing_folder, _path_variants(file))))
    try:
        with _activate(gate):
            yield
    except InputError as error:
        if not gate.blocked:
            raise
        blocked = "\n".join(f"  {path}" for path in gate.blocked)
        raise UntrustedCodeError(
            f"got {str(source)!r}, which references code in its own folder or functions of installed packages, or a "
            f"script outside the working directory. This code would run:\n{blocked}\nexpected --trust: review the "
            "code, and add the flag if you trust it"
        ) from error


@contextmanager
def _activate(gate: ImportPolicy) -> Iterator[ImportPolicy]:
    token = _gate.set(gate)
    try:
        yield gate
    finally:
        _gate.reset(token)


def _canonicalize(where: str) -> str:
    """Resolve a ``.py`` path to its real path, and return a module name unchanged."""
    return os.path.realpath(where) if where.endswith(".py") else where


def _collect_modules(value: Any) -> frozenset[str]:
    """Collect the modules and files of all import paths in nested data, with or without trailing ``(settings)``."""
    if isinstance(value, str):
        return frozenset(
            _canonicalize(text.rpartition(":")[0]) if ":" in text else f".{text}"
            for text in (value, value.partition("(")[0])
        )
    if isinstance(value, Mapping):
        value = value.values()
    return frozenset().union(*map(_collect_modules, value)) if isinstance(value, Iterable) else frozenset()


def _path_variants(file: Path) -> tuple[Path, Path]:
    """Return a file's absolute path without and with symlinks resolved."""
    return Path(os.path.abspath(file)), Path(os.path.realpath(file))  # realpath also tolerates symlink loops.


#: Files that mark a folder of multiple runs, and the maximum depth of a run below it (reached in studies).
_MULTI_RUN_MARKERS, _MAX_RUN_DEPTH = ("sweep.yaml", "tuning.json", "study.yaml"), 3


def _find_enclosing_folder(file: Path) -> Path:
    """Return the outermost sweep or study folder that contains a saved scenario, or else the scenario's folder."""
    folder = file if file.is_dir() else file.parent
    enclosing = [
        parent
        for parent in [*folder.parents][:_MAX_RUN_DEPTH]
        if any((parent / name).is_file() for name in _MULTI_RUN_MARKERS)
    ]
    outermost = enclosing[-1] if enclosing else folder
    return find_ladder(outermost) or outermost


def _install_dirs() -> list[Path]:
    """Return the standard library and site-packages directories."""
    paths = sysconfig.get_paths()
    folders = [Path(paths[key]).resolve() for key in ("stdlib", "platstdlib", "purelib", "platlib")]
    return [*folders, Path(site.getusersitepackages()).resolve()]


def _is_installed(where: str) -> bool:
    """Return whether a module or file is in the standard library or site-packages. False for simdist and torch.nn."""
    if where.endswith(".py"):
        return any(Path(os.path.realpath(where)).is_relative_to(folder) for folder in _install_dirs())
    if f"{where}.".startswith(("torch.nn.", "simdist.")):
        return False
    try:
        spec = importlib.util.find_spec(where.partition(".")[0])  # Locates the package without importing it.
    except ImportError, ValueError:
        return False
    if spec is None:
        return False
    locations = [Path(location).resolve() for location in (spec.submodule_search_locations or [spec.origin or ""])]
    built_in = spec.origin in ("built-in", "frozen")
    return built_in or any(location.is_relative_to(folder) for location in locations for folder in _install_dirs())


def _find_module_files(where: str) -> list[Path]:
    """Return the files that importing a module could execute, without importing anything.

    Installed packages are excluded because they cannot have come with a scenario. The registry also searches the
    working directory.
    """
    if where.endswith(".py"):
        return [Path(where)]
    parts = where.split(".")
    if parts[0] == "simdist":
        return []
    installed = _install_dirs()
    files: list[Path] = []
    for entry in {Path(entry).resolve() for entry in (*sys.path, ".")}:
        if not any(entry.is_relative_to(folder) for folder in installed):
            for count in range(1, len(parts) + 1):
                base = entry.joinpath(*parts[:count])
                # Match a package directory, and a module as source, bytecode or extension.
                files += [*([base] if base.is_dir() else []), *base.parent.glob(f"{glob.escape(base.name)}.*")]
    return files
