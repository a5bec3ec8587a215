"""Package attributes that are imported when they are first read."""

from __future__ import annotations

import importlib
import pkgutil
import sys
from collections.abc import Iterable
from typing import Any


def export_lazily(package: str, paths: Iterable[str]) -> None:
    """Serve each ``module:Name`` in ``paths``, and the package's own modules, as attributes of ``package``."""
    namespace = vars(sys.modules[package])
    path_of = {path.partition(":")[2]: path for path in paths}

    def import_attribute(name: str) -> Any:
        if name in path_of:
            return pkgutil.resolve_name(path_of[name])
        if any(module.name == name for module in pkgutil.iter_modules(namespace["__path__"])):
            for path in path_of.values():
                if path.startswith(f"{package}.{name}."):
                    pkgutil.resolve_name(path)  # binds the modules of a subpackage
            return importlib.import_module(f"{package}.{name}")
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    namespace["__getattr__"] = import_attribute
    namespace["__dir__"] = lambda: sorted({*namespace, *path_of})
