"""Mismatched cluster nodes: different versions are rejected, and different processors produce a warning."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

import simdist
from simdist._src.base.machine.numerics_fingerprint import NodeInfo, describe_mismatches, get_fingerprint, get_versions
from simdist._src.engines.ray.node_checks import describe_version_mismatch
from simdist._src.runs.runner import run
from simdist._src.runs.scenario import Scenario
from simdist.errors import InputError
from tests.engines.ray.several_nodes import cluster_of

HERE = get_versions()
OLD_TORCH = {**HERE, "torch": "2.9.1"}


def node(name: str, has: dict[str, str] = HERE) -> NodeInfo:
    return NodeInfo(name, has, get_fingerprint())


def test_matching_versions_report_no_mismatch() -> None:
    assert describe_version_mismatch(HERE, [node("a"), node("b")]) == ""


@pytest.mark.parametrize("key", HERE)
def test_version_mismatch_lists_versions_and_nodes(key: str) -> None:
    problem = describe_version_mismatch(HERE, [node("10.0.0.2 (a)"), node("10.0.0.3 (b)", {**HERE, key: "0.9"})])
    assert f"{HERE[key]} on the driver" in problem
    assert "and 10.0.0.2 (a); " in problem
    assert " 0.9 on 10.0.0.3 (b); expected" in problem


def test_version_mismatch_names_a_driver_that_differs_from_all_nodes() -> None:
    problem = describe_version_mismatch(HERE, [node("a", OLD_TORCH), node("b", OLD_TORCH)])
    assert f"torch {HERE['torch']} on the driver; " in problem
    assert "torch 2.9.1 on a and b;" in problem


def test_mismatch_message_truncates_long_node_lists() -> None:
    said = [(f"n{index}", {"torch": "1" if index else "2"}) for index in range(9)]
    assert describe_mismatches(said, {"torch": "torch"}) == "torch 2 on n0; torch 1 on n1, n2, n3, n4 and 4 more"


def test_torch_version_is_read_at_runtime_without_the_build_suffix(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch, "__version__", "2.9.1+cu126")
    assert get_versions()["torch"] == "2.9.1"  # a build for GPUs and one without work together


# -- two nodes, one of which has an older processor --------------------------------------------------------------------


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with cluster_of(1) as cluster:
        cluster.add_node(num_cpus=1, object_store_memory=100 * 2**20, env_vars={"ATEN_CPU_CAPABILITY": "default"})
        yield cluster.address


@pytest.mark.slow
@pytest.mark.cover(0)
@pytest.mark.skipif(torch.backends.cpu.get_cpu_capability() == "DEFAULT", reason="this is such an old processor")
def test_node_with_an_older_cpu_warns_or_is_rejected_on_request(
    address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    plain = {
        "steps": 1,
        "workload": {"name": "teacher", "rows": 8, "columns": 8},
        "mesh": {"replicas": 2},
        "optimizer": {"name": "adamw", "lr": 0.01},
        "engine": {"name": "ray", "actors": 2},
    }
    folder = run(Scenario.from_dict(plain), progress=False, ray_address=address)
    news = capsys.readouterr().err.replace("\n", " ")
    assert re.search("warning: .*different numerics", news)
    assert "DEFAULT on " in news
    nodes = json.loads((folder / "environment.json").read_text())["nodes"]
    assert sorted(each["arithmetic"]["cpu_capability"] for each in nodes) == sorted(
        ["DEFAULT", torch.backends.cpu.get_cpu_capability()]
    )
    plain["engine"] = {"name": "ray", "actors": 2, "other_arithmetic": "refuse"}
    with pytest.raises(InputError, match=r"other_arithmetic: got 'refuse'.*DEFAULT on"):
        run(Scenario.from_dict(plain), progress=False, ray_address=address)
    # another version is refused before a program is made; here the driver's is the odd one
    monkeypatch.setattr("simdist._src.engines.ray.actors.get_versions", lambda: OLD_TORCH)
    with pytest.raises(InputError, match=r"torch 2\.9\.1 on the driver; torch .*"):
        run(Scenario.from_dict(plain), progress=False, ray_address=address)


@pytest.mark.slow
@pytest.mark.skipif(torch.backends.cpu.get_cpu_capability() == "DEFAULT", reason="this is such an old processor")
@pytest.mark.cover(0)
def test_numerics_check_covers_sweep_nodes_and_the_driver(
    address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    plain = {"steps": 1, "workload": {"name": "teacher"}, "optimizer": {"name": "adamw", "lr": 0.01}}
    strict = Scenario.from_dict({**plain, "engine": {"other_arithmetic": "refuse"}})
    with pytest.raises(InputError, match=r"other_arithmetic: got 'refuse'.*DEFAULT on"):
        simdist.sweep(simdist.Sweep(base=strict, over={"seed": [0, 1]}), ray_address=address, progress=False)
    assert not [*tmp_path.rglob("summary.json")]
    monkeypatch.setattr(
        "simdist._src.runs.session.get_fingerprint", lambda: {**get_fingerprint(), "processor": "laptop"}
    )
    run(Scenario.from_dict({**plain, "engine": {"name": "ray", "actors": 1}}), progress=False, ray_address=address)
    assert re.search("--engine inline .*processor laptop", " ".join(capsys.readouterr().err.split()))
