"""Whose code may be imported. Scenarios name classes and functions by import path, and to import code is to run it.

Everything that imports by name asks :func:`admit` first. Who writes Python, or types a name on the command line, has
asked for it. What a saved scenario names may be a stranger's, so commands that read one open a gate:

- :func:`reading`: nothing that only the scenario names is imported (``report``, ``retime``, ``check``);
- :func:`running_from`: code in the scenario's own folder waits for ``--trust`` (``run``, ``resume``, ``sweep``, ...).
"""

from __future__ import annotations

import glob
import importlib.util
import os
import shlex
import site
import sys
import sysconfig
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from simdist.errors import InputError


@dataclass(frozen=True)
class Gate:
    """What may be imported for now.

    Attributes:
        asked: modules and files that the user named himself.
        inside: only code in these folders is held back; None: all code is.
        held: the import paths that were held back so far.
    """

    asked: frozenset[str]
    inside: tuple[Path, ...] | None = None
    held: list[str] = field(default_factory=list)


_gate: ContextVar[Gate | None] = ContextVar("gate", default=None)


def admit_url(url: str) -> None:
    """Raise InputError where a command that only reads would fetch what nobody but a saved scenario has named."""
    gate = _gate.get()
    if gate is not None and gate.inside is None:
        gate.held.append(url)
        raise InputError(f"got {url!r}, which a command that only reads does not fetch; expected --trust if it may")


def admit(where: str, path: str, *, called: bool = False) -> None:
    """Let code through to be imported.

    Args:
        where: the module, or the Python file, that would be imported.
        path: the import path that leads there, for messages.
        called: it names a function to be called, whatever that does: ``subprocess:getoutput`` is installed everywhere.

    Raises:
        InputError: when an open gate holds it back.
    """
    gate = _gate.get()
    if gate is None or _whole(where) in gate.asked:
        return
    if gate.inside is not None:
        places = [place for file in _files(where) for place in _both(file)]
        if not any(place.is_relative_to(folder) for place in places for folder in gate.inside) and not (
            called and _installed(where)
        ):
            return
    if path not in gate.held:
        gate.held.append(path)
    if gate.inside is None:
        raise InputError(
            f"got {path!r}, code that only the saved scenario names; reading results runs no such code. If you trust "
            f"it, name it yourself: --set {shlex.quote(f'KEY={path}')}"
        )
    raise InputError(f"got {path!r}, code that came along with the scenario; expected --trust if you trust it")


@contextmanager
def reading(asked: Any = ()) -> Iterator[Gate]:
    """Import nothing but what is named in ``asked``: the values that the user typed."""
    with _opened(Gate(_named_in(asked))) as gate:
        yield gate


@contextmanager
def running_from(source: str | Path, asked: Any = (), trusted: bool = False) -> Iterator[None]:
    """Hold back code in the folder that a saved scenario is in, or in the sweep or study around it.

    Args:
        source: a YAML file, a run or a sweep folder. Any other path opens no gate: a Python file is the user's own.
        asked: the values that the user typed.
        trusted: hold back nothing.

    Raises:
        InputError: naming all the code that was held back.
    """
    file = Path(source)
    if trusted or not (file.is_dir() or file.suffix.lower() in (".yaml", ".yml")):
        yield
        return
    gate = Gate(_named_in(asked), tuple(map(_around, _both(file))))
    try:
        with _opened(gate):
            yield
    except InputError as error:
        if not gate.held:
            raise
        named = "\n".join(f"  {path}" for path in gate.held)
        raise InputError(
            f"got {str(source)!r}, which names code in its own folder, or functions of installed packages. It would be "
            f"run:\n{named}\nexpected --trust: look into it, and add that if you trust it"
        ) from error


@contextmanager
def _opened(gate: Gate) -> Iterator[Gate]:
    before = _gate.set(gate)
    try:
        yield gate
    finally:
        _gate.reset(before)


def _whole(where: str) -> str:
    """Return a module's name, or a file's whole path."""
    return os.path.realpath(where) if where.endswith(".py") else where


def _named_in(value: Any) -> frozenset[str]:
    """Return the modules and files that plain data may name anywhere, with settings in parentheses or not."""
    if isinstance(value, str):
        return frozenset(_whole(text.rpartition(":")[0]) for text in (value, value.partition("(")[0]) if ":" in text)
    if isinstance(value, Mapping):
        value = value.values()
    return frozenset().union(*map(_named_in, value)) if isinstance(value, Iterable) else frozenset()


def _both(file: Path) -> tuple[Path, Path]:
    """Return where a file is, by its name and by where links lead."""
    return Path(os.path.abspath(file)), Path(os.path.realpath(file))  # which takes links in a circle, too


#: files that say that a folder holds several runs, each in one below; those of a study lie three folders deeper
_SEVERAL, _DEEPEST = ("sweep.yaml", "tuning.json", "study.yaml"), 3


def _around(file: Path) -> Path:
    """Return the folder of a saved scenario, or that of the sweep or study around it."""
    folder = file if file.is_dir() else file.parent
    above = [one for one in [*folder.parents][:_DEEPEST] if any((one / name).is_file() for name in _SEVERAL)]
    return above[-1] if above else folder


def _installations() -> list[Path]:
    """Return the folders of what is installed: Python's own modules, and packages."""
    paths = sysconfig.get_paths()
    found = [Path(paths[key]).resolve() for key in ("stdlib", "platstdlib", "purelib", "platlib")]
    return [*found, Path(site.getusersitepackages()).resolve()]


def _installed(where: str) -> bool:
    """Return whether a module or file is installed: not simdist's, and none of torch's layers and losses."""
    if where.endswith(".py"):
        return any(Path(os.path.realpath(where)).is_relative_to(folder) for folder in _installations())
    if f"{where}.".startswith(("torch.nn.", "simdist.")):
        return False
    try:
        spec = importlib.util.find_spec(where.partition(".")[0])  # finds it without importing it
    except (ImportError, ValueError):
        return False
    if spec is None:
        return False
    places = [Path(place).resolve() for place in (spec.submodule_search_locations or [spec.origin or ""])]
    built_in = spec.origin in ("built-in", "frozen")
    return built_in or any(place.is_relative_to(folder) for place in places for folder in _installations())


def _files(where: str) -> list[Path]:
    """Return the files that importing a module may run, found without importing its packages.

    Installed packages are left out: they did not come with a scenario.
    """
    if where.endswith(".py"):
        return [Path(where)]
    parts = where.split(".")
    if parts[0] == "simdist":
        return []
    installed = _installations()
    found: list[Path] = []
    for entry in {Path(entry).resolve() for entry in sys.path}:
        if not any(entry.is_relative_to(folder) for folder in installed):
            for count in range(1, len(parts) + 1):
                place = entry.joinpath(*parts[:count])
                # a package's folder, and the module as source, compiled, or as a library
                found += [*([place] if place.is_dir() else []), *place.parent.glob(f"{glob.escape(place.name)}.*")]
    return found
