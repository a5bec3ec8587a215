"""Registries that map names to components, used by ``optimizer.name``, ``wire.*``, ``simdist list`` and others.

Built-in components register with a decorator. A name that contains a colon is an import path, ``package.module:Name``
or ``path/to/file.py:Name``, so user-defined classes need no registration. ``__main__:Name`` refers to a definition in a
notebook or console and resolves only in that session. An installed package's entry point is a short name for an import
path, and is imported under the same conditions (:mod:`simdist._src.base.files.entry_points`).
"""

from __future__ import annotations

import hashlib
import importlib
import importlib.util
import inspect
import linecache
import os
import pkgutil
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any, TypeVar, cast

from simdist._src.base.errors import InputError, format_install_command, suggest
from simdist._src.base.files.entry_points import find_entry_point, list_entry_points
from simdist._src.base.files.import_trust import check_import_allowed
from simdist._src.base.files.sibling_imports import (
    USER_MODULE_PREFIX,
    enable_sibling_imports,
    guard_import,
    resolve_module_name,
)
from simdist._src.base.settings import resolve_absolute_path
from simdist._src.base.settings.contributed import METHODS

EntryT = TypeVar("EntryT")

#: Optional packages whose classes are selected by import path, and the extra that installs each.
EXTRAS = {"pytorch_optimizer": "torch-optimizers", "transformers": "transformers"}
#: The module of a notebook, a console or the script that Python was started with.
MAIN = "__main__"

#: Stack of user files that are being imported, innermost last.
_importing: list[str] = []
#: Notebook definitions received from another process.
_arrived: dict[str, Any] = {}
#: The registries whose names users mistake for another kind, with their ``usage``.
_usages: dict[Registry[Any], str] = {}


def _find_script_siblings(names: Iterable[str] = ()) -> dict[str, Path]:
    """Map name to file for the modules imported from the running script's folder, or a notebook's working directory.

    Saved settings refer to them by file, because later commands and Ray actors do not have that folder in ``sys.path``.

    Args:
        names: the modules to consider; by default all.
    """
    script = find_main_file()
    if script and getattr(sys.modules[MAIN], "__spec__", None):  # `python -m` does not search the script's folder
        return {}
    try:
        folder = script.parent if script else Path.cwd()
        # A folder with a virtual environment contains thousands of other modules' files.
        local = {entry.removesuffix(".py") for entry in os.listdir(folder)} - {"simdist", MAIN}
    except OSError:  # the folder was deleted
        return {}
    found = {}
    modules = sys.modules.copy()  # a tracker may import in another thread
    for name in [name for name in names or modules if name.partition(".")[0] in local]:
        file = vars(module).get("__file__") if type(module := modules.get(name)) is ModuleType else None
        if file and (resolved := _resolve_sibling(folder, name, str(file))):
            found[name] = resolved
    return found


@cache
def _resolve_sibling(folder: Path, name: str, file: str) -> Path | None:
    """Return the absolute path of a module's file, if the module was imported from ``folder``."""
    return Path(resolve_absolute_path(file)) if Path(file) in _list_module_files(folder, name) else None


def _list_module_files(folder: Path, name: str) -> tuple[Path, Path]:
    """Return the files below ``folder`` that could define the module ``name``."""
    *packages, last = name.split(".")
    return folder.joinpath(*packages, last, "__init__.py"), folder.joinpath(*packages, f"{last}.py")


def _import_module(name: str) -> ModuleType:
    """Import a module by name. As with ``python -m``, it may be in the working directory, which is searched last."""
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        files = [file for file in _list_module_files(Path.cwd(), name) if file.is_file()]
        if error.name != name.partition(".")[0] or not files:
            raise
    return load_file(files[0])


def load_file(path: Path) -> ModuleType:
    """Import a Python file as a module, at most once per path.

    Raises:
        InputError: if the file is missing, raises on import, or is untrusted
            (:mod:`simdist._src.base.files.import_trust`).
    """
    path = Path(resolve_absolute_path(str(path)))
    check_import_allowed(str(path), str(path))
    if not path.is_file():
        reason = "is not a regular file" if path.exists() else "does not exist"
        raise InputError(f"got the file {str(path)!r}, which {reason}; expected a Python file")
    for sibling, file in _find_script_siblings().items():
        if file == path:
            return sys.modules[sibling]
    name = resolve_module_name(path)
    if name in sys.modules:
        return sys.modules[name]
    if path == find_main_file():  # Importing the running script again would repeat its side effects.
        sys.modules[name] = sys.modules[MAIN]
        return sys.modules[name]
    spec = importlib.util.spec_from_file_location(name, path)
    if spec is None or spec.loader is None:
        raise InputError(f"got the file {str(path)!r}; expected a Python file (.py)")
    module = importlib.util.module_from_spec(spec)
    enable_sibling_imports(module)
    sys.modules[name] = module
    _importing.append(str(path))
    try:
        with guard_import():
            spec.loader.exec_module(module)
    except Exception as error:  # User code can raise anything.
        del sys.modules[name]
        raise InputError(
            f"{path} raised {type(error).__name__} while it was loaded: {error}{_torch_install_hint(error)}"
        ) from error
    finally:
        _importing.pop()
    return module


def reject_during_import(what: str) -> None:
    """Raise InputError if simdist is importing a user's file, because every import would repeat the call ``what``.

    ``what`` names the API call in the error message, such as ``simdist.run()``.
    """
    if _importing:
        raise InputError(
            f"{what} was called at the top level of {_importing[-1]}, which simdist is importing; move the call under "
            '`if __name__ == "__main__":`'
        )


def find_main_file() -> Path | None:
    """Return the script that Python was started with, or None in a notebook or console."""
    file = getattr(sys.modules[MAIN], "__file__", None)
    return Path(resolve_absolute_path(file)) if file else None


def find_loaded_files() -> dict[str, ModuleType]:
    """Return the module of each user file that this process imported by path, by the file's absolute path."""
    # A tracker may import in another thread, and only copy() is atomic.
    loaded = [module for name, module in sys.modules.copy().items() if name.startswith(USER_MODULE_PREFIX)]
    modules = {resolve_absolute_path(file): module for module in loaded if (file := getattr(module, "__file__", None))}
    return modules | {str(file): sys.modules[name] for name, file in _find_script_siblings().items()}


def hash_loaded_files() -> dict[str, str]:
    """Map the path of each non-empty user file that this process imported by path to its current SHA-256 digest."""
    files = {path: Path(path).read_bytes() for path in sorted(find_loaded_files()) if Path(path).is_file()}
    return {path: hashlib.sha256(text).hexdigest() for path, text in files.items() if text}


def get_cell_source(name: str) -> bytes:
    """Return the source of the notebook cell that defined a class or function, or ``b""`` if it is unavailable."""
    definition = getattr(sys.modules[MAIN], name, None)
    members = vars(definition).values() if inspect.isclass(definition) else [definition]
    files = [member.__code__.co_filename for member in members if inspect.isfunction(member)]
    return "".join(linecache.getlines(files[0])).encode() if files else b""


_CALL = re.compile(r"(?P<name>[^()]+?)\s*\((?P<args>.*)\)")


def parse_call(kind: str, text: str) -> tuple[str, dict[str, str]]:
    """Parse ``name(key=value, ...)`` into the name and its arguments, leaving the values as strings.

    An argument that is not ``key=value`` raises InputError, whose message calls ``text`` a ``kind``, such as "codec".

    >>> parse_call("codec", "int8(bucket=256)"), parse_call("codec", "fp32")
    (('int8', {'bucket': '256'}), ('fp32', {}))
    """
    call = _CALL.fullmatch(text) if isinstance(text, str) else None
    if call is None:
        return text, {}
    settings: dict[str, str] = {}
    for part in filter(None, (part.strip() for part in call["args"].split(","))):
        key, equals, value = part.partition("=")
        if not equals:
            raise InputError(f"got {kind} {text!r}; expected settings as name(key=value, key=value)")
        settings[key.strip()] = value.strip()
    return call["name"], settings


def format_call(name: str, arguments: Mapping[str, str]) -> str:
    """Return ``name(key=value, ...)``, the inverse of :func:`parse_call`."""
    listed = ", ".join(f"{key}={value}" for key, value in arguments.items())
    return f"{name}({listed})" if listed else name


def has_import_path(data: Any) -> bool:
    """Return whether a string in the plain settings ``data``, or in its sections, may refer to imported code.

    >>> [has_import_path({"name": "muon", "auxiliary": {"name": name}}) for name in ("adamw", "mine.py:Mine")]
    [False, True]
    """
    return any(map(has_import_path, data.values())) if isinstance(data, Mapping) else ":" in str(data)


def to_absolute_import_path(name: str) -> str:
    """Make the file in a ``file.py:Name`` import path absolute. Other names are returned unchanged.

    >>> to_absolute_import_path("fp32"), to_absolute_import_path("package.module:Name")
    ('fp32', 'package.module:Name')
    """
    file, colon, attribute = name.partition(".py:")
    return f"{resolve_absolute_path(f'{file}.py')}:{attribute}" if colon else name


class Registry[T]:
    """A mapping from names to the classes or values of one ``kind`` of component, such as ``"optimizer"``.

    Names are listed in registration order, followed by those in :mod:`simdist._src.extras.catalog.contrib`. ``usage``
    says what an entry is and which setting takes it; it is shown as a hint if a user looks up the entry's name in
    another registry. ``hints`` names the module of such a registry, which a failed lookup in this one imports.
    """

    def __init__(self, kind: str, usage: str = "", hints: str = "") -> None:
        if usage:
            _usages[self] = usage
        self.kind = kind
        self._hints = hints
        self._entries: dict[str, T] = {}
        self._contributed = METHODS.get(kind, {})
        self._declared: dict[str, str] = {}

    def declare_lazily(self, paths: Mapping[str, str]) -> None:
        """Add built-in entries that are imported on first use; ``paths`` maps each name to its ``module:Name``."""
        self._declared.update(paths)

    def register(self, name: str) -> Callable[[EntryT], EntryT]:
        """Return a decorator that registers an object under ``name``."""

        # A separate type variable preserves the decorated class's own type, and so its fields, for type checkers.
        def add(entry: EntryT) -> EntryT:
            if name in self._entries or (name in self._declared and self._declared[name] != get_import_path(entry)):
                raise AssertionError(f"two {self.kind}s are registered as {name!r}")
            self._entries[name] = cast(T, entry)
            return entry

        return add

    def names(self) -> list[str]:
        return list({**self._declared, **self._entries, **self._contributed})

    def has_name(self, name: str) -> bool:
        return name in self.names() or bool(find_entry_point(self.kind, name))

    def items(self) -> Iterator[tuple[str, T]]:
        return ((name, self.get(name)) for name in self.names())

    def find_name(self, entry: object) -> str | None:
        """Return the name under which ``entry`` is registered, or None, without importing the other entries."""
        path = f"{entry.__module__}:{getattr(entry, '__qualname__', '')}"
        names = [*self._entries, *(name for name, known in self._contributed.items() if known == path)]
        return next((name for name in names if self.get(name) is entry), None)

    def get(self, name: str) -> T:
        """Return the object registered as ``name``, or import it if ``name`` is ``module:Name`` or ``file.py:Name``.

        Raises InputError if the name is unknown, or if the import fails or is blocked as untrusted code.
        """
        if not isinstance(name, str):
            raise InputError(f"got {name!r} as {self.kind}; expected one of {', '.join(self.names())}")
        if name in self._entries:
            return self._entries[name]
        if path := self._declared.get(name) or self._contributed.get(name):
            return self._import(path)
        if ":" in name:
            return self._import(name)
        if path := find_entry_point(self.kind, name):
            return self._import(path)
        names = [*self.names(), *(other for kind, other, _ in list_entry_points() if kind == self.kind)]
        known = f"one of {', '.join(names)}" if names else "module:Name or path/to/file.py:Name"
        if self._hints:
            importlib.import_module(self._hints)
        usages = (f" {name!r} is {usage}." for other, usage in _usages.items() if name in other.names())
        raise InputError(f"got unknown {self.kind} {name!r}; expected {known}.{next(usages, suggest(name, names))}")

    def _import(self, path: str) -> T:
        source, _, attribute = path.rpartition(":")
        if source == MAIN:
            definition: T = _get_notebook_definition(self.kind, attribute)
            return definition
        if source.partition(".")[0] != "simdist":
            check_import_allowed(source, path)
        try:
            with guard_import():
                module = load_file(Path(source)) if source.endswith(".py") else _import_module(source)
        except ImportError as error:
            extra = EXTRAS.get(source.partition(".")[0])
            remedy = f"; install it with: {format_install_command(extra)}" if extra else _torch_install_hint(error)
            raise InputError(
                f"got {self.kind} {path!r}, but {source!r} cannot be imported: {error}"
                f"{remedy or '; expected module:Name or path/to/file.py:Name'}"
            ) from error
        except InputError:
            raise
        except Exception as error:  # The module can raise anything, and so can a malformed module name.
            raise InputError(
                f"got {self.kind} {path!r}, but importing {source!r} raised {type(error).__name__}: {error}"
                f"{_torch_install_hint(error) or '; expected module:Name or path/to/file.py:Name'}"
            ) from error
        if not hasattr(module, attribute):
            known = [name for name in vars(module) if not name.startswith("_")]
            raise InputError(
                f"got {self.kind} {path!r}, but {source!r} has no {attribute!r}; expected a name that it defines."
                f"{suggest(attribute, known)}"
            )
        entry: T = getattr(module, attribute)
        return entry


def _torch_install_hint(error: Exception) -> str:
    """Return an installation hint if torchvision or torchaudio is missing or was built for another torch version."""
    missing_op = re.match(r"operator (\w+)::", str(error))
    name = missing_op[1] if missing_op else str(getattr(error, "name", "")).partition(".")[0]
    if name not in ("torchvision", "torchaudio"):
        return ""
    return (
        f"; expected {name} from the same build as torch: install both together from one index, for example pip "
        f"install torch {name} --index-url https://download.pytorch.org/whl/cpu"
    )


def collect_notebook_definitions(data: Any) -> dict[str, Any]:
    """Return the notebook's classes and functions that ``data`` refers to, by name, for sending to other processes.

    ``data`` is nested dicts and lists, searched for ``__main__:Name`` strings. An undefined name raises InputError.
    """
    if isinstance(data, str):
        name = data.partition("(")[0].removeprefix(f"{MAIN}:")
        return {name: _get_notebook_definition("object", name)} if data.startswith(f"{MAIN}:") else {}
    children = data.values() if isinstance(data, Mapping) else data if isinstance(data, list | tuple) else ()
    return {name: definition for child in children for name, definition in collect_notebook_definitions(child).items()}


def register_notebook_definitions(definitions: Mapping[str, Any]) -> None:
    """Register a notebook's classes and functions, sent by another process, so that ``__main__:Name`` resolves here."""
    _arrived.update(definitions)


def _get_notebook_definition(kind: str, name: str) -> Any:
    """Return the class or function ``name`` that a notebook or console defined, without importing anything.

    If there is none, raise InputError, whose message calls it a ``kind``, such as "optimizer".
    """
    definition = _arrived.get(name) if find_main_file() else getattr(sys.modules[MAIN], name, None)
    if getattr(definition, "__module__", None) == MAIN:
        return definition
    raise InputError(
        f"got {kind} '{MAIN}:{name}', which was defined in a notebook or console and does not exist in this process; "
        f"run its cell first, or move {name} to a file that every process can import: start the cell with %%writefile "
        f"mine.py and use 'mine.py:{name}'"
    )


def get_import_path(obj: Any) -> str:
    """Return the ``module:Name`` or ``file.py:Name`` string by which saved settings refer to a class or function."""
    module, name = obj.__module__, obj.__qualname__
    file = find_main_file() if module == MAIN and name not in _arrived else _find_script_siblings([module]).get(module)
    if module.startswith(USER_MODULE_PREFIX):
        file = Path(str(sys.modules[module].__file__))
    return f"{file or module}:{name}"


def get_doc_summary(obj: Any) -> str:
    """Return the first line of an object's docstring for ``simdist list``, or a placeholder under ``python -OO``."""
    if sys.flags.optimize > 1:
        return "(no description: PYTHONOPTIMIZE is 2)"
    lines = (inspect.getdoc(obj) or "").strip().splitlines()
    return lines[0] if lines else ""


def export_lazily(package: str, paths: Iterable[str] = ()) -> None:
    """Give a public module attributes that are imported on first access: its submodules and the objects in ``paths``.

    Each path has the form ``module:Name``, and ``Name`` is also added to the package's ``__all__``.
    """
    namespace = vars(sys.modules[package])
    path_of = {path.partition(":")[2]: path for path in paths}
    namespace["__all__"] = sorted({*namespace.get("__all__", ()), *path_of})

    def import_attribute(name: str) -> Any:
        if name in path_of:
            return pkgutil.resolve_name(path_of[name])
        if any(module.name == name for module in pkgutil.iter_modules(namespace.get("__path__", ()))):
            return importlib.import_module(f"{package}.{name}")
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    namespace["__getattr__"] = import_attribute
    namespace["__dir__"] = lambda: sorted({*namespace, *path_of})
