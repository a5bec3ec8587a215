"""Contributed methods are short, use only the public API, and cost nothing until they are used."""

import ast

import pytest

from simdist._src.base.settings.contributed import METHODS
from simdist._src.frontend.commands.catalogue import list_components
from tests.compat.test_public_api import DOCUMENTED
from tests.test_architecture import FILES, imports_of, tree_of

PATHS = {name: path for kind in METHODS.values() for name, path in kind.items()}
CONTRIBUTED = [
    file for file in FILES if file.startswith("simdist/_src/extras/catalog/contrib/") and "__init__" not in file
]


def test_each_file_is_one_listed_method():
    assert sorted(f"simdist/_src/extras/catalog/contrib/{name}.py" for name in PATHS) == CONTRIBUTED
    listed = {
        name: cls
        for name, cls in list_components()
        if cls.__module__.startswith("simdist._src.extras.catalog.contrib.")
    }
    assert {name: cls.model_fields["name"].default for name, cls in listed.items()} == {name: name for name in PATHS}


@pytest.mark.slow
@pytest.mark.parametrize("file", CONTRIBUTED)
def test_file_uses_only_public_names(file):
    nodes = list(ast.walk(tree_of(file)))
    imported = {(node.module, one.name) for node in nodes if isinstance(node, ast.ImportFrom) for one in node.names}
    imported |= {(one.name, "") for node in nodes if isinstance(node, ast.Import) for one in node.names}
    assert {pair for pair in imported if pair[0].startswith("simdist")} <= DOCUMENTED
    private = {node.attr for node in nodes if isinstance(node, ast.Attribute) and node.attr.startswith("_")}
    assert private <= {
        "__init__",
        "_replace",
        *(node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)),
    }


@pytest.mark.slow
@pytest.mark.parametrize("file", CONTRIBUTED)
def test_file_has_at_most_120_lines_after_its_imports(file):
    body = [node for node in tree_of(file).body[1:] if not isinstance(node, ast.Import | ast.ImportFrom)]
    assert body[-1].end_lineno - body[0].lineno < 120


@pytest.mark.slow
def test_no_module_imports_a_contributed_method():
    assert [
        file
        for file in FILES
        for one in imports_of(file)
        if one.module.startswith("simdist._src.extras.catalog.contrib.")
    ] == []
