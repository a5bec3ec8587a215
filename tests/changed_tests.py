"""Print the test files that the changes since a commit can affect, by the reverse import graph.

    python -m tests.changed_tests HEAD

An import from a package counts as an import of the module that defines the name, or every test would depend on every
module. Scenarios select methods by name, and child processes run scripts, without any import. A change therefore also
selects the test folder that mirrors it.
"""

import ast
import subprocess
import sys
from pathlib import Path

import networkx as nx

ROOT = Path(__file__).parents[1]
AFFECTING_ALL = {".python-version", "pyproject.toml", "constraints.txt", "tests/conftest.py", "tests/sampling.py"}
#: These tests read files, instead of importing them.
READERS = {
    ".md": ("tests/pages/", "tests/test_docs.py"),
    ".py": ("tests/test_architecture.py", "tests/test_reference.py"),
}


def name_module(file):
    return file.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def list_imports(source):
    """Return each imported ``(module, name)``. An attribute, as in ``simdist.run``, counts as an import too."""
    imports = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            imports.update((alias.name, "") for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            imports.update((node.module, alias.name) for alias in node.names)
        elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "simdist":
            imports.add(("simdist", node.attr))
    return imports


def build_graph(sources):
    """Return a graph in which a path leads from each module to all that depend on it, given the sources by file."""
    graph = nx.DiGraph()
    for file, source in sources.items():
        importer = name_module(file)
        for module, name in list_imports(source):
            # A package passes each name on separately.
            target = f"{importer}.{name}" if file.endswith("__init__.py") else importer
            graph.add_edges_from([(module, target), (f"{module}.{name}", target)])
    return graph


def select_tests(changed, sources):
    """Return the test files among ``sources`` that the ``changed`` files can affect."""
    tests = sorted(file for file in sources if file.startswith("tests/") and Path(file).name.startswith("test_"))
    if AFFECTING_ALL.intersection(changed):
        return tests
    graph = build_graph(sources)
    modules = {name_module(file) for file in changed}
    affected = modules.union(*(nx.descendants(graph, module) for module in modules if module in graph))
    prefixes = []
    for path in map(Path, changed):
        prefixes += READERS.get(path.suffix, ())
        if len(path.parts) > 1 and str(path) not in tests:
            folders = [part for part in path.parent.parts if part not in ("simdist", "_src", "tests")][:2]
            area = "/".join(folders) or path.name
            prefixes += [f"tests/{area}/", f"tests/test_{area}"]
    return [file for file in tests if name_module(file) in affected or file.startswith(tuple(prefixes))]


def _list_files(*arguments):
    return subprocess.check_output(["git", *arguments], cwd=ROOT, encoding="utf-8").splitlines()


if __name__ == "__main__":
    untracked = _list_files("ls-files", "--others", "--exclude-standard")
    files = [file for file in _list_files("ls-files") + untracked if file.endswith(".py") and (ROOT / file).exists()]
    edited = _list_files("diff", "--name-only", "--no-renames", sys.argv[1]) + untracked
    print(*select_tests(edited, {file: (ROOT / file).read_text("utf-8") for file in files}))
