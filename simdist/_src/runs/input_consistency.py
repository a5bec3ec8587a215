"""Checks that every process of a run has the same code, data and model as the driver, which launched it.

Inputs can differ if a path refers to a different file on another node, if part of a folder was not uploaded, or if a
file was edited before lost actors were restarted.
"""

from __future__ import annotations

import hashlib
import os
import sys
import sysconfig
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from types import ModuleType
from typing import Any
from weakref import WeakKeyDictionary

from simdist._src.base.errors import InputError, trap_exit
from simdist._src.base.machine.import_times import get_import_time, is_edited_since_import
from simdist._src.base.settings import is_built_in
from simdist._src.base.settings.registry import MAIN, hash_loaded_files
from simdist._src.engines.ray.notices import post_notice
from simdist._src.engines.ray.runtime_env import PACKAGE, PortableConfig, explain_missing_uploads, format_node_name
from simdist._src.engines.settings import EngineSettings
from simdist._src.models.user_objects.module_isolation import return_objects
from simdist._src.models.user_objects.shared_tensors import SharedTensors
from simdist._src.models.workload import Task
from simdist._src.runs.code_hash import hash_user_code
from simdist._src.runs.dependency_hash import is_user_namespace
from simdist._src.runs.resume_validation import TIMING_SECTIONS
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.stored_models import attach_commits, attach_config, get_attached_config, get_commits
from simdist._src.runs.start_state import (
    StartState,
    check_commits,
    check_libraries,
    check_start,
    describe_start,
    find_versions,
    list_libraries,
    pin_commits,
)
from simdist._src.runs.user_code import pin_value
from simdist._src.runs.user_state import get_store_name, preserve_user_state

#: The tensors that each module's functions reached before it was built.
_captured: WeakKeyDictionary[Task, SharedTensors] = WeakKeyDictionary()
#: The hashes of the user's modules as they were imported, by file and time of import.
_unedited: dict[tuple[str, float | None], str] = {}


@dataclass(frozen=True)
class DriverInputs:
    """A serialized scenario for other processes, with hashes of the files that the driver read.

    Attributes:
        data: hash of the training data, or None if the driver did not load it.
        code: hashes of simdist and of the user code that the scenario references, by name.
        imported: hashes of the other user modules that the driver imported, by path.
        files: hashes of the timing inputs (graphs, traces and profiles) and of the schedule's, by path.
        model: the configuration of the model, if it comes from a stored run.
        tensors: the weights of the modules that a ``module`` workload builds outside its model function.
        start: the model that the driver or a node has built for comparison, if any.
        store_name: the name under which the processes of a machine share an offloaded model.
        commits: the commit of each model or tokenizer from huggingface.co.
        inputs: the result of :func:`hash_inputs`, if the driver builds no model.
        libraries: in that case, the driver's versions of the libraries that the run computes with.
        edited: the user's modules whose files were saved after the driver imported them, by name, with the hash of
            the imported file if it is known.
        engine: the settings that replace those in ``config``, if their automatic ones were resolved later.
    """

    config: PortableConfig
    data: str | None
    code: Mapping[str, str]
    imported: Mapping[str, str]
    files: Mapping[str, str]
    model: Mapping[str, Any] | None = None
    tensors: SharedTensors | None = None
    start: StartState | None = None
    store_name: str | None = None
    commits: Mapping[str, str] = field(default_factory=dict)
    inputs: Mapping[str, str] = field(default_factory=dict)
    libraries: Mapping[str, str] = field(default_factory=dict)
    edited: Mapping[str, str | None] = field(default_factory=dict)
    engine: EngineSettings | None = None

    @classmethod
    def from_task(cls, scenario: Scenario, task: Task) -> DriverInputs:
        """Like :meth:`from_scenario`, for processes that must build the same task as the driver has."""
        inputs = cls.from_scenario(scenario, task.data_hash, _captured.get(task) if task.shares_module else None)
        # The nodes get the tensors that the driver has cached.
        start = replace(describe_start(scenario, task, "the driver"), may_be_cached=False)
        return replace(inputs, start=start, store_name=get_store_name(task))

    @classmethod
    def for_cluster(cls, scenario: Scenario, libraries: Iterable[str] = ()) -> DriverInputs:
        """Like :meth:`from_scenario`, with all that a node can be compared with if the driver builds no model.

        Args:
            libraries: packages that the model is known to use, besides those that the scenario names.
        """
        scenario = pin_commits(scenario)
        hashes = pin_value(("inputs", describe_workload(scenario), scenario.seed), partial(hash_inputs, scenario))
        inputs = cls.from_scenario(scenario, None)
        return replace(inputs, inputs=hashes, libraries=find_versions([*libraries, *list_libraries(scenario)]))

    @classmethod
    def from_scenario(cls, scenario: Scenario, data: str | None, tensors: SharedTensors | None = None) -> DriverInputs:
        """Serialize ``scenario`` and hash its inputs. Call this in the driver."""
        return_objects()  # a notebook's functions are pickled with the modules that they refer to
        plain = scenario.to_dict()
        config = PortableConfig.pack(plain)
        names = _name_user_modules()
        paths = _user_module_files() - config.files
        imported = {path: _hash_imported(path, get_import_time(names.get(path, ""))) for path in paths}
        named = map(Path, PortableConfig.pack({key: plain[key] for key in (*TIMING_SECTIONS, "schedule")}).files)
        files = {str(path): _sha256([path]) for path in named if path.is_file() and path.suffix != ".py"}
        tensors = tensors or capture_tensors(scenario)
        model = get_attached_config(scenario)
        inputs = cls(config, data, _hash_code(scenario), imported, files, model, tensors, commits=get_commits(scenario))
        return replace(inputs, edited=_find_edited_modules(names))

    def load_scenario(self) -> Scenario:
        """Return the scenario with paths resolved for this node. Raise InputError if a file is missing here."""
        scenario = Scenario.from_dict({**self.config.unpack(), **({"engine": self.engine} if self.engine else {})})
        return attach_commits(attach_config(scenario, self.model), self.commits)

    def install_tensors(self, scenario: Scenario) -> None:
        """Give the user's modules in this process the driver's weights. Raise InputError if that is not possible."""
        if self.tensors is not None and (functions := scenario.workload.list_user_functions()):
            self.tensors.install(functions)

    def check(self, scenario: Scenario, task: Task | None, build_again: Callable[[], Task] | None = None) -> None:
        """Raise InputError if this node's code, data or model differs from the driver's.

        Args:
            build_again: returns a second task like ``task``, for :func:`simdist._src.runs.start_state.check_start`.
        """
        if self.libraries:
            check_libraries(("the driver", self.libraries), format_node_name())
        self._check_edited_modules()
        if mismatches := ", ".join(self._find_mismatches(scenario, task)):
            raise InputError(
                f"{mismatches}: got different contents on {format_node_name()} than on the driver; expected the same "
                "on every "
                "node. Look for files that changed after launch, that .gitignore or .rayignore exclude from the "
                "upload, or that differ at a path outside the working directory"
            )
        if self.start is not None and task is not None and build_again is not None:
            describe = partial(describe_start, scenario, place=format_node_name())
            if warning := check_start(self.start, describe(task), lambda: describe(build_again())):
                post_notice(warning)

    @contextmanager
    def explain_errors(self) -> Iterator[None]:
        """Name this node, and the library, commit or upload that it lacks, if that is why the block fails."""
        try:
            with explain_missing_uploads():
                yield
        except InputError:
            if self.start is not None:
                check_libraries((self.start.place, self.start.libraries), format_node_name())
            check_commits(self.commits, format_node_name())
            raise

    def _check_edited_modules(self) -> None:
        """Raise InputError if this process has imported a newer file of a module than the driver."""
        for file, name in _name_user_modules().items() if self.edited else ():
            is_new = name in self.edited and not is_edited_since_import(name, file)
            if is_new and _sha256([Path(file)]) != self.edited[name]:
                raise InputError(
                    f"got the module {name}, which was edited after the driver imported it, so {format_node_name()} "
                    f"would run other code; expected importlib.reload({name}) and new definitions of what uses it, or "
                    "a restart of Python"
                )

    def _find_mismatches(self, scenario: Scenario, task: Task | None) -> Iterator[str]:
        workload = self.config.data["workload"]
        data = f"the data of {workload.get('corpus') or 'the workload'}"
        if task is not None and self.data not in (None, task.data_hash):
            yield data
        for name, digest in hash_inputs(scenario).items() if self.inputs else ():
            if self.inputs.get(name, digest) != digest:
                yield data if name == "data" else f"{name} of {workload.get('model')}"
        yield from (name for name, digest in _hash_code(scenario).items() if self.code.get(name, digest) != digest)
        here, loaded = self.config.local_path, _user_module_files()
        for path, expected in self.imported.items():
            if here(path) in loaded and _hash_imported(here(path)) != expected:
                yield path
        yield from (path for path, expected in self.files.items() if _sha256([Path(here(path))]) != expected)


def build_for_actors(scenario: Scenario, build: Callable[[], Task]) -> Task:
    """Return ``build()``, and keep the state in which it found the user's tensors for :meth:`DriverInputs.from_task`.

    If the model function fills a cache here, then it also does in each actor, and draws the same random numbers.
    """
    tensors = capture_tensors(scenario)
    task = build()
    if tensors and task.shares_module:
        _captured[task] = tensors
    return task


def capture_tensors(scenario: Scenario) -> SharedTensors | None:
    """Return the tensors that the workload's functions refer to, for other processes, or None if there are none."""
    if functions := scenario.workload.list_user_functions():
        # The functions may be importable only on the nodes. If not, the error is reported there.
        with suppress(InputError):
            return SharedTensors(functions, scenario.seed)
    return None


def describe_workload(scenario: Scenario) -> str:
    """Return a key that is equal for scenarios that build the same model and data from the same seed."""
    return repr((scenario.to_dict()["workload"], scenario.dtype))


def hash_inputs(scenario: Scenario) -> dict[str, str]:
    """Return hashes of a workload's data and files as far as this process can read them without building a model."""
    if not is_built_in(scenario.workload):
        return {}
    try:
        with trap_exit(InputError), preserve_user_state():
            return scenario.workload.hash_inputs(scenario.seed, scenario.torch_dtype)
    except Exception:  # the data may exist only on the nodes; if not, the run reports the error there
        return {}


def _name_user_modules() -> dict[str, str]:
    """Return the names of the imported modules that are not installed, by file."""
    namespaces = [vars(module) for module in [*sys.modules.values()] if type(module) is ModuleType]
    own = (
        namespace
        for namespace in namespaces
        if namespace.get("__name__") != MAIN and namespace.get("__file__") and is_user_namespace(namespace)
    )
    return {namespace["__file__"]: namespace["__name__"] for namespace in own}


def _find_edited_modules(names: Mapping[str, str]) -> dict[str, str | None]:
    """Return :attr:`DriverInputs.edited` for the modules ``names``, by file, and remember the hashes of the others."""
    edited = {}
    for file, name in names.items():
        key = file, get_import_time(name)
        if is_edited_since_import(name, file):
            edited[name] = _unedited.get(key)
        elif key not in _unedited and os.path.isfile(file):
            _unedited[key] = _sha256([Path(file)])
    return edited


def _user_module_files() -> set[str]:
    """Return the files of modules that were loaded by path or imported from the working directory."""
    files = {vars(module).get("__file__") for module in [*sys.modules.values()] if type(module) is ModuleType}
    home, installed = os.getcwd() + os.sep, (str(PACKAGE), *{sysconfig.get_path(key) for key in ("stdlib", "purelib")})
    plain = {file for file in files if file and file.startswith(home) and not file.startswith(installed)}
    return set(filter(os.path.isfile, plain | hash_loaded_files().keys()))


def _hash_code(scenario: Scenario) -> dict[str, str]:
    return {"simdist's own code": _hash_imported(str(PACKAGE)), **hash_user_code(scenario.to_dict())}


@cache
def _hash_imported(path: str, imported_at: float | None = None) -> str:
    """Return the hash of a module or package, cached because the process runs the same code until it reloads it."""
    return _sha256(sorted(Path(path).rglob("[!.]*.py")) if Path(path).is_dir() else [Path(path)])


def _sha256(files: Iterable[Path]) -> str:
    return hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()
