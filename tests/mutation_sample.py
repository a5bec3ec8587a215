"""Apply a seeded sample of Cosmic Ray's one-line mutations, and print those that the quick tests miss.

    make test-mutations ARGS="--seed 1"

Each area gets an equal share of the sample, and each line in it the same chance. With ``--since COMMIT``, the sample is
of the package's lines that are newer than that commit.

The quick suite runs once to find the test files that execute each sampled line, and each mutant then runs against those
files, in a copy of the working tree. A mutant whose tests time out does not count as caught. Only reading can tell
whether a survivor is equivalent to the original.
"""

import argparse
import ast
import difflib
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from queue import Queue
from typing import NamedTuple

import pytest

ROOT = Path(__file__).parents[1]
SOURCE = ROOT / "simdist" / "_src"
#: The training step, the ledger, the clock and the verdict, as folders in ``SOURCE``.
AREAS = ("training/parallelism", "clock/communication", "clock/timing", "reports/compare")
TIMEOUT_SECONDS = 600
#: The number of test files that run first, because collecting all files can take longer than catching the mutant.
NEAREST_FILES = 4
PYTEST = (sys.executable, "-B", "-m", "pytest", "-q", "-p", "no:cacheprovider")
#: A module that logs which test executes a sampled line. The processes that a test starts inherit its name.
PROBE = """
import os

seen = set()

def record(index):
    entry = index, os.environ.get("PYTEST_CURRENT_TEST")
    if entry[1] and entry not in seen:
        seen.add(entry)
        with open({log!r}, "a", encoding="utf-8") as log:
            print(index, entry[1].partition("::")[0], file=log)
"""


class Mutant(NamedTuple):
    """The ``occurrence``-th application of a Cosmic Ray operator to a file, which changes ``line``."""

    file: Path
    line: int
    operator: str
    occurrence: int


def list_annotations(source):
    """Return the start and end of each annotation, which no test could tell from its mutants."""
    nodes = [getattr(node, key, None) for node in ast.walk(ast.parse(source)) for key in ("annotation", "returns")]
    return [((node.lineno, node.col_offset), (node.end_lineno, node.end_col_offset)) for node in nodes if node]


def list_places(file):
    """Return the mutants of each place in a file."""
    from cosmic_ray import plugins
    from cosmic_ray.ast import ast_nodes, get_ast

    source = (ROOT / file).read_text("utf-8")
    annotations = list_annotations(source)
    nodes = list(ast_nodes(get_ast(source)))
    places = defaultdict(list)
    for name in sorted(plugins.operator_names()):
        if not (operator := plugins.get_operator(name)).arguments() and name != "core/NoOp":
            starts = [start for node in nodes for start, _ in operator().mutation_positions(node)]
            for occurrence, start in enumerate(starts):
                if not any(first <= start < last for first, last in annotations):
                    places[start].append(Mutant(file, start[0], name, occurrence))
    return list(places.values())


def list_lines(area):
    """Return the file and number of every line in a package."""
    files = sorted(path.relative_to(ROOT) for path in (SOURCE / area).rglob("*.py"))
    return [(file, line) for file in files for line in range(1, (ROOT / file).read_text("utf-8").count("\n") + 1)]


def list_new_lines(commit):
    """Return the file and number of every line of the subpackages that was added or changed after a commit."""
    command = ["git", "diff", "--unified=0", "--no-prefix", "--no-color", commit, "--", "simdist/*/*.py"]
    lines = []
    for text in subprocess.check_output(command, cwd=ROOT, encoding="utf-8").splitlines():
        if text.startswith("+++ "):
            file = Path(text.removeprefix("+++ "))
        elif hunk := re.match(r"@@ \S+ \+(\d+)(?:,(\d+))?", text):
            lines += [(file, int(hunk[1]) + offset) for offset in range(int(hunk[2] or 1))]
    return lines


def apply_mutant(mutant, source):
    """Return the source of a mutant's file with the mutation."""
    from cosmic_ray import plugins
    from cosmic_ray.mutating import mutate_code

    return mutate_code(source, plugins.get_operator(mutant.operator)(), mutant.occurrence)


def is_valid(mutant):
    """Return whether a mutant compiles. Any test would catch a syntax error, such as ``{//x}`` for ``{**x}``."""
    try:
        ast.parse(apply_mutant(mutant, (ROOT / mutant.file).read_text("utf-8")))
    except SyntaxError:
        return False
    return True


def draw_sample(lines, count, draw):
    """Draw lines evenly until ``count`` of them have valid mutants, which spares parsing every file."""
    draw.shuffle(lines)
    places = {}
    sample = []
    for file, line in lines:
        if len(sample) == count:
            break
        if file not in places:
            places[file] = list_places(file)
        if own := [mutants for mutants in places[file] if mutants[0].line == line]:
            mutant = draw.choice(draw.choice(own))
            if is_valid(mutant):
                sample.append(mutant)
    return sample


def find_statements(module, line):
    """Return the statement that contains a line or, if the line runs on import, the first of every function."""
    functions = [node for node in ast.walk(module) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    bodies = [function.body[1:] if ast.get_docstring(function) else function.body for function in functions]
    nodes = [node for body in bodies for statement in body for node in ast.walk(statement)]
    enclosing = [node for node in nodes if isinstance(node, ast.stmt) and node.lineno <= line <= node.end_lineno]
    return [max(enclosing, key=lambda node: node.lineno)] if enclosing else [body[0] for body in bodies if body]


def insert_probes(source, lines):
    """Return ``source`` with a call of the probe before each of ``lines``, which are keyed by their sample index."""
    module = ast.parse(source)
    probes = defaultdict(list)
    for index, line in lines.items():
        for statement in find_statements(module, line):
            probes[statement] += ast.parse(f"__import__('simdist.probe').probe.record({index})").body

    class Inserter(ast.NodeTransformer):
        def visit(self, node):
            self.generic_visit(node)
            return [*probes[node], node] if node in probes else node

    return ast.unparse(Inserter().visit(module))


def copy_tree(tree):
    """Copy the working tree to a new folder, without its environment and outputs."""
    outputs = {".venv", ".mypy_cache", "build", "runs"}
    return shutil.copytree(ROOT, tree, ignore=lambda folder, _: outputs if Path(folder) == ROOT else ())


def run_tests(tree, arguments, timeout=None):
    """Return the IDs of the tests that fail in a copy of the working tree, or of the files that cannot be imported."""
    environment = os.environ | {"PYTHONPATH": str(tree), "OMP_NUM_THREADS": "1"}
    with tempfile.TemporaryFile("w+") as output:
        options = {"cwd": tree, "env": environment, "stdout": output, "stderr": output, "start_new_session": True}
        with subprocess.Popen([*PYTEST, *arguments], **options) as process:
            try:
                status = process.wait(timeout)
            except BaseException:
                os.killpg(process.pid, signal.SIGKILL)
                raise
        output.seek(0)
        failures = re.findall(r"^(?:FAILED|ERROR) ([^\s\[]+\.py[^\s\[]*)", output.read(), re.MULTILINE)
    if status in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
        return []
    return failures or [argument for argument in arguments if ".py" in argument]


def find_tests(tree, sample, options):
    """Return the test files for each mutant, nearest first: those that execute its line, or import its module."""
    log = tree / "probes.log"
    (tree / "simdist" / "probe.py").write_text(PROBE.format(log=str(log)), "utf-8")
    for file in {mutant.file for mutant in sample}:
        lines = {index: mutant.line for index, mutant in enumerate(sample) if mutant.file == file}
        (tree / file).write_text(insert_probes((tree / file).read_text("utf-8"), lines), "utf-8")
    # Tests of the package's structure notice the probes, which does no harm.
    for test in run_tests(tree, options):
        print(f"Fails with the probes: {test}", flush=True)
    counts = [Counter() for _ in sample]
    for index, test in map(str.split, log.read_text("utf-8").splitlines()):
        if (tree / test).is_file():
            counts[int(index)][test] += 1
    sources = {str(path.relative_to(tree)): path.read_text("utf-8") for path in (tree / "tests").rglob("test_*.py")}
    return [rank_tests(mutant.file, own, sources) for mutant, own in zip(sample, counts, strict=True)]


def rank_tests(file, counts, sources):
    """Order the test files of a mutated file, given how many tests of each execute the line, and all tests' sources."""
    module = ".".join(file.with_suffix("").parts)
    importers = {test for test, source in sources.items() if f"from {module} " in source}

    def measure_closeness(test):
        shared_folders = len(set(file.parts) & set(Path(test).parts))
        return test in counts, file.stem in test, test in importers, shared_folders, counts[test], test

    return sorted(importers | set(counts), key=measure_closeness, reverse=True)


def try_mutant(mutant, tests, trees):
    """Run tests or test files against a mutant until one fails, print the verdict, and return the failures."""
    tree = trees.get()
    source = (tree / mutant.file).read_text("utf-8")
    mutated = apply_mutant(mutant, source)
    (tree / mutant.file).write_text(mutated, "utf-8")
    failures = []
    verdict = f"survives {len({test.partition('::')[0] for test in tests})} test files"
    try:
        for batch in filter(None, (tests[:NEAREST_FILES], tests[NEAREST_FILES:])):
            failures = failures or run_tests(tree, ["-x", *batch], TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired:
        verdict = "timed out"
    (tree / mutant.file).write_text(source, "utf-8")
    trees.put(tree)
    if failures:
        print(f"{mutant.file}:{mutant.line} is caught by {failures[0]}", flush=True)
    else:
        changes = [line for line in difflib.ndiff(source.splitlines(), mutated.splitlines()) if line[0] in "+-"]
        print(f"{mutant.file}:{mutant.line} {verdict}", *changes, sep="\n  ", flush=True)
    return failures


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--count", type=int, default=100)
    scope = parser.add_mutually_exclusive_group()
    packages = sorted(str(path.parent.relative_to(SOURCE)) for path in SOURCE.glob("*/**/__init__.py"))
    scope.add_argument("--areas", nargs="+", choices=packages, default=list(AREAS))
    scope.add_argument("--since", metavar="COMMIT")
    parser.add_argument("--jobs", type=int, default=2)
    args = parser.parse_args()
    pools = {"new": list_new_lines(args.since)} if args.since else {area: list_lines(area) for area in args.areas}
    sample = []
    for index, (name, lines) in enumerate(pools.items()):
        count = len(range(index, args.count, len(pools)))
        sample += draw_sample(lines, count, random.Random(f"{args.seed}/{name}"))
    totals = Counter(mutant.file.parts[2] for mutant in sample)
    parallel = [f"--numprocesses={args.jobs}", "--dist=loadfile", "--no-loadscope-reorder", "--max-worker-restart=0"]
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(args.jobs) as pool:
        trees = Queue()
        for job in range(args.jobs):
            trees.put(copy_tree(Path(folder, str(job))))
        probed = copy_tree(Path(folder, "probed"))
        tests = find_tests(probed, sample, parallel)
        results = list(pool.map(lambda mutant, own: try_mutant(mutant, own, trees), sample, tests))
        catchers = sorted({test for failures in results for test in failures})
        if catchers and (broken := run_tests(trees.get(), [*parallel, *catchers])):
            sys.exit(f"These tests also fail without a mutation: {', '.join(broken)}")
    caught = Counter(mutant.file.parts[2] for mutant, result in zip(sample, results, strict=True) if result)
    print(f"Caught {caught.total()} of {totals.total()}:", ", ".join(f"{x} {caught[x]}/{totals[x]}" for x in totals))


if __name__ == "__main__":
    main()
