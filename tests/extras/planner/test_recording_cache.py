"""The disk cache of dry runs: equal answers, its key, damaged entries and its size."""

from __future__ import annotations

import gzip
import json
import os
import warnings

import pytest
from typer.testing import CliRunner

from simdist._src.base.machine.user_cache import store_in_cache
from simdist._src.extras.planner import cache_entries, dry_runs, recording_cache
from simdist._src.extras.planner.cache_entries import caching_recordings
from simdist._src.extras.planner.core import plan
from simdist._src.extras.planner.families import FAMILIES
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios, vary_scenario
from simdist._src.frontend.commands.cli import app
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.sites import SiteLayout
from tests.extras.planner.few_families import build_method

SMALL = {"workload.depth": 2, "workload.vocabulary": 512, "workload.context": 64}
(BASE,) = build_plan_scenarios("gpt2-124m", SMALL, {}, SiteLayout(2, 2, "1Gbit/s,30ms")).values()
LAYOUTS = [
    {"accumulate": 6, "compression.replicas": "powersgd"},
    {"mesh.replicas": 1, "mesh.stages": 2, "accumulate": 4},
]


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.delenv("SIMDIST_PLAN_CACHE")
    return tmp_path / "simdist" / "plans"


def plan_cached(scenario):
    with caching_recordings():
        return plan(scenario)


def forbid_dry_runs(monkeypatch):
    for name in ("estimate_uniform_steps", "estimate_per_worker_steps"):
        monkeypatch.setattr(dry_runs, name, lambda *_: pytest.fail("the dry run was repeated"))


@pytest.mark.cover(4)
@pytest.mark.parametrize(
    "settings", [*LAYOUTS, *(pytest.param(build_method(one, 768), marks=pytest.mark.slow) for one in FAMILIES)]
)
def test_another_link_needs_no_dry_run_and_gets_the_fresh_answer(folder, monkeypatch, settings):
    first = vary_scenario(BASE, settings)
    second = override(first, {"network.bandwidth": "30Mbit/s", "network.latency": "5ms", "overlap": "none"})
    fresh = plan(second)
    assert not folder.exists()
    plan_cached(first)
    forbid_dry_runs(monkeypatch)
    cached = plan_cached(second)
    assert cached.to_dict() == fresh.to_dict()
    assert cached.ops == fresh.ops
    assert cached.notes == fresh.notes


@pytest.mark.parametrize(
    ("key", "value", "text"),
    [
        ("compute.codec", str, "int8: {{encode: {{1e6: {}ms}}}}"),
        ("compute.profile", str, "forward: {}ms"),
        ("compute.stragglers", lambda path: {"name": "trace", "path": str(path)}, "step,worker,slowness\n1,0,{}"),
        ("network.trace", lambda path: {"path": str(path)}, "time,bandwidth\n0,{}Mbit/s"),
    ],
)
def test_an_entry_belongs_to_the_contents_of_the_files_that_any_setting_names(folder, tmp_path, key, value, text):
    file = tmp_path / "input.csv"

    def load(contents, result):
        file.write_text(text.format(contents))
        with caching_recordings():
            return recording_cache.load_or_compute(int, override(BASE, {key: value(file)}), "", lambda: result)

    assert [load(2, 1), load(3, 2), load(2, 3)] == [1, 2, 1]


def test_inputs_that_cannot_be_hashed_have_no_key(tmp_path):
    assert cache_entries.build_key({"network": {"collectives": "/mine.py:Ring"}}) is None
    assert cache_entries.build_key({"corpus": [f"file:{tmp_path}"]}) is None


@pytest.mark.slow
def test_every_other_input_has_its_own_entry(folder, monkeypatch):
    changes = [{}, {"workload.batch": 2}, {"wire.grads": "bf16"}, {"compute.device": "a100"}]
    for change in changes:
        plan_cached(override(BASE, change))
    hash_code = cache_entries._hash_code.__wrapped__
    monkeypatch.setattr(cache_entries, "_hash_code", hash_code)
    monkeypatch.setattr(cache_entries, "version", lambda _: "0.1")
    plan_cached(BASE)
    monkeypatch.setattr(cache_entries.simdist, "__file__", str(folder / "edited" / "__init__.py"))
    plan_cached(BASE)
    assert len(list(folder.iterdir())) == len(changes) + 2


def replace_key(content):
    data = json.loads(gzip.decompress(content))
    return gzip.compress(json.dumps({**data, "key": "other", "held": [{"parameters": 1.0}]}).encode())


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage",
    [
        lambda content: content[:-20],
        lambda content: content[:99] + bytes([content[99] ^ 1]) + content[100:],
        lambda content: gzip.compress(b"[]"),
        replace_key,
    ],
    ids=["truncated", "flipped bit", "other data", "other key"],
)
def test_a_damaged_entry_is_recomputed_and_replaced(folder, damage):
    expected = plan_cached(BASE)
    (entry,) = folder.iterdir()
    content = entry.read_bytes()
    entry.write_bytes(damage(content))
    assert plan_cached(BASE).held == expected.held
    assert gzip.decompress(entry.read_bytes()) == gzip.decompress(content)


def test_a_users_codec_is_never_cached(folder, tmp_path):
    (file := tmp_path / "own.py").write_text(
        "from simdist._src.worker.codecs import Cast\n\nclass Own(Cast):\n    pass\n"
    )
    settings = BASE.model_copy(update={"label": f"{file}:Own"})

    class OwnSchedule(type(BASE.schedule)):
        pass

    with caching_recordings():
        assert recording_cache.find_recording_key(BASE) is not None
        assert recording_cache.find_recording_key(settings) is None
        assert recording_cache.find_recording_key(BASE.model_copy(update={"schedule": OwnSchedule()})) is None


@pytest.mark.slow
def test_a_dry_run_that_warns_does_so_every_time(folder, monkeypatch):
    original = dry_runs.estimate_uniform_steps

    def warn_and_record(*args):
        warnings.warn("a caveat", stacklevel=1)
        return original(*args)

    monkeypatch.setattr(dry_runs, "estimate_uniform_steps", warn_and_record)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        plan_cached(BASE)
    with pytest.warns(UserWarning, match="a caveat"):
        plan_cached(BASE)


@pytest.mark.slow
def test_an_unwritable_cache_only_costs_time(folder):
    folder.parent.write_text("a file in place of the folder")
    assert plan_cached(BASE).step_seconds == plan(BASE).step_seconds


@pytest.mark.slow
@pytest.mark.parametrize(("setting", "is_used"), [("0", False), ("", True)])
def test_the_command_uses_the_cache_unless_it_is_turned_off(folder, monkeypatch, setting, is_used):
    monkeypatch.setenv("SIMDIST_PLAN_CACHE", setting)
    options = [f"--set={key}={value}" for key, value in (SMALL | {"mesh.shards": 1}).items()]
    assert CliRunner().invoke(app, ["plan", "gpt2-124m", *options]).exit_code == 0
    assert folder.exists() == is_used


def test_the_least_recently_used_entries_make_room(tmp_path):
    for age, name in enumerate("cab"):
        (file := tmp_path / f"{name}.gz").write_bytes(b"1234")
        os.utime(file, (100 - age, 100 - age))
    store_in_cache(tmp_path / "d.gz", lambda draft: draft.write_bytes(b"12"), 2, 10)
    assert sorted(file.name for file in tmp_path.iterdir()) == ["a.gz", "c.gz", "d.gz"]
