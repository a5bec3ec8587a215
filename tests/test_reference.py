"""The generated reference: its pages are current, and each method's entry is complete."""

import ast
import importlib
import inspect
import json
import re
from pathlib import Path

import pytest

from docs.generator.reference import NO_EFFECT_CONDITIONS, render_pages, render_reference
from docs.generator.reference_api import format_docstring
from docs.generator.reference_combinations import describe_combinations
from docs.generator.reference_entries import render_docstring, render_entries
from simdist._src.base.settings import Settings
from simdist._src.frontend.commands.catalogue import COMPONENT_CHAPTERS
from simdist._src.frontend.commands.list_command import CATALOG_FILE, render_catalog
from simdist._src.frontend.commands.shell_completion import scenario_keys
from simdist._src.runs.scenario import ATTACK, COMPRESSION, OPTIMIZER, SCHEDULE, Scenario
from simdist._src.runs.scenario.privacy import NOISE
from simdist._src.runs.scenario.schema_docs import describe_settings
from simdist._src.worker.codecs import codecs

DOCS = Path(__file__).parents[1] / "docs"


def list_classes(*kinds):
    return [cls for kind in kinds for _, cls in kind.load_registry().items()]


METHODS = [*list_classes(OPTIMIZER, SCHEDULE, COMPRESSION), *(cls for _, cls in codecs.items())]


def test_generated_files_are_current():
    """Run ``make reference`` if this fails."""
    pages = {"reference.md": render_reference(), **render_pages()}
    assert [name for name, text in pages.items() if (DOCS / name).read_text("utf-8") != text] == []
    assert json.loads(CATALOG_FILE.read_text("utf-8")) == json.loads(render_catalog())


def test_every_method_gives_its_paper_and_bytes():
    entries = {cls: render_docstring(cls) for cls in METHODS}
    assert [cls for cls, text in entries.items() if not re.search(r"\A.*arXiv|\*\*Paper:", text)] == []
    assert [cls for cls, text in entries.items() if "**Bytes:**" not in text] == []


@pytest.mark.slow
def test_every_method_names_its_tests_and_only_commits_that_they_record():
    recorded = (DOCS.parent / "tests/training/optimizers/recorded_outputs.py").read_text("utf-8")
    for cls in [*METHODS, *list_classes(ATTACK, NOISE)]:
        claim = render_docstring(cls).partition("**Checked against:**")[2]
        tests = "".join((DOCS / path).read_text("utf-8") for path in re.findall(r"\((\.\./tests/\S+\.py)\)", claim))
        assert "def test_" in tests, cls
        assert all(commit in tests + recorded for commit in re.findall(r"\b[0-9a-f]{7}\b", claim)), cls


@pytest.mark.slow
def test_every_setting_is_documented():
    classes = {Scenario, *METHODS, *list_classes(*(kind for *_, kind in COMPONENT_CHAPTERS))}
    assert [(cls.__name__, key.name) for cls in classes for key in describe_settings(cls) if not key.meaning] == []


def test_weight_decay_defaults_to_zero():
    assert {cls.model_fields["weight_decay"].default for cls in list_classes(OPTIMIZER)} == {0.0}


@pytest.mark.slow
def test_keys_without_effect_exist():
    keys = {key.name for key in describe_settings(Scenario)} | {key.partition("=")[0] for key in scenario_keys()}
    assert NO_EFFECT_CONDITIONS.keys() <= {*keys, "schedule.outer"}


def test_inherited_setting_is_described_once_and_keeps_each_default():
    class Shared(Settings):
        """A base class.

        Attributes:
            rank: number of columns.
        """

        rank: int = 1

    class Same(Shared):
        pass

    class Wider(Shared):
        rank: int = 8

    page = "\n".join(render_entries({"same": Same, "wider": Wider}, Settings, {"same": "", "wider": ""}, level=2))
    _, same, wider, shared = page.split("\n## ")
    assert page.count("number of columns") == shared.count("| `rank` | integer | 1 |") == 1
    assert [("(#shared)" in entry, "`rank: 8`" in entry) for entry in (same, wider)] == [(True, False), (True, True)]


@pytest.mark.parametrize(
    ("kind", "key", "rejected", "accepted", "partner"),
    [
        (OPTIMIZER, "optimizer", "muon_bp", "muon", "`mesh.tensor`"),
        (OPTIMIZER, "optimizer", "sam", "sgd", "`dfedsam`"),
        (COMPRESSION, "compression.replicas", "ef21", "error_feedback", "`noloco`"),
        (ATTACK, "attack", "a_little", "sign_flip", "`async_server`"),
        (SCHEDULE, "schedule", "fedavg", "diloco", "`mesh.stages`"),
        (SCHEDULE, "schedule", "async_server", "async_pipeline", "retimed"),
    ],
)
def test_entry_lists_only_its_own_conflicts(kind, key, rejected, accepted, partner):
    registry = kind.load_registry()
    assert partner in describe_combinations(registry.get(rejected), key)
    assert partner not in describe_combinations(registry.get(accepted), key)


def test_docstrings_become_plain_markdown():
    text = "See :meth:`~simdist.internal.A.run`.\n\nArgs:\n    a, b: both\n        ``None``.\n    c: other."
    assert format_docstring(text) == "See `A.run`.\n\nArgs:\n\n- `a, b`: both `None`.\n- `c`: other."


def test_api_page_describes_every_name_and_the_members_of_classes():
    entries = dict(re.findall(r"(?s)\n### `(\S+)`\n(.*?)(?=\n##|\Z)", (DOCS / "api.md").read_text("utf-8")))
    assert [name for name, text in entries.items() if not text.strip()] == []
    assert "`scatter: bool`: True" in entries["simdist.aggregation.ReductionContext"]
    assert "async update(" in entries["simdist.optimizers.Rule"]


def test_api_page_lists_the_members_that_the_examples_override():
    entries = re.findall(r"(?s)\n### `(\S+)\.(\w+)`\n(.*?)(?=\n##|\Z)", (DOCS / "api.md").read_text("utf-8"))
    values = {name: getattr(importlib.import_module(module), name) for module, name, _ in entries}
    members = re.compile(r"(?m)^- `(?:@\w+ |async )*(\w+)")
    listed = {values[name]: members.findall(text) for _, name, text in entries if inspect.isclass(values[name])}
    assert "former" not in listed[values["Rule"]]
    missing = set()
    for file in [*DOCS.parent.glob("scenarios/*.py"), *DOCS.parent.glob("simdist/_src/extras/catalog/contrib/*.py")]:
        for node in ast.walk(ast.parse(file.read_text("utf-8"))):
            for base in (values.get(ast.unparse(one)) for one in getattr(node, "bases", ())):
                known = {name for cls in getattr(base, "__mro__", ()) for name in listed.get(cls, ())}
                methods = {one.name for one in node.body if isinstance(one, ast.FunctionDef | ast.AsyncFunctionDef)}
                missing |= {(file.name, name) for name in methods - known if name[0] != "_" and hasattr(base, name)}
    assert missing == set()
