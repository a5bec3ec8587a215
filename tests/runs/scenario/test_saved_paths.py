"""Paths in a saved scenario resolve to the same files from any working directory."""

from __future__ import annotations

from pathlib import Path

import pytest

from simdist._src.runs.scenario.loading import load_scenario, override, parse_set
from tests.runs.scenario.test_bad_input import Call
from tests.runs.scenario.test_bad_input import call as call
from tests.runs.scenario.test_bad_input import scenario as scenario

FILES = {
    "text.txt": "all work and no play makes a dull boy. " * 200,
    "net.yaml": "hosts: [1, 2, 3, 4]\nswitches: [5]\nlinks:\n"
    + "".join(f"- {{from: {host}, to: 5, bandwidth: 1Gbit/s, latency: 1ms}}\n" for host in range(1, 5)),
    "trace.csv": "seconds,bandwidth\n0,10Mbit/s\n",
    "slow.csv": "step,worker,slowness\n1,0,2\n",
    "profile.yaml": "forward: 5ms\n",
    "mine.py": "from simdist.optimizers import SGD\nfrom simdist.communication.algorithms import Ring\n"
    "class Rule(SGD):\n    name: str = 'rule'\n"
    "class Plan(Ring):\n    pass\n",
}
CHANGES = [
    "workload.corpus=file:text.txt",
    "workload.corpus=file:../here/te*.txt",
    "network={topology: file, path: net.yaml}",
    "network.trace={path: trace.csv}",
    "network.collectives=mine.py:Plan",
    "compute.stragglers={name: trace, path: slow.csv}",
    "compute.profile=profile.yaml",
    "optimizer={name: 'mine.py:Rule', lr: 0.1}",
]


@pytest.mark.slow
@pytest.mark.cover(3)
@pytest.mark.parametrize("change", CHANGES)
def test_relative_paths_hold_in_other_folders(
    call: Call, scenario: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    (tmp_path / "here").mkdir()
    (tmp_path / "elsewhere").mkdir()
    for name, text in FILES.items():
        (tmp_path / "here" / name).write_text(text)
    monkeypatch.chdir(tmp_path / "here")
    saved = override(load_scenario(scenario), parse_set([change])).to_yaml()
    (tmp_path / "elsewhere" / "saved.yaml").write_text(saved)
    monkeypatch.chdir(tmp_path / "elsewhere")
    assert call("check", "saved.yaml") == (0, "")
    assert load_scenario("saved.yaml").to_yaml() == saved
