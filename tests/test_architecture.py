"""The package's structure: which modules may use a library, read a clock or suspend.

``lint-imports`` checks the order of the packages. If a test fails, move the code, or change the rule here and in
docs/architecture.md.
"""

from __future__ import annotations

import ast
import gc
import re
import subprocess
import sys
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from fnmatch import fnmatch
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
FILES = sorted(path.relative_to(ROOT).as_posix() for path in (ROOT / "simdist").rglob("*.py"))
#: The file of each module.
MODULES = {file.removesuffix(".py").removesuffix("/__init__").replace("/", "."): file for file in FILES}
SCRIPTS = sorted(
    path.relative_to(ROOT).as_posix() for folder in ("scenarios", "analysis") for path in (ROOT / folder).rglob("*.py")
)

#: Only this package knows earlier releases.
MIGRATION = "simdist/_src/runs/storage/migration/"
#: Its one module that loads torch, which only the code that restores workers imports.
STATE_MIGRATION = "simdist/_src/runs/storage/migration/checkpoint_states.py"

#: The only modules that import the migration, by what they read.
MIGRATION_CALLERS = {
    "settings": "runs/storage/schemas runs/storage/run_reader runs/scenario/loading runs/scenario/stored_models "
    "runs/sweep/runner runs/scenario/scenario runs/sweep/stored_starts runs/sweep/sweep_file "
    "runs/stored_defaults",
    "checkpoints": "runs/storage/checkpoints runs/storage/recorder runs/checkpointing runs/resume runs/resharding "
    "runs/final_parameters extras/real_jobs/checkpoint_loading extras/real_jobs/optimizer_base",
    "recordings": "runs/relaunch runs/retime/replay runs/retime/runner reports/compare/unsent_averages "
    "reports/simulation/required_bandwidth frontend/commands/report_command runs/folder "
    "runs/storage/retimed_tables",
    "measurements": "runs/scenario/method_profiles",
}

#: The modules that a pickle of an earlier release imports first.
PICKLE_ENTRIES = {file for file in FILES if fnmatch(file, "simdist/optim/[a-z]*.py")}

#: The only files that may import each library.
LIBRARY_USERS: dict[str, tuple[str, ...]] = {
    "ray": (
        "simdist/_src/engines/ray/*.py",
        "simdist/_src/extras/launcher/driver/script_hosts.py",
        "scenarios/one_file.py",
    ),
    "networkx": (
        "simdist/_src/clock/network/*.py",
        "simdist/_src/training/schedules/decentralized/graphs.py",
        "scenarios/custom_topology.py",
    ),
    "numba": ("simdist/_src/clock/network/flow_solver.py", "simdist/_src/training/optimizers/adamw_kernel.py"),
    "matplotlib": (
        "simdist/_src/reports/figures/*.py",
        "simdist/_src/frontend/commands/plan_figure.py",
        "analysis/*.py",
        "scenarios/one_file.py",
        "scenarios/published_at_scale.py",
    ),
    "pyarrow": (
        "simdist/_src/runs/storage/*.py",
        "simdist/_src/reports/*.py",
        "simdist/_src/base/files/record_readers.py",
        "simdist/_src/extras/loss_logs/readers.py",
        "simdist/_src/models/data/token_files.py",
    ),
    "pandas": (
        "simdist/_src/runs/storage/*.py",
        "simdist/_src/reports/*.py",
        "simdist/_src/frontend/api/dataframes.py",
    ),
    "fsspec": ("simdist/_src/base/files/remote.py",),
    "tensorboard": ("simdist/_src/runs/tracking/tensorboard.py", "simdist/_src/extras/loss_logs/tensorboard_reader.py"),
    "wandb": ("simdist/_src/runs/tracking/wandb.py",),
    "mlflow": ("simdist/_src/runs/tracking/mlflow.py",),
    "trackio": ("simdist/_src/runs/tracking/trackio.py",),
    "jinja2": ("simdist/_src/reports/page/template_loader.py",),
    "opacus": ("simdist/_src/runs/privacy_accounting.py",),
    "sklearn": ("simdist/_src/models/digits.py", "scenarios/*.py"),
    "transformers": (
        "simdist/_src/models/hugging_face.py",
        "simdist/_src/models/gpu_kernels/substitution.py",
        "scenarios/scripts/*.py",
    ),
    "peft": ("simdist/_src/models/lora.py",),
    "datasets": ("simdist/_src/base/files/table_reader.py",),
    "PIL": ("simdist/_src/models/data/image_folder.py",),
    "yaml": ("simdist/_src/base/files/yaml_io.py",),
    "typer": tuple(
        f"simdist/_src/frontend/commands/{name}.py" for name in ("cli", "declarations/*", "output", "options")
    ),
    "torch.distributed": (
        "simdist/_src/engines/ipc/torch_transport.py",
        "simdist/_src/extras/real_jobs/*.py",
        "simdist/_src/extras/measurement/*.py",
        "simdist/_src/extras/launcher/rank/*.py",
        "scenarios/scripts/*.py",
    ),
}

#: Scripts that compare simdist with a reference. They may use its internals and torch.distributed.
COMPARISON_SCRIPTS = (
    "analysis/fidelity/*.py",
    "analysis/benchmarks/*.py",
    "analysis/findings/*.py",
    "analysis/verdicts/*.py",
    "analysis/search/*.py",
    "analysis/toy/*.py",
    "analysis/gallery.py",
    "analysis/attacker_share.py",
)

#: Private members of Python and PyTorch whose names simdist also uses.
LIBRARY_MEMBERS = [
    "_args",
    "_device",
    "_devices",
    "_end_coalescing",
    "_fields",
    "_get_backend",
    "_indices",
    "_make",
    "_ops",
    "_start_coalescing",
    "_target",
    "_version",
]

#: Modules that may be part of a cycle: the package imports all of its exports for type checkers.
CYCLE_EXCEPTIONS = ("simdist",)

#: Packages that must not load torch, even indirectly.
NO_TORCH = ("clock", "runs/storage", "runs/tracking", "reports", "extras/loss_logs", "base/machine", "base/files")

#: The files that determine bytes and simulated times.
TIMING_FILES = (
    "simdist/_src/clock/network/*.py",
    "simdist/_src/clock/communication/*.py",
    "simdist/_src/clock/timing/*.py",
    "simdist/_src/engines/*.py",
    "simdist/_src/base/settings/units.py",
)
#: Functions of ``math`` and NumPy whose rounding depends on the processor or the C library.
UNPORTABLE_FUNCTIONS = re.compile(
    r"(math|np|numpy)\.(exp|exp2|expm1|log|log2|log10|log1p|logaddexp|pow|power|float_power|cbrt|hypot|dist|(a|arc)?"
    r"(sin|cos|tan)[h2]?|l?gamma|erfc?)"
)

#: The files that may read the wall clock, because they drive a run or wait for other processes.
WALL_TIME = (
    "simdist/_src/runs/storage/migration/data_hashes.py",  # formats the date of a file, and reads no clock
    "simdist/_src/engines/ipc/torch_transport.py",  # states timeouts, and reads no clock
    "simdist/_src/base/machine/cpu_load.py",
    "simdist/_src/base/machine/import_times.py",  # compares with the dates of files
    "simdist/_src/base/machine/signals.py",
    "simdist/_src/runs/builders.py",
    "simdist/_src/runs/session.py",
    "simdist/_src/runs/checkpointing.py",
    "simdist/_src/runs/storage/output_folder.py",
    "simdist/_src/runs/event/record.py",
    "simdist/_src/extras/launcher/driver/record.py",
    "simdist/_src/extras/launcher/driver/folder.py",
    "simdist/_src/extras/launcher/driver/script_hosts.py",
    "simdist/_src/extras/launcher/block.py",
    "simdist/_src/extras/launcher/host*.py",
    "simdist/_src/extras/launcher/rank/compute_meters.py",
    "simdist/_src/extras/launcher/rank/streams.py",
    "simdist/_src/engines/ray/*.py",
    "simdist/_src/engines/ipc/rendezvous.py",
    "simdist/_src/frontend/commands/watch_command.py",
    "simdist/_src/frontend/commands/gpu_report.py",
    "simdist/_src/extras/measurement/compute_clock.py",
    "simdist/_src/extras/measurement/ranks.py",  # states a timeout
    "simdist/_src/frontend/checks/gpu_checks.py",
)

#: The only file that suspends a coroutine, and the files that may import it. Others use their mesh or worker.
SUSPENDS = "simdist/_src/worker/program/suspend.py"
MAY_SUSPEND = (
    "simdist/_src/worker/program/concurrency.py",
    "simdist/_src/worker/program/interception.py",
    "simdist/_src/worker/program/nonblocking.py",
    "simdist/_src/worker/program/offers.py",
    "simdist/_src/worker/program/repeats.py",
    "simdist/_src/worker/program/repeated_calls.py",
    "simdist/_src/worker/program/mesh.py",
    "simdist/_src/worker/program/worker.py",
)

#: The files that seed or check the global generators, which third-party optimizers and users' code draw from.
SEEDS = (
    "simdist/_src/training/optimizers/torch_bridge/functional_step.py",
    "simdist/_src/extras/launcher/rank/main.py",
    "simdist/_src/models/rng.py",
    "simdist/_src/models/user_rng_check.py",
)


@dataclass(frozen=True)
class Import:
    """An imported module and its line. It may be imported only for annotations, or ``late``, inside a function."""

    module: str
    line: int
    typing_only: bool
    late: bool


@cache
def tree_of(file: str) -> ast.Module:
    return ast.parse((ROOT / file).read_text("utf-8"), file)


@cache
def nodes_of(file: str) -> tuple[ast.AST, ...]:
    return tuple(ast.walk(tree_of(file)))


@cache
def imports_of(file: str) -> tuple[Import, ...]:
    def walk(node: ast.AST, typing_only: bool, late: bool) -> Iterator[Import]:
        if isinstance(node, ast.Import):
            yield from (Import(alias.name, node.lineno, typing_only, late) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            module = "." * node.level + (node.module or "")
            # An imported name can be a module itself.
            names = {name if (name := f"{module}.{alias.name}") in MODULES else module for alias in node.names}
            yield from (Import(name, node.lineno, typing_only, late) for name in sorted(names))
        late = late or isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef))
        guarded = isinstance(node, ast.If) and ast.unparse(node.test).endswith("TYPE_CHECKING")
        for field, value in ast.iter_fields(node):
            for child in value if isinstance(value, list) else [value]:
                if isinstance(child, ast.AST) and not isinstance(child, ast.expr):  # no expression holds an import
                    yield from walk(child, typing_only or (guarded and field == "body"), late)

    return tuple(walk(tree_of(file), False, False))


@pytest.fixture(scope="module", autouse=True)
def _pause_garbage_collection() -> Iterator[None]:
    """Keep the collector from rescanning the syntax trees, both here and in later tests."""
    gc.disable()
    yield
    nodes_of.cache_clear()
    tree_of.cache_clear()
    gc.enable()


def matches(file: str, patterns: tuple[str, ...]) -> bool:
    return any(fnmatch(file, pattern) for pattern in patterns)


def get_package(file: str) -> str:
    """Return the package in ``_src`` that contains a file, or "" for a public module."""
    return Path(file).parts[2] if "/_src/" in file else ""


def within(module: str, allowed: Collection[str]) -> bool:
    return any(module == name or module.startswith(name + ".") for name in allowed)


def loaded_by(module: str) -> dict[str, str]:
    """Return the modules that importing ``module`` loads, each with its first importer."""
    found = {module: ""}
    waiting = [module]
    while waiting:
        name = waiting.pop(0)
        if name not in MODULES:
            continue
        packages = [name.rpartition(".")[0]] if "." in name else []
        asked = [each.module for each in imports_of(MODULES[name]) if not (each.typing_only or each.late)]
        for one in (*packages, *asked):
            if one not in found:
                found[one] = name
                waiting.append(one)
    return found


def test_tables_name_existing_files() -> None:
    patterns = [pattern for users in LIBRARY_USERS.values() for pattern in users]
    for pattern in (*patterns, *TIMING_FILES, *WALL_TIME, SUSPENDS, *MAY_SUSPEND, *SEEDS):
        assert any(fnmatch(file, pattern) for file in FILES + SCRIPTS), pattern


def test_public_modules_only_export() -> None:
    """Apart from the package's two entry points, the code is in ``_src``."""
    public = {file for file in FILES if "/_src/" not in file} - {"simdist/__init__.py", "simdist/__main__.py"}
    definitions = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.Lambda)
    assert [file for file in public if any(isinstance(node, definitions) for node in nodes_of(file))] == []


def test_the_implementation_does_not_import_public_modules() -> None:
    """Contributed methods do, because they are written as a user would write them."""
    wrong = [
        f"{file}:{found.line}: {found.module}"
        for file in FILES
        if "/_src/" in file and "/contrib/" not in file
        for found in imports_of(file)
        if found.module.startswith("simdist.") and not found.module.startswith("simdist._src.")
    ]
    assert not wrong, "\n".join(wrong)


def test_private_members_stay_in_their_package() -> None:
    """A member that another package needs has a plain name, and is in INTERNAL_MEMBERS if its class is documented."""
    owners: dict[str, set[str]] = {}
    uses = []
    for file in FILES:
        for node in nodes_of(file):
            is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
            name = node.name if is_function else getattr(getattr(node, "target", None), "id", None)
            if isinstance(node, ast.Attribute):
                if getattr(node.value, "id", None) not in ("self", "cls"):
                    uses.append((node.attr, file, node.lineno))
                elif isinstance(node.ctx, ast.Store):
                    name = node.attr
            if name and re.fullmatch(r"_[a-z]\w*", name) and name not in LIBRARY_MEMBERS:
                owners.setdefault(name, set()).add(get_package(file))
    wrong = [
        f"{file}:{line}: {name}"
        for name, file, line in uses
        if name in owners and get_package(file) not in owners[name]
    ]
    assert not wrong, "\n".join(wrong)


def test_only_one_function_tells_built_in_classes_from_others() -> None:
    assert [file for file in FILES if '__module__.startswith("simdist' in (ROOT / file).read_text("utf-8")] == [
        "simdist/_src/base/settings/__init__.py"
    ]


def test_only_readers_of_stored_data_import_the_migration() -> None:
    outside = [file for file in FILES if not file.startswith(MIGRATION)]
    migration = {"simdist._src.runs.storage.migration"}
    importers = {file for file in outside for one in imports_of(file) if within(one.module, migration)}
    callers = {f"simdist/_src/{name}.py" for names in MIGRATION_CALLERS.values() for name in names.split()}
    assert importers == callers | PICKLE_ENTRIES


def test_modules_have_no_cycle() -> None:
    """This includes cycles within a package, and imports for annotations."""
    waiting = {
        module: {found.module for found in imports_of(file) if found.module in MODULES} - {module}
        for module, file in MODULES.items()
        if module not in CYCLE_EXCEPTIONS
    }
    while free := [module for module, others in waiting.items() if not others & waiting.keys()]:
        for module in free:
            del waiting[module]
    assert not waiting, "cycles among these: " + ", ".join(sorted(waiting))


@pytest.mark.parametrize("package", NO_TORCH)
def test_package_does_not_load_torch(package: str) -> None:
    wrong = []
    for module, file in MODULES.items():
        found = loaded_by(module) if file.startswith(f"simdist/_src/{package}/") and file != STATE_MIGRATION else {}
        if name := next((name for name in found if within(name, ["torch"])), ""):
            way = [name]
            while found[way[-1]]:
                way.append(found[way[-1]])
            wrong.append(" <- ".join(way))
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize(
    "module", ["simdist._src.frontend.api.training", "simdist._src.frontend.commands.cli", "simdist._src.runs.runner"]
)
def test_a_plain_run_loads_neither_planner_nor_launcher(module: str) -> None:
    assert [
        name
        for name in loaded_by(module)
        if within(name, ["simdist._src.extras.planner", "simdist._src.extras.launcher"])
    ] == []


def test_plotting_scripts_import_only_results() -> None:
    """Scenario files in the same folders are exempt."""

    def is_scenario(file: str) -> bool:
        functions = {node.name for node in tree_of(file).body if isinstance(node, ast.FunctionDef)}
        return bool(functions & {"scenario", "sweep"})

    scripts = [
        file
        for file in SCRIPTS
        if file.startswith("analysis/") and not matches(file, COMPARISON_SCRIPTS) and not is_scenario(file)
    ]
    allowed = {
        "simdist._src.base.files.formats",
        "simdist._src.runs.storage",
        "simdist._src.reports",
        "simdist._src.extras.studies.comparison",
    }
    wrong = [
        f"{file}:{found.line}: {found.module}"
        for file in scripts
        for found in imports_of(file)
        if within(found.module, {"simdist"}) and not within(found.module, allowed)
    ]
    assert not wrong, "\n".join(wrong)


def test_libraries_are_confined_to_their_files() -> None:
    wrong = []
    for file in FILES + SCRIPTS:
        if matches(file, COMPARISON_SCRIPTS):
            continue
        for found in imports_of(file):
            if found.typing_only:
                continue
            for library, users in LIBRARY_USERS.items():
                if within(found.module, {library}) and not matches(file, users):
                    wrong.append(f"{file}:{found.line}: {library} is imported in {', '.join(users)} only")
    assert not wrong, "\n".join(wrong)


def test_libraries_are_declared() -> None:
    """What simdist imports is in pyproject.toml, not merely pulled in by something else that is."""
    text = (ROOT / "pyproject.toml").read_text("utf-8")
    project = text[: text.index("dev = [")]
    declared = {name.lower() for name in re.findall(r'^ *(?:\w+ = \[)?"([A-Za-z0-9_-]+)>=', project, re.MULTILINE)}
    distribution = {"yaml": "pyyaml", "sklearn": "scikit-learn", "pydantic_core": "pydantic", "PIL": "pillow"}
    known = {"simdist", "analysis", "scenarios", *sys.stdlib_module_names}
    roots = {found.module.split(".")[0]: file for file in FILES + SCRIPTS for found in imports_of(file)}
    missing = {
        root: file
        for root, file in roots.items()
        if root not in known and distribution.get(root, root.replace("_", "-")) not in declared
    }
    assert not missing


def test_one_file_suspends() -> None:
    """``await`` means communication or time, because every suspension comes from one function."""
    wrong = []
    for file in FILES:
        for found in imports_of(file):
            if found.module == SUSPENDS.removesuffix(".py").replace("/", ".") and not matches(file, MAY_SUSPEND):
                wrong.append(f"{file}:{found.line}: ask through the mesh or the worker")
            if within(found.module, {"asyncio", "trio", "anyio"}):
                wrong.append(f"{file}:{found.line}: {found.module} is another event loop")
        for node in nodes_of(file):
            line = f"{file}:{getattr(node, 'lineno', 0)}"
            if isinstance(node, ast.AsyncFunctionDef) and any(isinstance(x, ast.Yield) for x in ast.walk(node)):
                wrong.append(f"{line}: asynchronous generator")
            if isinstance(node, (ast.AsyncFor, ast.AsyncWith)):
                wrong.append(f"{line}: only await suspends")
            coroutine = getattr(node, "attr", None) == "coroutine" and ast.unparse(node) == "types.coroutine"
            awaitable = isinstance(node, ast.FunctionDef) and node.name == "__await__"
            if (coroutine or awaitable) and file != SUSPENDS:
                wrong.append(f"{line}: only {SUSPENDS} suspends")
    assert not wrong, "\n".join(wrong)
    assert sum(isinstance(node, ast.Yield) for node in ast.walk(tree_of(SUSPENDS))) == 1


def test_wall_clock_and_global_generators_are_confined() -> None:
    wrong = []
    for file in FILES:
        for found in imports_of(file):
            if found.module in ("time", "datetime") and not matches(file, WALL_TIME):
                wrong.append(f"{file}:{found.line}: simulated time only; have a clock passed in")
            if found.module in ("random", "numpy.random") and file not in SEEDS:
                wrong.append(f"{file}:{found.line}: draw from simdist.program.random, keyed by purpose")
    assert not wrong, "\n".join(wrong)


def test_timing_code_avoids_platform_dependent_rounding() -> None:
    """simdist/_src/clock/network/lognormal.py has portable replacements."""
    wrong = [
        f"{file}:{node.lineno}: {ast.unparse(node)}: not the same bits on every processor"
        for file in FILES
        if matches(file, TIMING_FILES)
        for node in nodes_of(file)
        if isinstance(node, ast.Attribute) and UNPORTABLE_FUNCTIONS.fullmatch(ast.unparse(node))
    ]
    assert not wrong, "\n".join(wrong)


def test_kernels_take_leading_worker_axes() -> None:
    """The same code runs for one worker and for a cohort, so it cannot assume dims or branch on a tensor's value."""
    instead = {"T": "write .mT", "item": "a cohort has one value per worker", "tolist": "a cohort has many values"}
    wrong = [
        f"{file}:{node.lineno}: .{node.attr}: {instead[node.attr]}"
        for file in FILES
        if "/optimizers/" in file or "/linalg/" in file
        for node in nodes_of(file)
        if isinstance(node, ast.Attribute) and node.attr in instead
    ]
    assert not wrong, "\n".join(wrong)


def test_modules_and_public_definitions_have_docstrings() -> None:
    wrong = []
    for file in FILES:
        tree = tree_of(file)
        if not ast.get_docstring(tree):
            wrong.append(f"{file}: no docstring")
        wrong += [
            f"{file}:{node.lineno}: {node.name} has no docstring"
            for node in tree.body
            if isinstance(node, (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef))
            and not node.name.startswith("_")
            and not ast.get_docstring(node)
            and "overload" not in map(ast.unparse, node.decorator_list)
        ]
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize("module", ["simdist", "simdist._src.frontend.commands.cli"])
def test_light_imports(module: str) -> None:
    """``simdist --help`` does not wait for torch."""
    heavy = {"torch", "ray", "matplotlib", "pyarrow", "pandas"}
    code = f"import sys, {module}; print(*sorted({heavy} & set(sys.modules)))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, cwd=ROOT, check=True)
    assert done.stdout.split() == []
