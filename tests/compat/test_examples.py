"""The docs offer only examples that use the API, and users' copies of them keep their results."""

import ast
import json
import re
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from simdist.errors import InputError
from simdist.program import MeshShape
from simdist.schedules.decentralized.gossip import GossipProgram
from simdist.settings.registry import load_file
from tests.compat.archives import locate_fixtures
from tests.compat.make_examples import EXAMPLES, locate_copy, measure
from tests.compat.test_public_api import DOCUMENTED, ROOT

pytestmark = pytest.mark.filterwarnings("ignore:simdist.:DeprecationWarning", "ignore:simdist.:FutureWarning")

#: Every source file that these pages link is an example. On other pages, so is one in a paragraph with such a phrase.
GUIDES = ("extension_reference.md", "write_a_method.md", "models.md", "tutorial.md", "scenarios.md")
OFFER = re.compile(r"\b(subclass|override|implements?|copy|template|an example)\b|\.py\) does\b", re.IGNORECASE)
LINK = re.compile(r"\]\((?:\.\./)*((?:simdist|scenarios)/[\w/]+\.py)\)")

#: Gallery scenarios that take seconds to build. Their copies are always imported.
COSTLY = ("sfprompt", "saf_mesa", "federated_pgd")
#: Examples whose losses differ between machines under their own release too. The first trains on a source file of the
#: installed torch, and the second pre-trains for 120 steps, which amplify the processor's rounding.
MACHINE_DEPENDENT = ("scenarios/scripts/orth_dion.py", "scenarios/sfprompt.py")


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


def defines_class(source):
    return any(isinstance(node, ast.ClassDef) for node in ast.parse(source).body)


def test_offers_and_internal_imports_are_recognized():
    text = "Subclass it, as [X](../simdist/x.py) does.\n\n[`y.py`](../simdist/y.py) has the formulas."
    assert find_examples("federated.md", text) == {"simdist/x.py"}
    assert find_examples("write_a_method.md", text) == {"simdist/x.py", "simdist/y.py"}
    source = "import simdist, simdist.settings.units\nfrom simdist.optimizers import Rule, stacks"
    assert find_undocumented_imports(source) == {("simdist.settings.units", ""), ("simdist.optimizers", "stacks")}


def test_offered_examples_use_the_api_and_have_a_copy():
    pages = [ROOT / "README.md", *ROOT.glob("docs/**/*.md")]
    offered = {path for page in pages for path in find_examples(page.name, page.read_text("utf-8"))}
    assert "scenarios/custom_topology.py" in offered
    for path in offered:
        source = (ROOT / path).read_text("utf-8")
        assert not find_undocumented_imports(source), path
        # Other files are plain PyTorch, or only choose settings, which test_released_settings.py covers.
        if defines_class(source) and "from simdist" in source:
            assert any(path in paths for paths in EXAMPLES.values()), f"add {path} to make_examples.py"


def list_copies():
    """Return a case for each copy. Later versions of a file are exhaustive, unless they use changing internals."""
    cases, seen = [], set()
    for release, paths in EXAMPLES.items():
        for path in paths:
            name = Path(path).stem
            is_variant = name in seen and name not in ("async_server", "module_task", "custom_orth_dion")
            marks = [pytest.mark.exhaustive] if is_variant or name in COSTLY else []
            cases.append(pytest.param(release, path, id=f"{release}-{name}", marks=marks))
            seen.add(name)
    return cases


@pytest.mark.parametrize("release", EXAMPLES)
def test_every_copy_imports(release):
    fixtures = locate_fixtures(release)
    copies = {locate_copy(fixtures, path) for path in EXAMPLES[release]}
    assert copies == set((fixtures / "examples").glob("*.py"))
    for file in copies:
        load_file(file)


@pytest.mark.sample(2)
@pytest.mark.parametrize(("release", "path"), list_copies())
def test_copy_reproduces_its_release(release, path, tmp_path):
    fixtures = locate_fixtures(release)
    expected = json.loads((fixtures / "examples.json").read_text())[path]
    result = measure(fixtures, path, tmp_path / "run")
    if (release, path) == ("b096ffa", "scenarios/custom_model.py"):  # numerics revision 2 draws other batches
        expected |= json.loads((locate_fixtures("2592e72") / "examples.json").read_text())[path]
    if path in MACHINE_DEPENDENT:
        expected |= {key: result[key] for key in ("final_train_loss", "final_val_loss")}
    assert result == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize(
    ("path", "changes", "named"),
    [
        (
            "federated/delta_sgd.py",
            {"optimizer": {"name": "sam", "base": {"name": "sgd", "lr": 0.1}}},
            "optimizer.name",
        ),
        ("decentralized/noloco.py", {"compression": {"replicas": {"name": "ef21"}}}, "compression.replicas"),
    ],
)
def test_copy_rejects_what_its_release_rejected(path, changes, named, tmp_path):
    with pytest.raises(InputError, match=named):
        measure(locate_fixtures("57853e25"), f"simdist/schedules/{path}", tmp_path / "run", **changes)


def test_copied_server_averages_its_workers_buffers():
    copy = load_file(locate_copy(locate_fixtures("57853e25"), "async_server.py"))
    pushed = {
        sender: {"mean": torch.tensor(x), "count": torch.tensor(int(x))} for sender, x in (("1", 1.0), ("2", 3.0))
    }
    assert copy.average_pushed_buffers(pushed) == {"mean": 2, "count": 1}


def test_gossip_program_finds_peers_by_its_released_methods():
    program = SimpleNamespace(job=SimpleNamespace(mesh=MeshShape(3, 2)))
    worker = SimpleNamespace(index=3)
    assert GossipProgram.replica_index(program, worker) == 1
    assert GossipProgram.peer_index(program, worker, 2) == 5
