"""A user's functions in settings: given as functions, kept as import paths, so that saved scenarios find them again."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any

from pydantic import BeforeValidator

from simdist.errors import InputError, contained
from simdist.files.import_trust import admit
from simdist.registry import Registry, absolute, name_of
from simdist.settings import Taking


def path_of(thing: Any) -> str:
    """Return the import path of a function or class: ``package.module:name`` or ``/path/file.py:name``.

    Strings of that form are returned with the file's absolute path.

    Raises:
        InputError: for anything that cannot be found again by name (a lambda, an inner function, a partial), or may
            not be imported (:mod:`simdist.files.import_trust`).
    """
    if isinstance(thing, str):
        where, colon, name = thing.rpartition(":")
        if not (colon and where and name):
            raise InputError(
                f"got {thing!r}; expected an import path, such as 'model.py:make_model' or 'package.module:make_model'"
            )
        admit(where, thing, called=True)  # it is imported later, maybe in another process, where nobody can be asked
        return absolute(thing)
    name, module = getattr(thing, "__qualname__", "<none>"), getattr(thing, "__module__", None)
    if not callable(thing) or module is None or "<" in name:
        plain = (
            "torch.nn.functional.cross_entropy, say, or " if type(thing).__module__ == "torch.nn.modules.loss" else ""
        )
        raise InputError(
            f"got {thing!r}; expected {plain}a function or class defined at the top level of a file, "
            "so that the saved scenario can name it (no lambda, inner function or partial); name an object that "
            "stands at the top level of a file by its path, 'path/file.py:name'"
        )
    return name_of(thing)


#: a setting that takes a callable or its import path, and holds the path
Reference = Annotated[Taking[str], BeforeValidator(path_of)]


def resolve(path: str, what: str) -> Callable[..., Any]:
    """Import what ``path`` leads to.

    Raises:
        InputError: when it leads nowhere or to something that cannot be called; ``what`` names the setting.
    """
    registry: Registry[Callable[..., Any]] = Registry(what)
    found = registry.get(path)
    if not callable(found):
        raise InputError(f"got {what} {path!r}, which is {found!r}; expected a function")
    return found


def call(path: str, what: str, *args: Any) -> Any:
    """Call what ``path`` leads to; an exception inside becomes an InputError that names the setting and the path."""
    function = resolve(path, what)
    try:
        with contained(InputError):
            return function(*args)
    except InputError:
        raise
    except Exception as error:  # whatever a user's function raises
        raise InputError(f"{what} {path!r} raised {type(error).__name__}: {error}") from error
