"""The docs offer only examples that use the documented API."""

import ast
import re

from tests.compat.test_public_api import DOCUMENTED, ROOT

#: Every source file that these pages link is an example. On other pages, so is one in a paragraph with such a phrase.
GUIDES = ("extension_reference.md", "write_a_method.md", "models.md", "tutorial.md")
OFFER = re.compile(r"\b(subclass|override|implements?|copy|template|an example)\b|\.py\) does\b", re.IGNORECASE)
LINK = re.compile(r"\]\((?:\.\./)*((?:simdist|scenarios)/[\w/]+\.py)\)")


def find_examples(name, text):
    """Return the paths of the source files that a page offers as examples."""
    paragraphs = [one for one in text.split("\n\n") if name in GUIDES or OFFER.search(one)]
    return {path for one in paragraphs for path in LINK.findall(one)}


def find_undocumented_imports(source):
    imported = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ImportFrom):
            imported |= {("." * node.level + (node.module or ""), alias.name) for alias in node.names}
        elif isinstance(node, ast.Import):
            imported |= {(alias.name, "") for alias in node.names if alias.name != "simdist"}
    return {(module, name) for module, name in imported if module.startswith(("simdist", "."))} - DOCUMENTED


def test_offers_and_internal_imports_are_recognized():
    text = "Subclass it, as [X](../simdist/x.py) does.\n\n[`y.py`](../simdist/y.py) has the formulas."
    assert find_examples("catalogue.md", text) == {"simdist/x.py"}
    assert find_examples("write_a_method.md", text) == {"simdist/x.py", "simdist/y.py"}
    source = "import simdist, simdist._src.base\nfrom simdist.optimizers import BUILT_IN, Rule"
    assert find_undocumented_imports(source) == {("simdist._src.base", ""), ("simdist.optimizers", "BUILT_IN")}


def test_offered_examples_use_the_api():
    pages = [ROOT / "README.md", *ROOT.glob("docs/**/*.md")]
    offered = {path for page in pages for path in find_examples(page.name, page.read_text("utf-8"))}
    assert "scenarios/custom_topology.py" in offered
    for path in offered:
        source = (ROOT / path).read_text("utf-8")
        assert not find_undocumented_imports(source), path
