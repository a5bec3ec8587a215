"""Validate the documentation's code blocks. ``test_pages_run.py`` executes the shell commands.

Commands are split by bash and parsed by their own parsers, and their settings are applied to the named scenario.
"""

from __future__ import annotations

import argparse
import ast
import itertools
import re
import runpy
import sys
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from typer.main import get_command

from simdist._src.base.settings.registry import load_file
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.frontend.commands import script_entry
from simdist._src.frontend.commands.cli import app
from simdist._src.frontend.commands.init_command import METHOD_FILE
from simdist._src.frontend.commands.shell_completion import scenario_keys
from simdist._src.runs.resume_validation import check_timing_keys
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.dotted_keys import SECTION_SELECTORS
from simdist._src.runs.scenario.launch_settings import configure_launch
from simdist._src.runs.scenario.loading import load_scenario, load_sweep, parse_over, parse_set
from simdist._src.runs.site_specs import parse_cluster
from simdist._src.runs.sites import SiteLayout
from simdist._src.runs.sweep.runner import expand_sweep
from tests.pages.blocks import (
    BLOCKS,
    FINE_TUNING,
    PAGES,
    ROOT,
    SHELLS,
    Block,
    commands,
    docstring_blocks,
    inline_commands,
)
from tests.pages.not_run import NOT_RUN, reason
from tests.pages.workspace import CUT, SHOWN, key_of, populate

KINDS = (*SHELLS, "python", "yaml", "text")
GROUP: Any = get_command(app)
#: valid keys for --set and --over
KEYS = {key.partition("=")[0] for key in scenario_keys()} | {"KEY", "...", *SECTION_SELECTORS, *Scenario.model_fields}
SOURCES = [*ROOT.glob("simdist/**/*.py"), *ROOT.glob("scenarios/*.py")]
TRAINING_CALL = re.compile(r"simdist\.(run|sweep)\(")
SHELL = [block for block in BLOCKS if block.language in SHELLS]


class Parsed(Exception):
    """Stops a script once it has parsed its arguments."""


@pytest.fixture
def workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def normalize_code(source: str) -> str:
    """Return Python source without comments, docstrings or formatting differences."""
    tree = ast.parse(source)
    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef) and ast.get_docstring(node):
            del node.body[0]
    return ast.unparse(tree)


def is_excerpt(code: str) -> bool:
    """Return whether code is quoted from a source file. Excerpts of scenarios may have their own comments."""
    if any(code in file.read_text(encoding="utf-8") for file in SOURCES):
        return True
    code = normalize_code(code)
    return any(code in normalize_code(file.read_text(encoding="utf-8")) for file in ROOT.glob("scenarios/*.py"))


def validate_command(words: list[str]) -> None:
    """Parse a command and validate its settings without running it."""
    program, *rest = words
    if "simdist" in words:  # also behind another program, which calls it elsewhere
        _validate_simdist_command(words[words.index("simdist") + 1 :])
    elif program == "make":
        targets = re.findall(r"(?m)^([a-z-]+):", (ROOT / "Makefile").read_text(encoding="utf-8"))
        assert set(rest) <= set(targets), words
    elif program == "python" and rest[0].startswith("scenarios/") and "simdist.main(" in (ROOT / rest[0]).read_text():
        _validate_simdist_command(_expand_scenario_command(rest))
    elif words == ["python", "method.py"]:  # `simdist init --method` writes it; see test_init_method.py
        assert rest == [str(METHOD_FILE)]
    elif "python" in words:
        _validate_script_command(words[words.index("python") + 1 :])
    else:
        assert reason(words), f"no test knows the program of {words}: add what checks it, or a reason to not_run.py"


def _expand_scenario_command(words: list[str]) -> list[str]:
    """Return the ``simdist`` arguments that ``python scenarios/NAME.py ...`` dispatches to."""
    load_file(Path(words[0]))  # otherwise the registry would cache runpy's temporary __main__ module
    expanded: list[str] = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "argv", words)
        patch.syspath_prepend(Path(words[0]).resolve().parent)
        patch.setattr(script_entry, "run_and_exit", lambda dispatch: dispatch())
        patch.setattr(script_entry, "app", lambda arguments, **_: expanded.extend(arguments))
        runpy.run_path(words[0], run_name="__main__")
    return expanded


def _validate_simdist_command(words: list[str]) -> None:
    name, *arguments = words
    assert name in GROUP.commands, words
    given = GROUP.commands[name].make_context(name, arguments).params
    changes, over = given.get("changes") or [], given.get("over") or []
    if engine := given.get("engine"):
        changes = [*changes, f"engine.name={engine}"]
    if given.get("network"):  # an earlier command writes the file
        changes = ["network.bandwidth=1Gbit/s", *changes]
    if name == "plan":
        layout = SiteLayout(given["sites"], given["gpus_per_site"], given["link"], parse_cluster(given["site"]))
        assert build_plan_scenarios(given["model"], parse_set(changes), parse_over(over), layout)
        return
    if name == "launch":
        assert Path(given["script"]).is_file() or not given["script"].startswith("scenarios/"), words
        assert configure_launch({"script": given["script"]}, given["workers"], parse_set(changes))
        return
    if name == "retime":
        check_timing_keys([*parse_set(changes), *parse_over(over)])
    file = str(given.get("scenario"))
    if not Path(file).is_file():  # a run folder, or a file that the command brings to where it runs
        file = "scenarios/quickstart.py"
    if over:
        assert expand_sweep(load_sweep(file, changes, over))
    elif changes:
        assert load_scenario(file, changes)


def _validate_script_command(words: list[str]) -> None:
    if words[:2] == ["-m", "pytest"]:
        assert all((ROOT / word).exists() for word in words if "/" in word), words
        return
    parse = argparse.ArgumentParser.parse_args

    def parse_only(parser: Any, *arguments: Any) -> None:
        parse(parser, *arguments)
        raise Parsed

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(argparse.ArgumentParser, "parse_args", parse_only)
        patch.setattr(script_entry, "run_and_exit", mock.Mock(side_effect=Parsed))
        named = words[:1] == ["-m"]
        patch.setattr(sys, "argv", words[1:] if named else words)
        for name in words[1:2]:  # other tests may have imported it
            for module in (name, f"{name}.__main__"):
                patch.delitem(sys.modules, module, raising=False)
        start = partial(runpy.run_module, words[1]) if named else partial(runpy.run_path, str(ROOT / words[0]))
        with pytest.raises(Parsed):
            start(run_name="__main__")


@pytest.mark.slow
@pytest.mark.parametrize("block", SHELL, ids=str)
def test_shell_block_is_valid(block: Block, workspace: Path) -> None:
    found = commands(block)
    assert found
    populate(workspace, block.page)
    for words in found:
        validate_command(words)


@pytest.mark.slow
@pytest.mark.parametrize("file", sorted(ROOT.glob("scenarios/*.py")), ids=lambda file: file.stem)
def test_scenario_docstring_commands_are_valid(file: Path, workspace: Path) -> None:
    blocks = docstring_blocks(file)
    assert blocks
    populate(workspace, "README.md")
    for words in itertools.chain.from_iterable(map(commands, blocks)):
        validate_command(words)


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES)
def test_inline_commands_are_valid(page: str) -> None:
    for line in inline_commands(page):
        _, name, *words = line.split()
        assert name in GROUP.commands, line
        known = {option for param in GROUP.commands[name].params for option in param.opts} | {"--help", "-h"}
        assert {word.partition("=")[0] for word in words if word.startswith("--") and word != "--"} <= known, line
        for option, text in itertools.pairwise(words):
            if option in ("--set", "--over"):
                assert text.strip("'\"").partition("=")[0] in KEYS, line


def test_every_block_declares_its_language() -> None:
    """Text is what a program prints, or a drawing."""
    assert {str(block): block.language for block in BLOCKS if block.language not in KINDS} == {}
    assert [block for block in BLOCKS if block.language == "text" and "\n$ " in f"\n{block.text}"] == []


@pytest.mark.slow
def test_skip_list_has_no_stale_entries() -> None:
    every = [" ".join(words) for block in SHELL for words in commands(block)]
    assert [start for start in NOT_RUN if not any(line.startswith(start) for line in every)] == []


def test_every_yaml_block_has_a_reader() -> None:
    assert {key_of(block) for block in BLOCKS if block.language == "yaml"} == SHOWN.keys()


@pytest.mark.slow
@pytest.mark.parametrize(
    "block",
    [
        pytest.param(block, id=str(block), marks=[pytest.mark.slow] if TRAINING_CALL.search(block.text) else [])
        for block in BLOCKS
        # tests/extras/real_jobs/test_trainers.py trains with the trainers' blocks.
        if block.language == "python" and block not in FINE_TUNING and block.section != "Run it in a trainer"
    ],
)
def test_python_block_is_an_excerpt_or_runs(block: Block, workspace: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Excerpts are tested with their source files. Other blocks may use names from ``custom_model.py``."""
    if is_excerpt(block.text):
        return
    populate(workspace, block.page)
    monkeypatch.syspath_prepend(workspace / "scenarios")
    monkeypatch.syspath_prepend(workspace)  # a codec is found again by its module
    sys.modules.pop("shown", None)  # an earlier block's module
    (workspace / "shown.py").write_text(f"from custom_model import *\n{re.sub(*CUT, block.text)}", encoding="utf-8")
    names = runpy.run_path("shown.py", run_name="shown")
    assert names["scenario"]().workers == 4
    if "def study(" in block.text:
        assert names["study"]().methods
