"""``--network FILE``: settings from a file, applied before ``--set`` and ``--over``."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from simdist._src.frontend.commands.options import prepend_network
from simdist._src.runs.scenario.overrides import parse_set
from simdist.errors import InputError
from tests.runs.resumed_runs import Call, call

__all__ = ["call"]

SMALL = "steps: 2\nworkload: teacher\noptimizer: {name: adamw, lr: 0.01}\nmesh: {shards: 2}\n"


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("small.yaml").write_text(SMALL)
    Path("network.yaml").write_text("network:\n  bandwidth: 10Mbit/s\n  latency: 1e-3\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "over", "expected"),
    [
        ([], [], {"network.bandwidth": "10Mbit/s", "network.latency": 0.001}),
        (["network.latency=2ms"], [], {"network.bandwidth": "10Mbit/s", "network.latency": "2ms"}),
        ([], ["network.bandwidth=1e6,1e7"], {"network.latency": 0.001}),
        (["network={topology: line}"], [], {"network": {"topology": "line"}}),
    ],
)
def test_other_options_replace_keys_of_the_file(changes: list[str], over: list[str], expected: object) -> None:
    assert parse_set(prepend_network(Path("network.yaml"), changes, over)) == expected


@pytest.mark.parametrize(
    ("text", "named"),
    [("", "no settings"), (SMALL, "steps"), ("network: {topology: 'mine.py:Mesh'}", "mine.py:Mesh")],
)
def test_a_file_of_other_content_is_rejected(text: str, named: str) -> None:
    Path("other.yaml").write_text(text)
    with pytest.raises(InputError, match=f"--network.*{named}"):
        prepend_network(Path("other.yaml"), None)


@pytest.mark.slow
def test_commands_apply_the_file_as_they_apply_set(call: Call) -> None:
    def result(*words: str) -> dict[str, Any]:
        status, printed, errors = call(*words, "--json")
        assert status == 0, errors
        return dict(json.loads(printed))

    file = ("--network", "network.yaml")
    assert result("check", "small.yaml", *file)["network"]["latency"] in (0.001, "1ms", "1 ms")
    assert result("plan", "small.yaml", *file) == result(
        "plan", "small.yaml", "--set=network.bandwidth=10Mbit/s", "--set=network.latency=1ms"
    )
    slow = result("run", "small.yaml", "--out=slow", "--quiet", *file)["simulated_seconds"]
    assert result("run", "small.yaml", "--out=fast", "--quiet")["simulated_seconds"] < slow
    assert result("retime", "fast", *file)["runs"][0]["networks"][0]["summary"]["simulated_seconds"] == slow
    result("sweep", "small.yaml", "--out=sweep", "--quiet", "--over=network.bandwidth=10Mbit/s", *file)
    (summary,) = Path("sweep").glob("*/summary.json")
    assert json.loads(summary.read_text())["simulated_seconds"] == slow
