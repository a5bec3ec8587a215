"""The benchmark harness: interleaved measurements, equal work, per-round ratios and process cleanup."""

from __future__ import annotations

import ast
import json
import os
import re
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from analysis.benchmarks import __main__ as benchmarks
from analysis.benchmarks import measuring
from analysis.benchmarks.__main__ import main
from analysis.benchmarks.case import (
    FULL,
    HERE,
    MEMORY,
    QUICK,
    ROOT,
    STEP,
    Case,
    Question,
    Sample,
    Side,
    all_cases,
    one_time_seconds,
    step_seconds,
)
from analysis.benchmarks.cases import gpu_updates, scaling
from analysis.benchmarks.cases.commands import IMPORT_TORCH
from analysis.benchmarks.gpu_rows import Row
from analysis.benchmarks.report import BLOCK, PAGES, describe_hardware, fill_page, format_cell
from analysis.benchmarks.sides import federated_data, gpu_step
from analysis.benchmarks.sides.dense_orth_dion import DenseOrthDion
from analysis.benchmarks.sides.plain_loop import backward, leaves_of
from analysis.benchmarks.sides.report import sum_descendant_pss
from simdist._src.engines.engine import LocalEngine
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.scenario.loading import load_scenario
from simdist._src.worker.program.state_serialization import iter_tensors
from tests.warm_python import WarmPython

SILENT = measuring.Sampler(1, lambda text: None)
TINY = ("workload.width=16", "workload.depth=1", "workload.heads=2", "workload.context=8", "workload.batch=1")


def said(**values: Any) -> str:
    return f"print({json.dumps(json.dumps(values))})"


def script(name: str, code: str, **more: Any) -> Side:
    return Side(name, ("-c", code), "a test's", **more)


def a_case(*sides: Side, **more: Any) -> Case:
    return Case("some", "a test's", sides, more.pop("questions", ()), more.pop("rounds", 2), **more)


def test_warm_up_counts_as_one_time_cost_not_step_time() -> None:
    sample = {"start_seconds": 10.0, "step_seconds": [5.0, 2.0, 1.0, 9.0, 1.0]}
    assert step_seconds(sample) == 1.0
    assert one_time_seconds(sample) == 10.0 + 4.0 + 1.0


@pytest.mark.slow
def test_sides_are_measured_in_turns_in_fresh_processes(tmp_path: Path) -> None:
    log = tmp_path / "log"
    code = "import os; open({!r}, 'a').write('{} ' + str(os.getpid()) + '\\n'); " + said(step_seconds=[1.0])
    sides = [script(name, code.replace("{}", name).replace("{!r}", repr(str(log)))) for name in "ab"]
    found = SILENT.measure(a_case(*sides, rounds=3))
    order = [line.split() for line in log.read_text().splitlines()]
    assert [name for name, _ in order] == list("ababab")
    assert len({process for _, process in order}) == 6
    assert [sorted(round_) for round_ in found["rounds"]] == [["a", "b"]] * 3


@pytest.mark.slow
def test_a_slow_side_is_sampled_in_the_first_round_only() -> None:
    code = "import json, os; print(json.dumps({'process': os.getpid()}))"
    first, second = SILENT.measure(a_case(script("slow", code, once=True), script("fast", code)))["rounds"]
    assert (set(first), set(second)) == ({"slow", "fast"}, {"fast"})
    assert first["fast"]["process"] != second["fast"]["process"]


def test_ratios_pair_samples_by_round() -> None:
    """A moment that slows both sides down leaves the ratio alone."""
    slow = {"step_seconds": [0, 0, 8.0]}, {"step_seconds": [0, 0, 4.0]}
    fast = {"step_seconds": [0, 0, 2.0]}, {"step_seconds": [0, 0, 1.0]}
    rounds = [dict(zip("ab", pair, strict=True)) for pair in (slow, fast)]
    finding = measuring.answered(Question("?", "a", "b", (STEP,)), [*rounds, {"a": fast[0]}, {"b": fast[1]}])
    assert finding["metrics"] == {"Step": {"unit": "s", "values": [8.0, 2.0], "ratios": [2.0, 2.0]}}


@pytest.mark.slow
@pytest.mark.parametrize("losses", [[5.0, 4.1], [5.0, float("nan")], []])
def test_side_with_different_losses_fails(losses: list[float]) -> None:
    sides = [script(name, said(losses=own)) for name, own in (("a", [5.0, 4.0]), ("b", losses), ("c", [5.0, 4.001]))]
    found = SILENT.measure(a_case(*sides, agree=(("a", "b", "c"),), rounds=1))
    assert list(found["failed"]) == ["b"]
    assert list(found["rounds"][0]) == ["a", "c"]


@pytest.mark.slow
@pytest.mark.parametrize(("call", "reason"), [("sys.exit", "exit status 1"), ("print", "no JSON")])
def test_output_of_a_failed_side_is_printed_but_not_stored(call: str, reason: str) -> None:
    printed: list[str] = []
    found = measuring.Sampler(1, printed.append).measure(a_case(script("a", f"import os, sys; {call}(os.getcwd())")))
    assert printed[-1].splitlines()[-1] == str(ROOT)
    assert reason in found["failed"]["a"]
    assert "/" not in json.dumps(found)


@pytest.mark.slow
def test_timeout_kills_a_side_and_its_children(tmp_path: Path) -> None:
    note = tmp_path / "child"
    code = (
        "import subprocess, sys, time; sleep = [sys.executable, '-c', 'import time; time.sleep(300)']; "
        "child = subprocess.Popen(sleep); "
        f"open({str(note)!r}, 'w').write(str(child.pid)); time.sleep(300)"
    )
    for limit in (2.0, 20.0, 100.0):  # a busy machine may not even begin in two seconds
        with pytest.raises(measuring.SideFailed, match="not done within"):
            measuring.run([sys.executable, "-c", code], 1, limit, reports=True)
        if note.exists() and note.read_text():
            break
    child = int(note.read_text())
    deadline = time.monotonic() + 60
    while _alive(child) and time.monotonic() < deadline:
        time.sleep(0.05)
    assert not _alive(child)


def _alive(process: int) -> bool:
    try:
        return Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_summed_memory_includes_all_descendants_and_counts_shared_pages_once() -> None:
    """A child fills 100 MB and forks twice. Then each of the three fills 30 MB of its own."""
    code = (
        "import os, sys\n"
        "if not os.fork():\n"
        "    shared = b'x' * 100_000_000; os.fork() or os.fork(); own = b'y' * 30_000_000; os.write(1, b'.')\n"
        "sys.stdin.read()"
    )
    with subprocess.Popen([sys.executable, "-S", "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as root:
        assert root.stdout is not None
        assert root.stdout.read(3) == b"..."
        assert 190e6 < sum_descendant_pss(root.pid) < 230e6


@pytest.mark.slow
def test_tuning_runs_once_and_passes_its_arguments(tmp_path: Path) -> None:
    log = tmp_path / "log"
    choice = ("-c", f"open({str(log)!r}, 'a').write('x'); " + said(arguments=["7"]))
    sides = [script(name, "import sys, json; print(json.dumps({'got': sys.argv[1]}))", tuned=choice) for name in "ab"]
    found = SILENT.measure(a_case(*sides))
    assert [sample["got"] for round_ in found["rounds"] for sample in round_.values()] == ["7"] * 4
    assert log.read_text() == "x"


@pytest.mark.slow
def test_sides_of_a_case_are_unique_and_described() -> None:
    for size in (FULL, QUICK):
        for case in all_cases(size).values():
            names = [side.name for side in case.sides]
            assert len(names) == len(set(names))
            assert all(side.says for side in case.sides)
            assert {name for group in case.agree for name in group} <= set(names)
            assert {name for row in case.questions for name in (row.side, row.peer) if name} == set(names)


def test_no_command_is_measured_twice() -> None:
    """Only the short peer ``import torch`` recurs, because a ratio needs its peer in the same round."""
    sides = [side for case in all_cases(FULL).values() for side in case.sides if side is not IMPORT_TORCH]
    commands = [(side.before, side.argv) for side in sides]
    assert len(commands) == len(set(commands))


@pytest.mark.slow
def test_page_shows_the_saved_results_of_every_case() -> None:
    """Run ``python -m analysis.benchmarks --report`` to update the page."""
    page = "".join(one.read_text("utf-8") for one in PAGES)
    saved = (HERE / "results.json").read_text("utf-8")
    results, cases = json.loads(saved), all_cases(FULL)
    assert page == fill_page(page, results["cases"])
    assert sorted(name for block in BLOCK.finditer(page) for name in block[2].split()) == sorted([*cases, "hardware"])
    assert results["cases"].keys() <= cases.keys()
    assert not results["quick"]
    assert re.findall(r'["= ]/\w+/', saved) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("unit", "values", "ratios", "cell"),
    [
        ("s", [3.0, 1.0, 2.0], [1.0, 9.96, 0.5], "**1.0x** (0.50 to 10), 2.0 s"),
        ("s", [7e-6], [0.0048], "**0.0048x**, 7.0 µs"),
        ("B", [1.5e9, 1.5e9], [2.0, 2.01], "**2.0x**, 1.5 GB"),
        ("s", [0.03, 123.0, 4.0], [], "4.0 s (30 ms to 123 s)"),
        ("s", [], [], "failed"),
    ],
)
def test_cell_shows_median_and_range(unit: str, values: list[float], ratios: list[float], cell: str) -> None:
    assert format_cell({"unit": unit, "values": values, "ratios": ratios}) == cell


def test_unavailable_case_has_a_reason() -> None:
    if not torch.cuda.is_available():
        assert "needs a GPU" in str(all_cases(FULL)["gpu"].missing)
    assert "--make-flower" in all_cases(QUICK)["federated"].says or FULL.flower_python.exists()


def test_flower_side_uses_the_same_constants() -> None:
    """Its environment has no scikit-learn, so its file repeats the numbers."""
    tree = ast.parse((HERE / "sides" / "federated_flower.py").read_text("utf-8"))
    found = {
        name.id: value.value
        for node in tree.body
        if isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Tuple) and isinstance(node.value, ast.Tuple)
        for name, value in zip(node.targets[0].elts, node.value.elts, strict=True)
        if isinstance(name, ast.Name) and isinstance(value, ast.Constant)
    }
    assert found == {name: getattr(federated_data, name) for name in ("CLASSES", "PER_ROUND", "BATCH", "LR")}


def test_client_sampling_is_seeded_per_round() -> None:
    one, two = (federated_data.players(number).tolist() for number in (1, 2))
    assert len(set(one)) == federated_data.PER_ROUND
    assert one != two
    assert one == federated_data.players(1).tolist()


@pytest.mark.slow
def test_the_plain_orth_dion_trains_as_the_emulated_one() -> None:
    rule = ("optimizer.name=orth_dion", "optimizer.lr=1e-3", "optimizer.rank=4")
    scenario = load_scenario(str(HERE / "sides" / "decoder.py"), [*TINY, *rule, "mesh.shards=4", "steps=3"])
    task = build_task(scenario)
    with build_engine(scenario, build_job(scenario, task)) as engine:
        losses = [outcome.report["train_loss"] for outcome in engine.steps(1, 3)]
        emulated = engine.parameters()
    params = leaves_of(task)
    hidden = {spec.name for unit in task.units for spec in unit.params if spec.role == "matrix"}
    plain = DenseOrthDion(
        {name: x for name, x in params.items() if name in hidden},
        [x for name, x in params.items() if name not in hidden],
        4,
        1e-3,
    )
    for step, loss in enumerate(losses, start=1):
        tokens = torch.cat([task.batch(worker, step)[0] for worker in range(4)])
        assert backward(task, params, tokens, 3) == pytest.approx(loss, rel=1e-5)
        plain.step()
        plain.zero_grad()
    for name, x in params.items():
        torch.testing.assert_close(x.detach(), emulated[name], atol=2e-5, rtol=1e-3)


@pytest.mark.parametrize("method", ["Orth-Dion", "Streaming Muon"])
def test_the_peer_of_the_gpu_benchmark_trains_as_simdist_does(method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu_step, "MARGIN", 3)
    monkeypatch.setattr(gpu_step, "ROUND", 1)
    row = Row("tiny", method, 2, 2)
    emulated = gpu_step.measure_simdist(row, "cpu")
    assert gpu_step.measure_plain(row.peer, "cpu")["losses"] == pytest.approx(emulated["losses"], rel=2e-6)
    # The model has 15,984 parameters, of which 7,680 are in hidden matrices.
    assert emulated["replica_bytes"] == {"Orth-Dion": 4 * 7680, "Streaming Muon": 2 * 4 * 15984}.get(method, 0)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["Orth-Dion", "top-k"])
def test_state_bytes_equal_the_closed_form(method: str) -> None:
    sides = scaling.error_feedback_sides(QUICK)
    argv, expected = next((side.argv, size) for side, size in sides.items() if method in side.name)
    sets = [argv[place + 1] for place, word in enumerate(argv) if word == "--set"]
    scenario = load_scenario(str(HERE / "sides" / "decoder.py"), sets)
    engine = build_engine(scenario, build_job(scenario, build_task(scenario)))
    assert isinstance(engine, LocalEngine)
    with engine:
        list(engine.steps(1, 1))
        held = sum(x.numel() * x.element_size() for state in engine.states for x in iter_tensors(state) if x.ndim)
    assert held == expected


def timed_case(point: tuple[str, int] | None = None) -> Case:
    """Return a case whose slow side reports 1.5 times the step time of its peer."""
    own, base = (said(step_seconds=[9.0, 9.0, seconds], peak_rss_bytes=10**9) for seconds in (3.0, 2.0))
    question = Question("Own", "own", "base", (STEP, MEMORY), point)
    return a_case(script("own", own, once=True), script("base", base), questions=(question,))


@pytest.mark.slow
def test_report_option_writes_page_and_figure_from_saved_results(tmp_path: Path) -> None:
    origin = {"says": "", "machine": measuring.machine(), **measuring.stamp()}
    cases = {"step_time": origin | SILENT.measure(timed_case(("own", 4))), "gpu": origin | {"skipped": "needs one"}}
    benchmarks.save(tmp_path, {"quick": False, "cases": cases})
    assert main(["--report", "--out", str(tmp_path)]) == 0
    page = (tmp_path / PAGES[0].name).read_text("utf-8")
    assert "| Own | **1.5x**, 3.0 s | **1.0x**, 1.0 GB | 1 |" in page
    assert "`gpu` needs one" in page
    assert (tmp_path / "overhead.png").stat().st_size > 5000


@pytest.mark.slow
def test_full_run_saves_each_case_and_continues_after_failures(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    benchmarks.save(tmp_path, {"quick": False, "cases": {"stale": {}, "last": {}}})
    cases = {
        "exits": replace(timed_case(), sides=(script("own", "raise SystemExit(1)"),)),
        "lacks_metric": replace(timed_case(), sides=(script("own", said()), script("base", said()))),
        "last": a_case(script("reads", f"import json; print(json.dumps(json.load(open('{tmp_path}/results.json'))))")),
    }
    monkeypatch.setattr(benchmarks, "all_cases", lambda size: cases)
    assert main(["--out", str(tmp_path)]) == 1
    saved = json.loads((tmp_path / "results.json").read_text())["cases"]
    assert {name: bool(entry["failed"]) for name, entry in saved.items()} == {name: name != "last" for name in cases}
    assert list(saved["last"]["rounds"][0]["reads"]["cases"]) == ["exits", "lacks_metric"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["--quick"], "--out"),
        (["--rounds", "0"], "--rounds"),
        (["--only", "nonsense"], "step_time"),
        (["--rows", "nonsense"], "--rows"),
        (["--report", "--out", "/nowhere"], "results.json"),
    ],
)
def test_invalid_arguments_exit_with_a_message(arguments: list[str], says: str) -> None:
    with pytest.raises(SystemExit, match=says):
        main(arguments)


@pytest.mark.slow
def test_only_option_keeps_the_other_results(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With sides that do nothing; the real ones run in the test below."""
    other = {**measuring.machine(), "processor": "another"}
    kept = {"says": "", "skipped": "of before", "machine": other, **measuring.stamp()}
    benchmarks.save(tmp_path, {"quick": True, "cases": {"gpu": kept}})
    monkeypatch.setattr(benchmarks, "all_cases", lambda size: {"some": timed_case(), "gpu": timed_case()})
    assert main(["--quick", "--rounds", "3", "--out", str(tmp_path), "--only", "some"]) == 0
    cases = json.loads((tmp_path / "results.json").read_text())["cases"]
    assert cases["gpu"] == kept
    assert cases["some"]["findings"][0]["metrics"]["Step"]["ratios"] == [1.5] * 3
    assert cases["some"]["machine"] == measuring.machine()
    assert re.search("`some`.*another.*`gpu`", describe_hardware(cases), re.DOTALL)


@pytest.mark.slow
def test_rows_option_replaces_only_the_matching_rows(tmp_path, monkeypatch):
    case = timed_case()
    other = replace(case.questions[0], what="other row", side="unneeded")
    unneeded = script("unneeded", said(step_seconds=[1, 1, 1], peak_rss_bytes=1))
    case = replace(case, sides=(*case.sides, unneeded), questions=(*case.questions, other), rounds=1)
    monkeypatch.setattr(benchmarks, "all_cases", lambda size: {"some": case})
    assert main(["--quick", "--out", str(tmp_path)]) == 0
    before = benchmarks.load(tmp_path)["cases"]["some"]["findings"]
    assert main(["--quick", "--out", str(tmp_path), "--rounds", "2", "--rows", case.questions[0].what]) == 0
    measured, kept = benchmarks.load(tmp_path)["cases"]["some"]["findings"]
    assert kept == before[1]
    assert measured["metrics"]["Step"]["ratios"] == [1.5] * 2
    assert "unneeded" not in measured["origin"]["sides"]


@pytest.fixture
def forked_sides(warm_python: WarmPython, monkeypatch: pytest.MonkeyPatch) -> None:
    """Fork the sides from a warm interpreter. At smoke-test sizes, imports would take most of their time."""
    run_fresh = measuring.run

    def run(command: list[str], threads: int, limit: float, reports: bool) -> Sample:
        if (command[:2], threads) != ([sys.executable, "-m"], 1):
            return run_fresh(command, threads, limit, reports)
        began = time.monotonic()
        done = warm_python.run(*command[1:], cwd=ROOT, env={**os.environ, measuring.STARTED: repr(began)})
        if done.returncode:
            raise measuring.SideFailed(f"exit status {done.returncode}", done.stderr)
        seconds = dict.fromkeys(("wall_seconds", "cpu_seconds"), time.monotonic() - began)
        return {**(json.loads(done.stdout.strip().splitlines()[-1]) if reports else {}), **seconds}

    monkeypatch.setattr(measuring, "run", run)


@pytest.mark.bench
@pytest.mark.usefixtures("forked_sides")
@pytest.mark.timeout(1800)
def test_every_case_runs_at_tiny_sizes(tmp_path: Path) -> None:
    assert main(["--quick", "--out", str(tmp_path)]) == 0
    cases = json.loads((tmp_path / "results.json").read_text())["cases"]
    assert cases.keys() == all_cases(QUICK).keys()
    assert str(ROOT) not in json.dumps(cases)
    assert (tmp_path / "overhead.png").exists()


@pytest.mark.bench
@pytest.mark.usefixtures("forked_sides")
def test_the_gpu_updates_run_on_the_cpu_with_tiny_sizes() -> None:
    # The other rows need microsoft/dion.
    [case] = benchmarks.select_rows({"": gpu_updates.case(QUICK, device="cpu")}, ["Muon", "AdamW"]).values()
    for finding in SILENT.measure(case)["findings"]:
        assert finding["metrics"]["Update"]["ratios"]
        assert finding["metrics"]["Planned"]["values"][0] > 0
