"""The documented commands can all be followed in one directory, because unrelated results never share a folder."""

from pathlib import Path
from typing import NamedTuple

import pytest

from simdist._src.extras.studies.loading import load_study
from simdist._src.runs.scenario.loading import load, parse_over, parse_set
from tests.pages.blocks import BLOCKS, ROOT, SHELLS, commands, docstring_blocks
from tests.pages.test_blocks import GROUP, _expand_scenario_command

#: Without ``--out``, these commands reuse the folder ``runs/NAME``. The others take the first free one of that name.
REUSING = ("sweep", "study")
#: The arguments that determine a command's results, besides ``--set`` and ``--over``.
INPUTS = ("scenario", "file", "script", "args", "model", "quick", "losses", "loss_run")


class Writer(NamedTuple):
    """A documented command that writes results.

    Attributes:
        is_fixed: Whether it uses ``folder`` even if that exists.
        results: Equal for commands that give the same results.
    """

    page: str
    folder: str
    is_fixed: bool
    results: str


def parse_command(words):
    """Return the name and the arguments of the ``simdist`` command that ``words`` run, or None if they run none."""
    if words[:2] == ["simdist", "demo"]:
        words = ["python", "scenarios/bandwidth_vs_convergence.py", *words[2:]]
    if words[0] == "python" and words[1].startswith("scenarios/") and "simdist.main(" in Path(words[1]).read_text():
        words = ["simdist", *_expand_scenario_command(words[1:])]
    if words[0] != "simdist":
        return None
    return words[1], GROUP.commands[words[1]].make_context(words[1], words[2:]).params


def find_default_folder(name, given):
    if name == "launch":
        return f"runs/{Path(given['script']).stem}"
    if name == "study" and Path(given["file"]).is_file():
        return f"runs/{load_study(given['file'], quick=given['quick']).name}"
    if name in ("run", "sweep") and Path(given["scenario"]).is_file():  # other files are the reader's own
        return f"runs/{load(given['scenario'], prefer='sweep' if name == 'sweep' else 'scenario').name}"
    return None


def list_folder_uses(page_commands):
    """Return the writers among pairs of a page and a command, and the pairs of a page and a folder that it reads."""
    writers = []
    readers = []
    for page, words in page_commands:
        if (parsed := parse_command(words)) is None:
            continue
        name, given = parsed
        read = [given.get("run"), given.get("one"), given.get("other"), *(given.get("paths") or ())]
        readers += [(page, str(folder)) for folder in read if folder]
        if folder := given.get("out") or find_default_folder(name, given):
            inputs = {key: given[key] for key in INPUTS if given.get(key)}
            inputs |= {"changes": parse_set(given.get("changes") or []), "over": parse_over(given.get("over") or [])}
            results = f"{name} {inputs}".replace(f"{ROOT}/", "")
            writers.append(Writer(page, str(folder), bool(given.get("out")) or name in REUSING, results))
    return writers, readers


def find_shared_folders(writers):
    """Return the folders that one command insists on, and another can fill with other results."""
    fixed = [one for one in writers if one.is_fixed]
    return {
        one.folder: (one.page, other.page)
        for one in fixed
        for other in writers
        if one.folder == other.folder and one.results != other.results
    }


def find_uncertain_reads(writers, readers):
    """Return the reads of a folder that the page does not insist on, so that it may hold another page's results."""
    certain = {(one.page, one.folder) for one in writers if one.is_fixed}
    return {
        (page, folder)
        for page, folder in readers
        if (page, folder) not in certain and any(one.folder == folder and one.page != page for one in writers)
    }


@pytest.fixture(autouse=True)
def _in_repository(monkeypatch):
    monkeypatch.chdir(ROOT)


@pytest.mark.slow
def test_conflicts_are_recognized():
    lines = [
        ("a", "simdist sweep scenarios/quickstart.py --over seed=0,1 --out runs/ranks"),
        ("b", "simdist sweep scenarios/quickstart.py --over seed=2,3 --out runs/ranks"),
        ("a", "simdist run scenarios/local_steps.py"),
        ("b", "simdist sweep scenarios/local_steps.py"),
        ("a", "simdist run scenarios/quickstart.py --out runs/same"),
        ("b", "simdist run scenarios/quickstart.py --out runs/same --quiet"),
        ("b", "simdist report runs/same"),
        ("a", "simdist run scenarios/quickstart.py"),
        ("b", "simdist run scenarios/quickstart.py --set seed=1"),
        ("b", "simdist retime runs/quickstart"),
    ]
    writers, readers = list_folder_uses((page, line.split()) for page, line in lines)
    assert find_shared_folders(writers).keys() == {"runs/ranks", "runs/local-steps"}
    assert find_uncertain_reads(writers, readers) == {("b", "runs/quickstart")}


@pytest.mark.slow
def test_unrelated_results_have_their_own_folders():
    blocks = [block for block in BLOCKS if block.language in SHELLS]
    blocks += [block for file in sorted(ROOT.glob("scenarios/**/*.py")) for block in docstring_blocks(file)]
    writers, readers = list_folder_uses((block.page, words) for block in blocks for words in commands(block))
    assert len(writers) > 50
    assert find_shared_folders(writers) == {}
    # A reader begins with these commands, when the folder is still free.
    first = {("README.md", "runs/four_shards"), ("scenarios/quickstart.py", "runs/quickstart")}
    assert find_uncertain_reads(writers, readers) - first == set()
