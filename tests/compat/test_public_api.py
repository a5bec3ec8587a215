"""The documented API of the latest release still exists, and docs/api.md lists what the examples use."""

import importlib
import json
import re
from pathlib import Path

import pytest

import simdist
from tests.compat.api_snapshot import describe, find_imports
from tests.compat.archives import locate_fixtures
from tests.compat.make_folders import RELEASES

ROOT = Path(__file__).parents[2]
DOCUMENTED = set(re.findall(r"^### `([\w.]+)\.(\w+)`$", (ROOT / "docs/api.md").read_text("utf-8"), re.MULTILINE))

#: What has gone since the latest release. The changelog has the upgrade step of each.
REMOVED = set()


def is_compatible(old, new):
    """Return whether the signature ``new`` accepts every call that ``old`` accepted."""
    if old is None or not isinstance(new, str):
        return old is None
    before, after = (text.partition("*")[0].replace("=", "").split() for text in (old, new))
    return (
        after[: len(before)] == before
        and all(word == "*" or {word, word + "="} & set(new.split()) for word in old.split())
        and all(word in old.split() or "=" in word or "*" in word for word in new.split())
    )


def test_signature_comparison():
    assert is_compatible("a b= * c", "a b= d= * e= c=")
    assert not any(is_compatible("a b=", new) for new in ("a", "a b", "a c= b=", "a * b=", "a b= * c", None))


def test_documented_api_of_the_latest_release_remains():
    missing = set()
    for key, old in json.loads((locate_fixtures(RELEASES[-1]) / "api.json").read_text()).items():
        module, _, name = key.partition(":")
        new = describe(getattr(importlib.import_module(module), name))
        if isinstance(old, dict):
            missing |= {member for member in old if member not in new or not is_compatible(old[member], new[member])}
        elif not is_compatible(old, new):
            missing.add(key)
    assert missing == REMOVED


@pytest.mark.slow
def test_examples_import_documented_names():
    pages = [ROOT / "docs" / f"{name}.md" for name in ("models", "studies", "write_a_method", "extension_reference")]
    examples = ROOT.glob("scenarios/*.py")
    for file in [*pages, *ROOT.glob("simdist/_src/frontend/commands/method_templates/*.txt"), *examples]:
        assert not find_imports(file.read_text("utf-8")) - DOCUMENTED, file.name


def test_documented_names_are_package_exports():
    assert {("simdist", name) for name in simdist.__all__ if name != "__version__"} <= DOCUMENTED
    assert set(simdist.__all__) <= set(dir(simdist))
    for path, name in DOCUMENTED:
        module = importlib.import_module(path)
        assert name in getattr(module, "__all__", [name])
        assert hasattr(module, name)
