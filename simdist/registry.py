"""Names to things: the one mechanism behind ``optimizer.name``, ``wire.*``, ``network.topology`` and ``simdist list``.

A registry is filled by decorator, one line per thing. A name with a colon is an import path,
``package.module:Name`` or ``path/to/file.py:Name``, so that a user's own class needs no registration. What was typed
into a notebook or a console is in no file: ``__main__:Name`` leads there, in that process only.
"""

from __future__ import annotations

import hashlib
import importlib
import importlib.util
import inspect
import linecache
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from types import ModuleType
from typing import Any, Generic, TypeVar, cast

from simdist.errors import InputError, contained, installing, suggest
from simdist.files.import_trust import admit
from simdist.files.sibling_imports import PREFIX, module_name, with_neighbours
from simdist.settings import whole_path

T = TypeVar("T")
Own = TypeVar("Own")

#: packages whose classes are named by import path, and the extra that installs them
EXTRAS = {"pytorch_optimizer": "torch-optimizers", "transformers": "transformers"}
#: the module of what was typed into a notebook or a console, and of the script that Python was started with
MAIN = "__main__"

#: users' files that are being imported, the innermost last
_importing: list[str] = []
#: what was typed into another process' notebook, and has travelled here
_arrived: dict[str, Any] = {}
#: names that were asked for in this process' notebook
_looked_up: set[str] = set()
#: folders of the scripts that called ``simdist.main``
_script_folders: set[Path] = set()


def register_script(path: Path) -> None:
    """Identify the modules beside a running script by path, as if :func:`load_file` had imported the script.

    Python finds them through ``sys.path[0]``, which Ray actors and a later ``simdist resume`` do not share.
    """
    _script_folders.add(path.resolve().parent)


def _find_script_siblings() -> dict[str, Path]:
    """Return the names and files of the modules that were imported from a registered script's folder."""
    found = {}
    for folder in _script_folders:
        local = {entry.stem for entry in folder.iterdir()} - {"simdist", MAIN}
        for name, module in list(sys.modules.items()):
            if name.partition(".")[0] in local and (file := getattr(module, "__file__", None)):
                stem = folder.joinpath(*name.split("."))
                if Path(file) in (stem.with_suffix(".py"), stem / "__init__.py"):
                    found[name] = Path(whole_path(file))
    return found


def load_file(path: Path) -> ModuleType:
    """Import a Python file as a module, once per path.

    Raises:
        InputError: when the file is missing, raises while it is imported, or may not be (:mod:`simdist.files.import_trust`).
    """
    path = Path(whole_path(str(path)))
    admit(str(path), str(path))
    if not path.is_file():
        reason = "is no regular file" if path.exists() else "does not exist"
        raise InputError(f"got the file {str(path)!r}, which {reason}; expected a Python file")
    for sibling, file in _find_script_siblings().items():
        if file == path:
            return sys.modules[sibling]
    name = module_name(path)
    if name in sys.modules:
        return sys.modules[name]
    if path == _main_file():  # it runs already: a second time it would do again what it does
        sys.modules[name] = sys.modules[MAIN]
        return sys.modules[name]
    spec = importlib.util.spec_from_file_location(name, path)
    if spec is None or spec.loader is None:
        raise InputError(f"got the file {str(path)!r}; expected a Python file (.py)")
    module = importlib.util.module_from_spec(spec)
    with_neighbours(module)
    sys.modules[name] = module
    _importing.append(str(path))
    try:
        with contained(InputError):
            spec.loader.exec_module(module)
    except Exception as error:  # whatever a user's file raises
        del sys.modules[name]
        raise InputError(
            f"{path} raised {type(error).__name__} while it was loaded: {error}{_to_install(error)}"
        ) from error
    finally:
        _importing.pop()
    return module


def refuse_in_imports(what: str) -> None:
    """Refuse to work for a file that is only being imported, for a class in it say: it would work once more each time.

    Raises:
        InputError: naming the file.
    """
    if _importing:
        raise InputError(
            f"got {what} at the top level of {_importing[-1]}, which is being imported for what it defines; expected "
            'it below `if __name__ == "__main__":`'
        )


def _main_file() -> Path | None:
    """Return the script that Python was started with; None in a notebook or a console."""
    file = getattr(sys.modules[MAIN], "__file__", None)
    return Path(whole_path(file)) if file else None


def loaded_files() -> dict[str, str]:
    """Return the users' files that this process has imported by their paths, with the sha256 of each as it is now.

    Classes and functions of a notebook stand beside them, each with that of its cell.
    """
    loaded = [module for name, module in list(sys.modules.items()) if name.startswith(PREFIX)]
    paths = {str(getattr(module, "__file__", None)) for module in loaded}
    paths |= {str(file) for file in _find_script_siblings().values()}
    files = {path: Path(path).read_bytes() for path in sorted(paths) if Path(path).is_file()}
    cells = {f"{MAIN}:{name}": cell_of(name) for name in sorted(_looked_up)}
    return {name: hashlib.sha256(text).hexdigest() for name, text in {**files, **cells}.items() if text}


def cell_of(name: str) -> bytes:
    """Return the text of the cell that defined a class or function; nothing where nobody knows it any more."""
    thing = getattr(sys.modules[MAIN], name, None)
    inside = vars(thing).values() if inspect.isclass(thing) else [thing]
    files = [one.__code__.co_filename for one in inside if inspect.isfunction(one)]
    return "".join(linecache.getlines(files[0])).encode() if files else b""


_CALL = re.compile(r"(?P<name>[^()]+?)\s*\((?P<args>.*)\)")


def called(kind: str, text: str) -> tuple[str, dict[str, str]]:
    """Split a name with settings; their values stay text, as each setting's type says what it becomes.

    Raises:
        InputError: for something in the parentheses that is not ``key=value``.

    >>> called("codec", "int8(bucket=256)"), called("codec", "fp32")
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


def absolute(name: str) -> str:
    """Return an import path that holds in every folder: ``file.py:Name`` with the whole path of the file.

    >>> absolute("fp32"), absolute("package.module:Name")
    ('fp32', 'package.module:Name')
    """
    file, colon, attribute = name.partition(".py:")
    return f"{whole_path(f'{file}.py')}:{attribute}" if colon else name


class Registry(Generic[T]):
    """Classes or values of one kind, by name, in the order they were registered."""

    def __init__(self, kind: str) -> None:
        self.kind = kind
        self._things: dict[str, T] = {}

    def register(self, name: str) -> Callable[[Own], Own]:
        """Return a decorator that files a thing under ``name``."""

        # to type checkers a class stays what it is, with its own settings, not one of the registry's kind
        def add(thing: Own) -> Own:
            if name in self._things:
                raise AssertionError(f"two {self.kind}s are called {name!r}")
            self._things[name] = cast(T, thing)
            return thing

        return add

    def names(self) -> list[str]:
        return list(self._things)

    def items(self) -> Iterator[tuple[str, T]]:
        return iter(self._things.items())

    def get(self, name: str) -> T:
        """Look a name up; ``module:Name`` and ``file.py:Name`` are imported where they may be (``trust.py``).

        Raises:
            InputError: for an unknown name (with the nearest known one) or an import path that leads nowhere.
        """
        if not isinstance(name, str):
            raise InputError(f"got {name!r} as {self.kind}; expected one of {', '.join(self._things)}")
        if name in self._things:
            return self._things[name]
        if ":" in name:
            return self._import(name)
        known = f"one of {', '.join(self._things)}" if self._things else "module:Name or path/to/file.py:Name"
        raise InputError(f"got unknown {self.kind} {name!r}; expected {known}.{suggest(name, self._things)}")

    def _import(self, path: str) -> T:
        where, _, attribute = path.rpartition(":")
        if where == MAIN:
            typed: T = _typed(self.kind, attribute)
            return typed
        if where.partition(".")[0] != "simdist":
            admit(where, path)
        try:
            with contained(InputError):
                module = load_file(Path(where)) if where.endswith(".py") else importlib.import_module(where)
        except ImportError as error:
            extra = EXTRAS.get(where.partition(".")[0])
            remedy = f"; expected it installed: {installing(extra)}" if extra else _to_install(error)
            raise InputError(
                f"got {self.kind} {path!r}, but {where!r} cannot be imported: {error}"
                f"{remedy or '; expected module:Name or path/to/file.py:Name'}"
            ) from error
        except InputError:
            raise
        except Exception as error:  # whatever a module raises, or the name of none
            raise InputError(
                f"got {self.kind} {path!r}, but importing {where!r} raised {type(error).__name__}: {error}"
                f"{_to_install(error) or '; expected module:Name or path/to/file.py:Name'}"
            ) from error
        if not hasattr(module, attribute):
            known = [name for name in vars(module) if not name.startswith("_")]
            raise InputError(
                f"got {self.kind} {path!r}, but {where!r} has no {attribute!r}; expected a name that it defines."
                f"{suggest(attribute, known)}"
            )
        found: T = getattr(module, attribute)
        return found


def _to_install(error: Exception) -> str:
    """Return what to install where one of torch's companions is missing, or was built for another torch."""
    unfit = re.match(r"operator (\w+)::", str(error))
    name = unfit[1] if unfit else str(getattr(error, "name", "")).partition(".")[0]
    if name not in ("torchvision", "torchaudio"):
        return ""
    return (
        f"; expected {name} of the same build as torch: install both at once from one place, such as "
        f"pip install torch {name} --index-url https://download.pytorch.org/whl/cpu"
    )


def typed_in(data: Any) -> dict[str, Any]:
    """Return what plain data name of a notebook or a console, by its name there, so that it can travel along.

    Raises:
        InputError: for a name that is not there.
    """
    if isinstance(data, str):
        name = data.partition("(")[0].removeprefix(f"{MAIN}:")
        return {name: _typed("thing", name)} if data.startswith(f"{MAIN}:") else {}
    inside = data.values() if isinstance(data, Mapping) else data if isinstance(data, list | tuple) else ()
    return {name: thing for one in inside for name, thing in typed_in(one).items()}


def arrive(things: Mapping[str, Any]) -> None:
    """Let names lead to what another process' notebook has defined."""
    _arrived.update(things)


def _typed(kind: str, name: str) -> Any:
    """Return what was typed into a notebook or a console under a name; nothing is imported for it."""
    found = _arrived.get(name) if _main_file() else getattr(sys.modules[MAIN], name, None)
    if getattr(found, "__module__", None) == MAIN:
        _looked_up.add(name)
        return found
    raise InputError(
        f"got {kind} '{MAIN}:{name}', which was defined in a notebook or a console, and is not there in this process; "
        f"expected that cell to be run first, or {name} in a file, which every process finds: begin its cell with "
        f"%%writefile mine.py, and write 'mine.py:{name}'"
    )


def name_of(thing: Any) -> str:
    """Return the import path that leads back to a user's class or function, as a scenario file stores it."""
    module, name = thing.__module__, thing.__qualname__
    file = _main_file() if module == MAIN and name not in _arrived else _find_script_siblings().get(module)
    if module.startswith(PREFIX):
        file = Path(str(sys.modules[module].__file__))
    return f"{file or module}:{name}"


def summary_of(thing: Any) -> str:
    """Return the first line of a thing's docstring, for ``simdist list``; Python drops them under ``-OO``."""
    if sys.flags.optimize > 1:
        return "(no description: PYTHONOPTIMIZE is 2)"
    lines = (inspect.getdoc(thing) or "").strip().splitlines()
    return lines[0] if lines else ""
