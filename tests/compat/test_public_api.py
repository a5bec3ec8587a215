"""Every released name, signature and class member still exists, and docs/api.md lists what the examples use."""

import importlib
import json
import re
from dataclasses import replace
from pathlib import Path

import pytest
import torch

import simdist
from simdist.optimizers import SGD, Assignment, Stack
from simdist.parallelism import UnitLayout
from simdist.parallelism.local_step import SharpnessAware
from simdist.parallelism.privacy.mechanism import GaussianMechanism
from simdist.program import MeshShape
from simdist.schedules import AsyncServer, EveryStep, Job, LearningRate, Replica
from simdist.timing.overlap import FSDP
from simdist.workloads import Teacher, Unit
from tests.compat.api_snapshot import describe, find_imports
from tests.compat.archives import locate_fixtures
from tests.compat.make_folders import RELEASES

ROOT = Path(__file__).parents[2]
DOCUMENTED = set(re.findall(r"^### `([\w.]+)\.(\w+)`$", (ROOT / "docs/api.md").read_text("utf-8"), re.MULTILINE))

#: Signatures of b096ffa that are translated at call time; test_translated_calls covers them.
TRANSLATED = re.compile(r".*:((Stack|Assignment|Job|Unit|UnitLayout)\.__init__|Task\.batch|\w+\.problem)")
#: Settings of b096ffa that are no longer attributes.
REMOVED_FIELDS = re.compile(r".*:(\w+\.host_bandwidth|Nccl\.bandwidth|DoubleBinaryTree\.islands)")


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


@pytest.mark.filterwarnings("ignore:simdist.:DeprecationWarning", "ignore:simdist.:FutureWarning")
@pytest.mark.parametrize("release", RELEASES)
def test_released_api(release):
    broken = []
    for key, old in json.loads((locate_fixtures(release) / "api.json").read_text()).items():
        path, _, name = key.partition(":")
        try:
            module = importlib.import_module(path)
            value = getattr(module, name) if name else None
        except (ImportError, AttributeError):
            broken.append(key)
            continue
        new = describe(value)
        if isinstance(old, dict):
            broken += [f"{key}.{one}" for one in old if one not in new or not is_compatible(old[one], new[one])]
        elif not is_compatible(old, new):
            broken.append(key)
    if release == "57853e25":  # covered by test_job_accepts_the_fields_that_became_transforms
        broken.remove("simdist.schedules:Job.__init__")
    if release == "b096ffa":
        broken = [key for key in broken if not (TRANSLATED.fullmatch(key) or REMOVED_FIELDS.fullmatch(key))]
    assert not broken, "\n".join(broken)


def test_job_accepts_the_fields_that_became_transforms():
    task = Teacher().build(0, torch.float32, torch.device("cpu"))
    sam, privacy = SharpnessAware(0.1), GaussianMechanism(1, 1, [{}], range(1), 0)
    job = Job(task, SGD(lr=1), MeshShape(1, 1), 9, 0, LearningRate(), gradient_rule=sam, privacy=privacy)
    assert job.transforms == (job.gradient_rule, job.privacy) == (sam, privacy)
    assert replace(job, privacy=None).transforms == (sam,)
    assert replace(job, gradient_rule=SharpnessAware(2)).transforms == (privacy, SharpnessAware(2))
    released = json.loads((locate_fixtures("57853e25") / "api.json").read_text())["simdist.schedules:Job"]
    arguments = {name: getattr(job, name) for name in released["__init__"].replace("=", "").split()[1:]}
    assert Job(*arguments.values()) == Job(**arguments) == job


@pytest.mark.parametrize("name", ["suited", "select_for_shape"])
def test_a_renamed_hook_is_overridden_and_called_under_either_name(name):
    def override(self, shape):
        return getattr(SGD, name)(self, shape).lr

    for bases, members in [((SGD,), {name: override}), ((type("Mixin", (), {name: override}), SGD), {})]:
        rule = type("Mine", bases, {"__module__": __name__, **members})(lr=3)
        assert rule.suited((2, 2)) == rule.select_for_shape((2, 2)) == 3


def test_renamed_attributes_keep_their_released_names():
    task = Teacher().build(0, torch.float32, torch.device("cpu"))
    replica = Replica(Job(task, SGD(lr=1), MeshShape(1, 1), 9, 0, LearningRate()))
    assert replica.job.told == replica.job.tracked_params
    for owner, old, new in [
        (replica, "bounded", "mutable_pieces"),
        (replica.layout, "missed", "maybe_unused"),
        (replica.layout, "still", "frozen_names"),
    ]:
        setattr(owner, old, (old,))
        assert getattr(owner, old) == getattr(owner, new) == (old,)


def test_translated_calls():
    mesh, rule = MeshShape(1, 1), SGD(lr=1, weight_decay=0.25)
    stack = Stack(("w",), (2, 2), 2, 1, mesh, decay=True)
    assert rule.decayed(stack, torch.ones(()), 1) == 0.75
    assert Assignment(stack, rule) == Assignment(("w",), (2, 2), stack, rule)
    task = Teacher().build(0, torch.float32, torch.device("cpu"))
    assert task.batch(worker=1, step=2)[0].equal(task.batch(1, 2)[0])
    job = Job(task, rule, mesh, 9, 0, LearningRate(), None, True, 3)
    assert (job.vectors_apart, job.evaluate_every, job.gradient_sync) == (True, 3, None)
    assert Unit("u", (), 1, 2, False, None).calls == 1
    assert UnitLayout("u", (), (), (), 1, 2, False).backward_flops == 2
    assert FSDP().problem(2, lockstep=False) == FSDP().problem(2, False)
    assert (EveryStep().lockstep, AsyncServer().lockstep) == (True, False)


def test_examples_import_documented_names():
    pages = [ROOT / "docs" / f"{name}.md" for name in ("models", "studies", "write_a_method", "extension_reference")]
    examples = {*ROOT.glob("scenarios/*.py")} - {ROOT / "scenarios" / "one_file.py"}  # which is only for reading
    for file in [*pages, *ROOT.glob("simdist/commands/method_templates/*.txt"), *examples]:
        assert not find_imports(file.read_text("utf-8")) - DOCUMENTED, file.name


def test_documented_names_are_package_exports():
    assert {("simdist", name) for name in simdist.__all__ if name != "__version__"} <= DOCUMENTED
    assert set(simdist.__all__) <= set(dir(simdist))
    for path, name in DOCUMENTED:
        module = importlib.import_module(path)
        assert not hasattr(module, "__path__") or name in module.__all__
        assert hasattr(module, name)
