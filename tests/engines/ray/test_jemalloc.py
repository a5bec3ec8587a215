"""Actors that stream use Ray's jemalloc wherever it works."""

import os
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

import pytest

from simdist._src.engines.ray import jemalloc
from simdist._src.runs import builders
from simdist._src.runs.storage.recorder import params_sha256
from tests.engines.ray.several_nodes import cluster_of
from tests.training.parallelism.test_streaming import make_scenario, train


@pytest.mark.parametrize("name", ["missing.so", "broken.so"])
def test_a_library_that_does_not_load_is_not_used(name, monkeypatch, tmp_path):
    (tmp_path / "broken.so").write_text("no library")
    monkeypatch.setattr(jemalloc, "locate_library", lambda: tmp_path / name)
    assert jemalloc.find_preload_variables() == {}


def test_the_users_preloaded_library_stays(monkeypatch):
    monkeypatch.setenv("LD_PRELOAD", "libtcmalloc.so")
    assert jemalloc.find_preload_variables() == {}


@pytest.mark.slow
@pytest.mark.skipif(not jemalloc.locate_library().is_file(), reason="this build of Ray has no jemalloc")
@pytest.mark.cover(ids=["embedded"])
@pytest.mark.parametrize("where", ["embedded", "cluster"])
def test_streaming_actors_use_jemalloc_and_give_the_same_bits(where, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(builders, "MIN_STREAMED_BYTES", 0)
    scenario = make_scenario(True)
    job = builders.build_job(scenario, builders.build_task(scenario))
    with (
        cluster_of(1, 1) if where == "cluster" else nullcontext() as cluster,
        builders.build_engine(scenario, job, cluster and cluster.address) as engine,
    ):
        maps = engine._group.call("__ray_call__", lambda actor: Path("/proc/self/maps").read_text())
        assert ["libjemalloc" in text for text in maps] == [True, True]
        list(engine.steps(1, 2))
        assert params_sha256(engine.parameters()) == train(False)[1]


RESIDENT_AFTER_FREE = """
from simdist._src.base.machine.allocator import release_freed_memory
bytearray(b"x") * 2**27
print(open("/proc/self/statm").read().split()[1])
release_freed_memory()
print(open("/proc/self/statm").read().split()[1])
"""


@pytest.mark.slow
@pytest.mark.skipif(not jemalloc.locate_library().is_file(), reason="this build of Ray has no jemalloc")
def test_freed_pages_stay_until_they_are_released():
    environment = os.environ | jemalloc.find_preload_variables()
    before, after = map(
        int, subprocess.check_output([sys.executable, "-c", RESIDENT_AFTER_FREE], env=environment).split()
    )
    assert after < before / 2
