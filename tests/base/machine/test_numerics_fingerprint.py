"""Runs record their numerics fingerprint, and warn when it changes on resume or differs between nodes."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch

import simdist._src.engines.engine
from simdist._src.base.machine.numerics_fingerprint import (
    FINGERPRINT_TITLES,
    NodeInfo,
    NumericsFingerprint,
    diff_fingerprints,
    get_fingerprint,
    get_processor_name,
    get_versions,
    merge_fingerprints,
)
from simdist._src.engines.engine import LocalEngine, set_threads
from simdist._src.runs.builders import resolve_num_threads
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.storage.environment import latest_fingerprint, record_nodes
from tests.processors import OLD, begin, printed
from tests.runs.resumed_runs import Call, call, copy_of, cut, prepared, rows, summary, whole

__all__ = ["call", "copy_of", "whole"]  # fixtures

EPYC = {"processor": "EPYC", "architecture": "x86_64", "cpu_capability": "AVX2", "torch": "2.13.0+cpu", "threads": 1}
XEON = {**EPYC, "processor": "Xeon", "cpu_capability": "AVX512"}


def on(*kinds: NumericsFingerprint) -> list[NodeInfo]:
    """Return a node of each kind."""
    return [NodeInfo(f"node-{index}", get_versions(), kind) for index, kind in enumerate(kinds)]


def placed(after_step: int, kind: NumericsFingerprint) -> dict[str, Any]:
    """Return an item of ``nodes``."""
    return {"after_step": after_step, "name": "node-0", "versions": get_versions(), "arithmetic": kind}


def environment(folder: Path) -> dict[str, Any]:
    found: dict[str, Any] = json.loads((folder / "environment.json").read_text())
    return found


def warnings_in(news: str) -> list[str]:
    return [line for line in news.splitlines() if "warning: " in line]


# -- what there is ----------------------------------------------------------------------------------------------------


def test_it_names_processor_kernels_build_and_threads() -> None:
    found = get_fingerprint()
    assert found.keys() == FINGERPRINT_TITLES.keys() - {"device"}
    assert found["cpu_capability"] == torch.backends.cpu.get_cpu_capability()
    assert found["torch"] == torch.__version__
    assert found["threads"] == torch.get_num_threads() == 1
    assert all(found.values())


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            "processor\t: 0\ncpu family\t: 25\nmodel\t\t: 1\nmodel name\t: AMD EPYC\n\nprocessor\t: 1\n",
            "AMD EPYC (family 25, model 1)",
        ),
        ("processor\t: 0\nmodel name\t: Intel(R) Xeon(R) Platinum 8481C CPU @ 2.70GHz\n",
         "Intel(R) Xeon(R) Platinum 8481C CPU @ 2.70GHz"),
        ("processor\t: 0\nCPU implementer\t: 0x41\nCPU part\t: 0xd0c\n", "implementer 0x41, part 0xd0c"),
    ],
    ids=["with family and model", "name alone", "64-bit Arm"],
)  # fmt: skip
def test_processors_are_named_as_linux_knows_them(text: str, expected: str, tmp_path: Path) -> None:
    (tmp_path / "cpuinfo").write_text(text)
    assert get_processor_name(tmp_path / "cpuinfo") == expected


def test_without_linux_there_is_a_name_too(tmp_path: Path) -> None:
    assert get_processor_name(tmp_path / "none")


def test_differences_are_told_in_words_and_what_is_missing_was_not_recorded() -> None:
    assert diff_fingerprints(EPYC, EPYC) == []
    assert diff_fingerprints(EPYC, XEON) == [
        "processor was EPYC, is Xeon",
        "CPU capability of torch's kernels was AVX2, is AVX512",
    ]
    assert diff_fingerprints({}, {"torch": "2.13.0"}) == ["torch was not recorded, is 2.13.0"]
    assert diff_fingerprints(EPYC, {**EPYC, "device": "H200"}) == ["GPU was none, is H200"]


def test_several_processes_are_told_as_one() -> None:
    assert merge_fingerprints([EPYC, EPYC]) == EPYC
    assert merge_fingerprints([XEON, EPYC]) == {
        **EPYC,
        "processor": "EPYC and Xeon",
        "cpu_capability": "AVX2 and AVX512",
    }


# -- what environment.json keeps --------------------------------------------------------------------------------------


def test_a_run_that_begins_again_is_all_of_the_new_arithmetic() -> None:
    known = {"seed": 1, "arithmetic": EPYC, "arithmetic_changes": [{"after_step": 2, "arithmetic": XEON}]}
    assert record_nodes(known, on(XEON), 0) == ({"seed": 1, "arithmetic": XEON, "nodes": [placed(0, XEON)]}, [])


def test_every_change_is_kept_with_its_step_and_undone_by_going_back_before_it() -> None:
    first, none = record_nodes({}, on(EPYC), 0)
    same, still_none = record_nodes(first, on(EPYC), 20)
    assert (none, still_none, same) == ([], [], first)
    second, [news] = record_nodes(same, on(XEON), 20)
    assert second["arithmetic"] == EPYC
    assert second["arithmetic_changes"] == [{"after_step": 20, "arithmetic": XEON}]
    assert re.search("step 20: .*EPYC.*Xeon.*AVX2.*AVX512", news)
    third, [back] = record_nodes(second, on(EPYC), 40)
    assert [change["after_step"] for change in third["arithmetic_changes"]] == [20, 40]
    assert re.search("step 40: .*Xeon.*EPYC", back)
    assert latest_fingerprint(third) == EPYC
    assert third["nodes"] == [placed(0, EPYC), placed(20, XEON), placed(40, EPYC)]
    # what was computed after step 20 is lost, with the change
    assert record_nodes(second, on(EPYC), 20) == (first, [])


def test_going_on_with_a_run_that_recorded_nothing_says_so() -> None:
    found, [news] = record_nodes({"seed": 0}, on(EPYC), 4)
    assert re.search("step 4: .*not recorded", news)
    changes = [{"after_step": 4, "arithmetic": EPYC}]
    assert found == {"seed": 0, "arithmetic_changes": changes, "nodes": [placed(4, EPYC)]}


def test_processes_that_differ_among_each_other_are_told() -> None:
    found, [news] = record_nodes({}, on(EPYC, XEON), 0)
    assert re.search("EPYC, .*AVX2 on node-0; .*Xeon, ", news)
    assert "AVX512 on node-1)" in news
    assert found["arithmetic"]["processor"] == "EPYC and Xeon"


# -- commands ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_run_notes_it_in_environment_and_summary(whole: Path) -> None:
    assert environment(whole)["arithmetic"] == summary(whole)["arithmetic"] == get_fingerprint()
    assert "arithmetic_changes" not in environment(whole)
    assert "arithmetic_changes" not in summary(whole)


@pytest.mark.slow
def test_going_on_by_the_same_arithmetic_is_silent(call: Call, whole: Path) -> None:
    folder = cut(whole, "cut", 4)
    assert warnings_in(call("resume", folder, "--quiet")[2]) == []


@pytest.mark.slow
def test_going_on_by_other_arithmetic_warns_once_and_keeps_both(
    call: Call, whole: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = cut(whole, "cut", 4)
    other = {**get_fingerprint(), "processor": "Other 9000"}
    monkeypatch.setattr(simdist._src.engines.engine, "get_fingerprint", lambda: other)
    status, _, news = call("resume", folder, "--quiet")
    assert status == 0
    [warning] = warnings_in(news)
    assert f"processor was {get_fingerprint()['processor']}, is Other 9000" in warning
    assert environment(folder)["arithmetic"] == summary(folder)["arithmetic"] == get_fingerprint()
    for noted in (environment(folder), summary(folder)):
        assert noted["arithmetic_changes"] == [{"after_step": 4, "arithmetic": other}]


@pytest.mark.slow
def test_a_run_without_a_checkpoint_begins_again_without_a_warning(
    call: Call, whole: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = cut(whole, "cut", 0)
    other = {**get_fingerprint(), "processor": "Other 9000"}
    monkeypatch.setattr(simdist._src.engines.engine, "get_fingerprint", lambda: other)
    assert warnings_in(call("resume", folder, "--quiet")[2]) == []
    assert environment(folder)["arithmetic"] == summary(folder)["arithmetic"] == other


@pytest.mark.slow
def test_actors_of_several_kinds_are_told(call: Call, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    kinds = [get_fingerprint(), {**get_fingerprint(), "processor": "Other 9000"}]
    monkeypatch.setattr(LocalEngine, "nodes", lambda self: on(*kinds))
    status, _, news = call("run", prepared(tmp_path), "--quiet", "--out", "mixed")
    assert status == 0
    [warning] = warnings_in(news)
    assert "different numerics (processor " in warning
    assert "processor Other 9000 on node-1" in warning
    assert "Other 9000" in summary(tmp_path / "mixed")["arithmetic"]["processor"]
    assert [node["name"] for node in environment(tmp_path / "mixed")["nodes"]] == ["node-0", "node-1"]


@pytest.mark.slow
def test_other_arithmetic_is_refused_where_the_scenario_says_so(
    call: Call, whole: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At the start by nodes that differ, later by going on elsewhere; in neither case is a step taken."""
    other = {**get_fingerprint(), "processor": "Other 9000"}
    strict = ("--set", "engine.other_arithmetic=refuse")
    monkeypatch.setattr(LocalEngine, "nodes", lambda self: on(get_fingerprint(), other))
    status, _, news = call("run", prepared(tmp_path), "--quiet", "--out", "mixed", *strict)
    assert status == 2
    assert re.search("engine.other_arithmetic: got 'refuse'.*Other 9000 on node-1", news)
    assert not (tmp_path / "mixed").exists()
    folder = cut(whole, "strict", 4)
    before = environment(folder)
    monkeypatch.setattr(LocalEngine, "nodes", lambda self: on(other))
    status, _, news = call("resume", folder, "--quiet", *strict)
    assert status == 2
    assert "is Other 9000" in news
    assert environment(folder) == before


@pytest.mark.slow
@pytest.mark.skipif(torch.backends.cpu.get_cpu_capability() == "DEFAULT", reason="this is such an old processor")
def test_going_on_on_another_processor_changes_parameters_alone(whole: Path) -> None:
    folder = cut(whole, "elsewhere", 4)
    shutil.rmtree(folder / "checkpoints" / "step-00000002")
    code = "import sys, pathlib; from simdist._src.runs.resume import resume; resume(pathlib.Path(sys.argv[1]), [])"
    printed(begin(code, str(folder), switches=OLD))
    here, there = summary(whole), summary(folder)
    assert here["params_sha256"] != there["params_sha256"]
    assert (here["ledger_sha256"], here["simulated_seconds"]) == (there["ledger_sha256"], there["simulated_seconds"])
    [change] = there["arithmetic_changes"]
    assert (change["after_step"], change["arithmetic"]["cpu_capability"]) == (4, "DEFAULT")
    assert rows(whole, "ledger.parquet") == rows(folder, "ledger.parquet")


def test_stacked_takes_the_threads_that_torch_is_told_to_take() -> None:
    """One here, by OMP_NUM_THREADS (see tests/conftest.py), whatever a run before this one has set."""
    sections = {"workload": {"name": "teacher"}, "optimizer": {"name": "adamw", "lr": 1}}
    set_threads(2)
    try:
        assert resolve_num_threads(Scenario.from_dict({**sections, "engine": {"name": "stacked"}})) == 1
    finally:
        set_threads(1)
