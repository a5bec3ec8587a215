"""Every process of a run reads data and code for itself. Here it makes sure that they are those of the driver.

They are not where a path means another file on a node, where part of a folder has stayed behind, or where a file was
edited before lost actors are started again.
"""

from __future__ import annotations

import hashlib
import os
import sys
import sysconfig
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from types import ModuleType

from simdist.errors import InputError
from simdist.ray.runtime_env import PACKAGE, Luggage, this_node
from simdist.registry import loaded_files
from simdist.runs.code_hash import own_code
from simdist.runs.resume_validation import SECONDS
from simdist.scenario import Scenario
from simdist.workloads.workload import Task


@dataclass(frozen=True)
class Inputs:
    """A scenario on its way to other processes, with hashes of what the driver has read for it.

    Attributes:
        data: of the examples; None: the driver has not seen them.
        code: of simdist, and of what the scenario names, by name.
        imported: of the other files of users' that the driver has imported, by its path.
        files: of those that decide seconds (graphs, traces, profiles), likewise.
    """

    luggage: Luggage
    data: str | None
    code: Mapping[str, str]
    imported: Mapping[str, str]
    files: Mapping[str, str]

    @classmethod
    def of(cls, scenario: Scenario, data: str | None) -> Inputs:
        """Pack a scenario, in the driver."""
        plain = scenario.to_dict()
        luggage = Luggage.packed(plain)
        imported = {path: _as_imported(path) for path in _users_modules() - luggage.files}
        named = map(Path, Luggage.packed({key: plain[key] for key in SECONDS}).files)
        files = {str(path): _sha256([path]) for path in named if path.is_file() and path.suffix != ".py"}
        return cls(luggage, data, _code(scenario), imported, files)

    def scenario(self) -> Scenario:
        """Return the scenario with this node's paths; raise InputError for a file that is not here."""
        return Scenario.from_dict(self.luggage.unpacked())

    def check(self, scenario: Scenario, task: Task | None) -> None:
        """Raise InputError, naming this node, for what it has read otherwise than the driver."""
        if other := ", ".join(self._others(scenario, task)):
            raise InputError(
                f"{other}: got something else on {this_node()} than where the command began; expected the same "
                "everywhere. Look for files that were changed since, that .gitignore or .rayignore keep from "
                "travelling, or that differ at a path outside of the working directory"
            )

    def _others(self, scenario: Scenario, task: Task | None) -> Iterator[str]:
        if task is not None and self.data not in (None, task.data_hash):
            yield f"the data of {self.luggage.data['workload'].get('corpus') or 'the workload'}"
        yield from (name for name, found in _code(scenario).items() if self.code.get(name, found) != found)
        here, loaded = self.luggage.path_here, _users_modules()
        for path, wanted in self.imported.items():
            if here(path) in loaded and _as_imported(here(path)) != wanted:
                yield path
        yield from (path for path, wanted in self.files.items() if _sha256([Path(here(path))]) != wanted)


def _users_modules() -> set[str]:
    """Return the files that this process has imported by their paths, or plainly from the working directory."""
    files = {vars(module).get("__file__") for module in [*sys.modules.values()] if type(module) is ModuleType}
    home, installed = os.getcwd() + os.sep, (str(PACKAGE), *{sysconfig.get_path(key) for key in ("stdlib", "purelib")})
    plain = {file for file in files if file and file.startswith(home) and not file.startswith(installed)}
    return set(filter(os.path.isfile, plain | loaded_files().keys()))


def _code(scenario: Scenario) -> dict[str, str]:
    return {"simdist's own code": _as_imported(str(PACKAGE)), **own_code(scenario.to_dict())}


@cache
def _as_imported(path: str) -> str:
    """Return the hash of a module or package when this process first asked: it goes on with that, whatever comes."""
    return _sha256(sorted(Path(path).rglob("[!.]*.py")) if Path(path).is_dir() else [Path(path)])


def _sha256(files: Iterable[Path]) -> str:
    return hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()
