"""The import hook that patches modules as they load, and provides packages of GPU kernels that are not installed."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext, suppress
from importlib.abc import Loader
from importlib.machinery import ModuleSpec, PathFinder
from importlib.metadata import Distribution
from pathlib import Path
from types import ModuleType
from typing import Any


class StandInFinder:
    """An entry of ``sys.meta_path``.

    Args:
        only_installed: Whether to leave modules alone that belong to no installed package, such as the script's own.

    Attributes:
        patches: By module name, a function that changes the installed module once it has been executed.
        contents: By module name, what a module has in place of its own attributes, even if it cannot be imported.
        conditions: For some of those, whether to provide the module to the code that is importing it.
        distributions: The metadata of provided packages, by which libraries decide whether to use them.
    """

    def __init__(self, only_installed: bool = True) -> None:
        self._only_installed = only_installed
        self.patches: dict[str, Callable[[Any], object]] = {}
        self.contents: dict[str, Mapping[str, Any]] = {}
        self.conditions: dict[str, Callable[[], bool]] = {}
        self.distributions: list[Distribution] = []

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        """Return how to load a module, or None to leave it to Python."""
        if name not in self.patches and name not in self.contents:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is not None and self._only_installed and not is_installed(name.partition(".")[0]):
            return None
        if spec is None:
            if name not in self.contents or not self.conditions.get(name, lambda: True)():
                return None
            spec = ModuleSpec(name, None, is_package=True)
        spec.loader = _Loader(spec.loader, self.contents.get(name), self.patches.get(name))
        return spec

    def find_distributions(self, context: Any) -> Iterator[Distribution]:
        """Yield the distributions that ``importlib.metadata`` asks for."""
        return (x for x in self.distributions if context.name is None or context.name.replace("-", "_") == x.name)


def is_installed(package: str) -> bool:
    """Return whether a top-level module is on the path, and in a folder into which packages were installed."""
    spec = PathFinder.find_spec(package)
    if spec is None or spec.origin is None:
        return False
    folder = Path(spec.origin).parents[1 if spec.submodule_search_locations else 0]
    return any(folder.glob("*.dist-info")) or folder.suffix == ".egg"


class _Loader(Loader):
    def __init__(
        self, original: Any, contents: Mapping[str, Any] | None, patch: Callable[[Any], object] | None
    ) -> None:
        self._original = original
        self._contents = contents
        self._patch = patch

    def exec_module(self, module: ModuleType) -> None:
        if self._original is not None:
            assert module.__spec__ is not None
            module.__loader__ = module.__spec__.loader = self._original
            # An installed package may fail to load CUDA's libraries.
            with nullcontext() if self._contents is None else suppress(ImportError, OSError, RuntimeError):
                self._original.exec_module(module)
        vars(module).update(self._contents or {})
        if self._patch is not None:
            self._patch(module)


class StandInDistribution(Distribution):
    """The metadata of a package that has one top-level module and no files."""

    def __init__(self, name: str, version: str, module: str) -> None:
        self._texts = {"METADATA": f"Name: {name}\nVersion: {version}\n", "top_level.txt": module}

    def read_text(self, filename: str) -> str | None:
        return self._texts.get(filename)

    def locate_file(self, path: Any) -> Any:
        return Path(__file__).parent / path
