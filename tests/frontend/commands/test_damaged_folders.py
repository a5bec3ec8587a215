"""Commands that read edited, corrupt or foreign run folders exit with status 0 or 2.

Each key in a real run's files is set to invalid values in turn. Errors must name the file and the key.
"""

from __future__ import annotations

import copy
import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from simdist._src.base.files.yaml_io import dump_yaml, parse_yaml
from simdist._src.runs.runner import run
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.storage.run_reader import read_run
from tests.runs.resumed_runs import report_quickly
from tests.runs.scenario.test_bad_input import Call
from tests.runs.scenario.test_bad_input import call as call

GONE = object()
WRONG = [None, "text", -1, 10**30, True, [], {}, [1], {"a": {"b": 1}}, float("nan"), 1e300, "-1", GONE]


@pytest.fixture(scope="module")
def good(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("damaged") / "run"
    run(
        Scenario.from_dict(
            {
                "steps": 3,
                "workload": {"name": "teacher", "rows": 8, "columns": 6, "matrices": 2},
                "mesh": {"replicas": 2, "shards": 2},
                "optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 2},
                "network": {"topology": "star", "bandwidth": "1Mbit/s"},
                "evaluation": {"every": 1},
                "diagnostics": {"every": 1},
            }
        ),
        out=folder,
        progress=False,
    )
    return folder


@pytest.fixture
def folder(good: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A copy to damage."""
    report_quickly(monkeypatch)
    return shutil.copytree(good, tmp_path / "run")


def places(value: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[Any, ...]]:
    """Yield the path to everything in plain data; of lists, and of sections of texts, one item stands for all."""
    if path:
        yield path
    items = list(value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ())
    alike = isinstance(value, list) or all(isinstance(item, str) for _, item in items)
    for key, item in items[:1] if alike else items:
        yield from places(item, (*path, key))


def changed(data: Any, path: tuple[Any, ...], value: Any) -> Any:
    data = copy.deepcopy(data)
    inside = data
    for key in path[:-1]:
        inside = inside[key]
    if value is GONE:
        del inside[path[-1]]
    else:
        inside[path[-1]] = value
    return data


def answers(call: Call, folder: Path, what: object) -> list[str]:
    """Call the reading commands and return what they refused."""
    refused = []
    for command in (["retime", "--set=network.latency=1ms"], ["report"]):
        status, message = call(*command, str(folder))
        assert status in (0, 2), (what, command, message)
        assert "Traceback" not in message
        refused += [message] if status == 2 else []
    return refused


@pytest.mark.slow
@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("compute.software", "text"),
        ("compute.scale", -1),
        ("mesh", None),
        ("mesh.replicas", [1]),
        ("evaluation", [1]),
    ],
)
def test_a_report_names_an_invalid_setting(call, folder, key, value):
    file = folder / "scenario.yaml"
    file.write_text(dump_yaml(changed(parse_yaml(file.read_text(), "a test"), key.split("."), value)))
    environment = json.loads((folder / "environment.json").read_text())
    (folder / "environment.json").write_text(json.dumps(changed(environment, ("scenario_sha256",), GONE)))
    status, message = call("report", str(folder))
    assert status == 2
    assert f"{key}: got {value!r}" in message


def test_a_section_that_was_edited_to_a_bare_name_is_read_and_run(call, folder, tmp_path):
    file = folder / "scenario.yaml"
    file.write_text(dump_yaml(parse_yaml(file.read_text(), "a test") | {"schedule": "local_sgd"}))
    assert read_run(folder).scenario["schedule"]["name"] == "local_sgd"
    assert call("run", str(folder), "--out", str(tmp_path / "again"))[0] == 0
    assert read_run(tmp_path / "again").scenario["schedule"]["name"] == "local_sgd"


@pytest.mark.cover(0)
@pytest.mark.parametrize(
    "name",
    ["summary.json", "environment.json", "program.json", "scenario.yaml"],
)
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*host_bandwidth_")  # a huge rate is valid, and draws a warning
def test_invalid_values_do_not_crash_retime_or_report(call: Call, folder: Path, name: str) -> None:
    file = folder / name
    read: Callable[[str], Any] = json.loads if file.suffix == ".json" else lambda text: parse_yaml(text, "a test")
    write: Callable[[Any], str] = json.dumps if file.suffix == ".json" else dump_yaml
    data = read(file.read_text())
    if name == "scenario.yaml":  # else its hash says that it was changed
        environment = json.loads((folder / "environment.json").read_text())
        del environment["scenario_sha256"]
        (folder / "environment.json").write_text(json.dumps(environment))
    for at, path in enumerate(places(data)):
        value = WRONG[at % len(WRONG)]
        file.write_text(write(changed(data, path, value)))
        for message in answers(call, folder, (path, value)):
            # a number may be taken for a file's name, and the file is missing then
            assert name in message or ".".join(map(str, path)) in message, message
    for value in ([], "text", None, {}):
        file.write_text(write(value))
        assert all(name in message for message in answers(call, folder, value))


TYPES = [(name, key, value) for name, key, value in [
    ("summary.json", "steps", "3"),
    ("summary.json", "workers", 0),
    ("summary.json", "final_val_loss", ["low"]),
    ("summary.json", "sent_bytes_total", -5),
    ("environment.json", "arithmetic_changes", [{"after_step": 3}]),
    ("environment.json", "data_sha256", 5),
    ("scenario.yaml", "optimizer", "adamw"),
    ("scenario.yaml", "network", ["star"]),
    ("scenario.yaml", "lr_schedule", [1]),
    ("scenario.yaml", "lr_schedule", {"warmup": "text"}),
]]  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize(("name", "key", "value"), TYPES)
def test_invalid_value_error_names_the_file_and_key(call: Call, folder: Path, name: str, key: str, value: Any) -> None:
    file = folder / name
    # JSON is YAML, too
    file.write_text(json.dumps({**parse_yaml(file.read_text(), "a test"), key: value}))
    status, message = call("report", str(folder))
    assert status == 2
    assert f"cannot read {file}: {key}" in message
    assert "run it again" in message


def with_column(table: Any, name: str, values: Any) -> Any:
    return table.set_column(table.column_names.index(name), name, pa.array(values))


TABLES: dict[str, Callable[[Any], Any]] = {
    "no rows": lambda table: table.slice(0, 0),
    "texts": lambda table: with_column(table, "simulated_seconds", ["a", "b", "c"]),
    "numbers as texts": lambda table: with_column(table, "sent_bytes_total", ["1", "2", "3"]),
    "lists": lambda table: with_column(table, "train_loss", [[1.0], [2.0], [3.0]]),
    "nan": lambda table: with_column(table, "simulated_seconds", [0.1, np.nan, 0.3]),
    "null": lambda table: with_column(table, "step", [1, None, 3]),
    "negative": lambda table: with_column(table, "sent_bytes_per_worker", [1.0, -2.0, 3.0]),
    "going back": lambda table: with_column(table, "simulated_seconds", [0.3, 0.2, 0.1]),
    "without a column": lambda table: table.drop_columns(["simulated_seconds"]),
    "fewer steps": lambda table: table.slice(0, 2),
    "other columns": lambda table: pa.table({"a": [1]}),
}


@pytest.mark.slow(quick=2)
@pytest.mark.parametrize("how", TABLES)
def test_malformed_steps_table_is_rejected(call: Call, folder: Path, how: str) -> None:
    file = folder / "steps.parquet"
    pq.write_table(TABLES[how](pq.read_table(file)), file)
    status, message = call("report", str(folder))
    assert status == 2
    assert "steps.parquet" in message
    assert all("steps.parquet" in refused for refused in answers(call, folder, how))


@pytest.mark.slow(quick=2)
@pytest.mark.parametrize("name", ["steps.parquet", "summary.json", "scenario.yaml", "program.json"])
@pytest.mark.parametrize("how", ["gone", "empty", "binary", "a folder", "nested too deep"])
def test_missing_or_unreadable_files_are_rejected(call: Call, folder: Path, name: str, how: str) -> None:
    file = folder / name
    file.unlink()
    if how == "a folder":
        file.mkdir()
    elif how != "gone":
        file.write_bytes({"empty": b"", "binary": bytes(range(256)), "nested too deep": b"[" * 1200}[how])
    assert answers(call, folder, how)


def test_retime_rejects_a_root_outside_the_mesh(call: Call, folder: Path) -> None:
    file = folder / "program.json"
    program = json.loads(file.read_text())
    collectives = [op for wave in program["structures"][-1] for op in wave if op["kind"] == "collective"]
    collectives[-1]["root"] = 2
    file.write_text(json.dumps(program))
    status, message = call("retime", str(folder), "network.bandwidth=1Gbit/s")
    assert status == 2
    assert "program.json" in message
    assert "root: got 2" in message


@pytest.mark.parametrize("edit", [lambda text: text.replace("1Mbit/s", "2Mbit/s"), lambda text: text[: len(text) // 2]])
def test_retime_rejects_a_scenario_edited_after_the_run(call: Call, folder: Path, edit: Callable[[str], str]) -> None:
    file = folder / "scenario.yaml"
    text = edit(file.read_text())
    file.write_text(text[: text.rindex("\n") + 1])
    status, message = call("retime", str(folder), "--set=network.latency=1ms")
    assert status == 2
    assert f"{file} was changed" in message
    status, message = call("report", str(folder))
    assert "changed after" in message


@pytest.mark.slow
def test_scenario_hash_ignores_comments_and_key_order(call: Call, folder: Path) -> None:
    file = folder / "scenario.yaml"
    data = parse_yaml(file.read_text(), "a test")
    file.write_text("# mine\n" + dump_yaml(dict(reversed(data.items()))))
    assert answers(call, folder, "reordered") == []


@pytest.mark.slow
def test_folders_without_a_scenario_hash_are_accepted(call: Call, folder: Path) -> None:
    environment = json.loads((folder / "environment.json").read_text())
    del environment["scenario_sha256"]
    (folder / "environment.json").write_text(json.dumps(environment))
    assert answers(call, folder, "without a hash") == []
