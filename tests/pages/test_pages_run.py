"""Run each guide's commands in order, and check the output that the pages quote.

Scenarios are cut to two steps (``workspace.py``), except for quoted output. ``not_run.py`` lists skipped commands.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from simdist._src.runs.site_specs import parse_cluster
from tests.extras.launcher.warm_host import fork_hosts
from tests.pages.blocks import BLOCKS, FINE_TUNING, ROOT, SHELLS, Block, blocks_of, commands, quoted_output
from tests.pages.not_run import reason
from tests.pages.workspace import SHOWN, key_of, populate
from tests.runs.resumed_runs import Call, call
from tests.warm_python import WarmPython

__all__ = ["call"]  # a fixture

pytestmark = pytest.mark.slow
#: a guide's blocks use what earlier ones made
GUIDES = sorted({block.page for block in BLOCKS if block.language in SHELLS and block.page.startswith("docs/")})
#: its blocks are independent, and have their own test
PLANNING = "docs/plan.md"
#: Their ``console`` blocks quote bytes and simulated times.
QUOTING = ["README.md", *(f"docs/{name}.md" for name in ("tutorial", "cluster", "models", "compression", "launch"))]
QUOTING += ["docs/loss_curves.md", "docs/calibrate.md"]
SMALL_MODEL = ["--set=workload.depth=1", "--set=workload.validation_batches=1"]
#: Options for commands that two steps in the scenario files do not shorten enough.
SHORTER = {
    "python scenarios/fsdp_optimizers.py": [*SMALL_MODEL, "--engine=stacked", "--no-report"],
    "python scenarios/scaling.py": [*SMALL_MODEL, "--set=rungs=[]", "--parallel=1", "--set=networks={}"],
    "simdist sweep": SMALL_MODEL,
    "simdist study": [
        *("--set=seeds=[0]", "--set=tuning.trials=3"),
        *("--set=base.workload.validation_batches=1", "--set=base.mesh.replicas=2"),
    ],
}
#: bytes and simulated seconds, the same on every processor; losses, and what follows from them, have no unit or a blank
_EXACT = re.compile(r"\b[\d.]+(?:[kMGT]?B|[mun]?s)\b")


@pytest.fixture
def run(call: Call, warm_python: WarmPython) -> Callable[[Block], str]:
    """A function that runs a block's commands, except those in ``not_run.py``, and returns all that they print."""

    def python(*words: str) -> tuple[int, str, str]:
        done = warm_python.run(*words, env={**os.environ, "PYTHONPATH": str(ROOT)})
        return done.returncode, done.stdout, done.stderr

    def run(block: Block) -> str:
        printed = ""
        for words in commands(block):
            words.extend(SHORTER.get(" ".join(words[:2]), ()))
            if reason(words) is None:
                status, answer, errors = {"simdist": call, "python": python}[words[0]](*words[1:])
                assert status == 0, f"{block}: {' '.join(words)}: {errors}"
                printed += answer + errors
        return printed

    return run


# These pages run whole studies or measurements, which other tests run at a smaller size.
@pytest.mark.cover(ids=["^(?!docs/(findings|costs))"])
@pytest.mark.parametrize("page", [page for page in GUIDES if page != PLANNING])
def test_the_commands_of_a_page_run(page: str, run: Callable[[Block], str], tmp_path: Path) -> None:
    populate(tmp_path, page)
    with fork_hosts():
        for block in blocks_of(page):
            if block.language in SHELLS and block not in FINE_TUNING:
                run(block)


@pytest.mark.parametrize(
    "block",
    [block for block in blocks_of(PLANNING) if block.language in SHELLS and not reason(commands(block)[0])],
    ids=lambda block: block.section,
)
def test_planning_guide_quotes_the_printed_lines(
    block: Block, run: Callable[[Block], str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "120")
    printed = " ".join(run(block).split())
    quoted = [" ".join(line.split()) for line in block.text.splitlines()[1:]]
    assert quoted
    assert [line for line in quoted if line != "..." and line not in printed] == [], printed


@pytest.mark.parametrize("block", [block for block in BLOCKS if block.language == "yaml"], ids=str)
def test_documented_yaml_files_are_accepted_by_run(block: Block, call: Call, tmp_path: Path) -> None:
    populate(tmp_path, block.page)
    if key_of(block) == "sites":  # only plans read a cluster file
        assert parse_cluster(tmp_path / SHOWN["sites"][0])
        return
    if key_of(block) == "at_size":
        sweep = tmp_path / "sized_sweep.yaml"
        start = "base: {workload: {name: teacher}, optimizer: {name: sgd, lr: 1}}\nover: {seed: [0, 1]}\n"
        sweep.write_text(start + block.text)
        status, _, errors = call("check", sweep)
        assert status == 0, errors
        return
    settings = [f"--set={text}" for text in SHOWN[key_of(block)][1]]
    status, _, errors = call("run", "scenarios/quickstart.py", "--set=mesh.replicas=1", *settings)
    assert status == 0, errors


@pytest.mark.cover(ids=["^README", "^docs/tutorial"])
@pytest.mark.parametrize("page", QUOTING)
def test_a_page_shows_what_its_commands_print(
    page: str, run: Callable[[Block], str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "200")
    populate(tmp_path, page)
    shutil.copytree(ROOT / "scenarios", tmp_path / "scenarios", dirs_exist_ok=True)
    shutil.copy(ROOT / "analysis" / "imported_losses" / "wandb.csv", tmp_path)
    blocks = [block for block in blocks_of(page) if block.language == "console"]
    assert blocks
    with fork_hosts():
        for block in blocks:
            printed = set(_EXACT.findall(run(block)))
            shown = set(_EXACT.findall(quoted_output(block)))
            assert shown, str(block)
            assert shown - printed == set(), str(block)
