"""Apply a seeded sample of Cosmic Ray's one-line mutations, and print those that the matching quick tests miss.

    make test-mutations ARGS="--seed 1"

Each area gets an equal share of the sample, and each line in it the same chance. With ``--since COMMIT``, the sample is
of the package's lines that are newer than that commit. The mutants run in copies of the working tree. Only reading can
tell whether a survivor is equivalent to the original. A mutant whose tests time out does not count as caught.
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

ROOT = Path(__file__).parents[1]
#: The tests that match each package, after those of its own folder.
AREAS = {
    "optimizers": [],
    "communication": ["tests/timing/collectives"],
    "timing": ["tests/runs/replay", "tests/engines/event"],
    "results": ["tests/commands", "tests/api"],
    "planner": ["tests/commands"],
    "launcher": ["tests/commands"],
}
#: The same for packages that only ``--since`` samples.
RELATED_TESTS = AREAS | {"api": ["tests/results"], "commands": ["tests/planner"], "studies": ["tests/results/compare"]}
TIMEOUT_SECONDS = 600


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
    files = sorted(path.relative_to(ROOT) for path in (ROOT / "simdist" / area).rglob("*.py"))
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


def draw_sample(lines, count, draw):
    """Draw lines evenly until ``count`` of them have mutants, which spares parsing every file."""
    draw.shuffle(lines)
    places = {}
    sample = []
    for file, line in lines:
        if len(sample) == count:
            break
        if file not in places:
            places[file] = list_places(file)
        if own := [mutants for mutants in places[file] if mutants[0].line == line]:
            sample.append(draw.choice(draw.choice(own)))
    return sample


def is_caught(tree, file):
    """Run the matching tests of a mutated file in a copy of the working tree: the nearest first, then its importers."""
    area = file.parts[1]
    folders = [Path("tests", *file.parts[1:end]) for end in range(len(file.parts) - 1, 1, -1)]
    folders += RELATED_TESTS.get(area, ())
    own = sorted((tree / "tests" / area).rglob(f"test_*{file.stem}*.py"))
    tests = [path for folder in folders for path in sorted((tree / folder).rglob("test_*.py"))]
    module = re.escape(".".join(file.with_suffix("").parts))
    tests += [
        path for path in sorted((tree / "tests").rglob("test_*.py")) if re.search(rf"from {module} ", path.read_text())
    ]
    command = [sys.executable, "-B", "-m", "pytest", "-xq", "-p", "no:cacheprovider", file, *dict.fromkeys(own + tests)]
    environment = os.environ | {"PYTHONPATH": str(tree), "OMP_NUM_THREADS": "1"}
    output = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    with subprocess.Popen(command, cwd=tree, env=environment, start_new_session=True, **output) as process:
        try:
            return process.wait(TIMEOUT_SECONDS) != 0
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            print(f"The tests of {file} timed out.", flush=True)
            return False


def try_mutant(mutant, trees):
    """Return whether the tests catch a mutant, and print it if they do not."""
    from cosmic_ray import plugins
    from cosmic_ray.mutating import mutate_code

    tree = trees.get()
    source = (tree / mutant.file).read_text("utf-8")
    mutated = mutate_code(source, plugins.get_operator(mutant.operator)(), mutant.occurrence)
    (tree / mutant.file).write_text(mutated, "utf-8")
    caught = is_caught(tree, mutant.file)
    (tree / mutant.file).write_text(source, "utf-8")
    trees.put(tree)
    if not caught:
        changes = [line for line in difflib.ndiff(source.splitlines(), mutated.splitlines()) if line[0] in "+-"]
        print(f"{mutant.file}:{mutant.line}", *changes, sep="\n  ", flush=True)
    return caught


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--count", type=int, default=100)
    scope = parser.add_mutually_exclusive_group()
    scope.add_argument("--areas", nargs="+", choices=AREAS, default=list(AREAS))
    scope.add_argument("--since", metavar="COMMIT")
    parser.add_argument("--jobs", type=int, default=2)
    args = parser.parse_args()
    pools = {"new": list_new_lines(args.since)} if args.since else {area: list_lines(area) for area in args.areas}
    sample = []
    for index, (name, lines) in enumerate(pools.items()):
        count = len(range(index, args.count, len(pools)))
        sample += draw_sample(lines, count, random.Random(f"{args.seed}/{name}"))
    totals = Counter(mutant.file.parts[1] for mutant in sample)
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(args.jobs) as pool:
        trees = Queue()
        for job in range(args.jobs):
            tree = Path(folder, str(job))
            for name in ("simdist", "tests", "scenarios", "analysis", "docs"):
                shutil.copytree(ROOT / name, tree / name)
            for file in (*ROOT.glob("*.md"), *ROOT.glob("*.toml"), *ROOT.glob("*.py")):
                shutil.copy(file, tree)
            trees.put(tree)
        # Otherwise, every mutant would count as caught.
        failures = pool.map(lambda area: is_caught(tree, Path("simdist", area, "__init__.py")), totals)
        for area, fails in zip(totals, failures, strict=True):
            if fails:
                sys.exit(f"The tests of {area} fail without a mutation.")
        results = list(pool.map(lambda mutant: try_mutant(mutant, trees), sample))
    caught = Counter(mutant.file.parts[1] for mutant, result in zip(sample, results, strict=True) if result)
    print(f"Caught {caught.total()} of {totals.total()}:", ", ".join(f"{x} {caught[x]}/{totals[x]}" for x in totals))


if __name__ == "__main__":
    main()
