"""User callables in settings, stored as import paths so that a saved scenario can load them again."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Annotated, Any

from pydantic import BeforeValidator

from simdist._src.base.errors import InputError, trap_exit
from simdist._src.base.files.import_trust import check_import_allowed
from simdist._src.base.machine.default_device import preserve_default_device
from simdist._src.base.settings import Coerced
from simdist._src.base.settings.registry import Registry, get_import_path, to_absolute_import_path
from simdist._src.models.rng import seed_global_rngs


def import_path_of(thing: Any) -> str:
    """Return the import path of a function or class: ``package.module:name`` or ``/path/file.py:name``.

    A string of that form is returned with its file path made absolute.

    Raises:
        InputError: If the object cannot be imported by name (a lambda, nested function or partial), or the import is
            not trusted (:mod:`simdist._src.base.files.import_trust`).
    """
    if isinstance(thing, str):
        location, colon, name = thing.rpartition(":")
        if not (colon and location and name):
            raise InputError(
                f"got {thing!r}; expected an import path, such as 'model.py:make_model' or 'package.module:make_model'"
            )
        # Check trust now: the import may happen later in another process, which cannot prompt the user.
        check_import_allowed(location, thing, called=True)
        return to_absolute_import_path(thing)
    name, module = getattr(thing, "__qualname__", "<none>"), getattr(thing, "__module__", None)
    if not callable(thing) or module is None or "<" in name:
        loss_hint = (
            "a functional loss such as torch.nn.functional.cross_entropy, or "
            if type(thing).__module__ == "torch.nn.modules.loss"
            else ""
        )
        raise InputError(
            f"got {thing!r}; expected {loss_hint}a function or class defined at the top level of a file, so that the "
            "saved scenario can import it (no lambda, inner function or partial); refer to any other top-level "
            "object by its path, 'path/file.py:name'"
        )
    return get_import_path(thing)


#: Setting type that accepts a callable or an import path, and stores the import path.
CallablePath = Annotated[Coerced[str], BeforeValidator(import_path_of)]


def resolve_callable(path: str, what: str) -> Callable[..., Any]:
    """Import the callable at ``path``; ``what`` names the setting in error messages.

    Raises:
        InputError: If the import fails or the object is not callable.
    """
    registry: Registry[Callable[..., Any]] = Registry(what)
    function = registry.get(path)
    if not callable(function):
        raise InputError(f"got {what} {path!r}, which is {function!r}; expected a function")
    return function


def call_user_function(path: str, what: str, *args: Any) -> Any:
    """Import and call the function at ``path``, re-raising exceptions as InputError that names the setting ``what``."""
    function = resolve_callable(path, what)
    try:
        with trap_exit(InputError), preserve_default_device():
            return function(*args)
    except InputError:
        raise
    except Exception as error:  # user code may raise anything
        raise InputError(f"{what} {path!r} raised {type(error).__name__}: {error}") from error


@contextmanager
def import_and_seed(path: str, what: str, key: str) -> Iterator[None]:
    """Import the callable at ``path``, then seed the global RNGs from ``key`` for the duration of the context."""
    # Importing a file may draw random numbers or set a seed, and happens here only in some processes, such as workers.
    with seed_global_rngs(key):
        resolve_callable(path, what)
    with seed_global_rngs(key):
        yield
