"""Untrusted run folders are safe to open (see SECURITY.md).

Reading a folder never imports the code that its scenario references, and running it requires ``--trust``.
"""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from simdist._src.base.files.import_trust import block_bundled_imports
from simdist._src.base.files.yaml_io import dump_yaml, parse_yaml
from simdist._src.base.settings.registry import Registry
from simdist._src.frontend.commands.check_command import check_command
from simdist._src.runs.runner import run
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.loading import read_data
from simdist._src.runs.storage.schemas import hash_scenario
from tests.runs.resumed_runs import report_quickly
from tests.runs.scenario.test_bad_input import Call
from tests.runs.scenario.test_bad_input import call as call

BASE: dict[str, Any] = {
    "steps": 2,
    "workload": {"name": "teacher", "rows": 8, "columns": 4, "matrices": 2},
    "mesh": {"replicas": 2},
    "optimizer": {"name": "adamw", "lr": 0.02},
    "network": {"topology": "star", "bandwidth": "1Mbit/s"},
}
MODULE = {"name": "module", "model": "torch.nn:Identity", "loss": "torch.nn:Identity", "dataset": "torch.nn:Identity"}

#: what is named -> keys that name it, with CODE in the place of an import path
WAYS: dict[str, list[dict[str, Any]]] = {
    "optimizer": [
        {"optimizer.name": "CODE"},
        {"optimizer": {"name": "pytorch_optimizer:Lookahead", "lr": 1, "base": {"name": "CODE"}}},
    ],
    "workload": [{"workload.name": "CODE"}],
    "schedule": [{"schedule": "CODE"}],
    "topology": [{"network.topology": "CODE"}],
    "collectives": [{"network.collectives": "CODE"}, {"network.collectives": "CODE(chunk=3)"}],
    "codec": [
        *({f"wire.{kind}": "CODE"} for kind in ("params", "grads", "factors", "statistics", "vectors", "outer")),
        {"wire.grads": "CODE(levels=3)"},
        {"compression.replicas": {"name": "error_feedback", "codec": "CODE"}},
    ],
    "gradient compression": [{"compression.replicas": "CODE"}, {"compression.shards.name": "CODE"}],
    "attack": [{"attack": "CODE"}, {"attack.name": "CODE"}],
    "noise": [{"privacy.noise": "CODE"}],
    "overlap policy": [{"overlap.policy": "CODE"}],
    "straggler model": [{"compute.stragglers": "CODE"}],
    # functions, which are called when the task is built
    "function": [{"workload": {**MODULE, key: "CODE"}} for key in ("model", "loss", "dataset", "collate")]
    + [{"workload": {"name": "simdist._src.models.module_adapter.meta_module:ModuleShapes", "model": "CODE"}}],
}
CASES = [pytest.param(way, id=" ".join(way)) for ways in WAYS.values() for way in ways]


@pytest.mark.slow
def test_every_registry_has_a_case_here() -> None:
    ours = [module for name, module in sys.modules.items() if name.startswith("simdist.")]
    kinds = {thing.kind for module in ours for thing in vars(module).values() if type(thing) is Registry}
    assert kinds - {"model", "device", "tracker"} <= WAYS.keys(), (
        "a new kind of thing that scenarios name needs a line in WAYS"
    )


def filled(value: Any, code: str) -> Any:
    if isinstance(value, dict):
        return {key: filled(item, code) for key, item in value.items()}
    return value.replace("CODE", code) if isinstance(value, str) else value


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return run(Scenario.from_dict(BASE), out=tmp_path_factory.mktemp("trust") / "run", progress=False)


Gift = Callable[[dict[str, Any]], Path]


@pytest.fixture
def gift(finished: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Gift:
    """Return a function that packs a run folder whose scenario names code in it, as a stranger would."""
    report_quickly(monkeypatch)
    (tmp_path / "gifts").mkdir()

    def packed(way: dict[str, Any], code: str = "") -> Path:
        folder = shutil.copytree(finished, tmp_path / "gifts" / "gift")
        (folder / "plots.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w').close()\n")
        data = parse_yaml((folder / "scenario.yaml").read_text(), "a test")
        for key, value in filled(way, code or f"{folder / 'plots.py'}:Evil").items():
            *outer, last = key.split(".")
            inside = data
            for part in outer:
                inside[part] = inside.get(part) or {}
                inside = inside[part]
            inside[last] = value
        (folder / "scenario.yaml").write_text(dump_yaml(data))
        environment = json.loads((folder / "environment.json").read_text())
        (folder / "environment.json").write_text(json.dumps({**environment, "scenario_sha256": hash_scenario(data)}))
        return folder

    return packed


@pytest.mark.cover(2)
@pytest.mark.slow
@pytest.mark.parametrize("way", CASES)
def test_reading_imports_nothing_that_a_folder_names(
    call: Call, gift: Gift, tmp_path: Path, way: dict[str, Any]
) -> None:
    folder = gift(way)
    decides_seconds = next(iter(way)).partition(".")[0] in ("network", "compute", "overlap")
    status, message = call("retime", str(folder), "--set=network.bandwidth=1Gbit/s")
    assert status == (2 if decides_seconds else 0), message
    if decides_seconds:
        assert f"{folder / 'plots.py'}:Evil" in message
        assert "--set" in message
    assert call("report", str(folder))[0] == 0
    assert call("check", str(folder))[0] == 0
    assert call("compare", str(folder), str(folder))[0] == 0
    assert not (tmp_path / "ran").exists()


@pytest.mark.cover(4)
@pytest.mark.slow
@pytest.mark.parametrize("way", CASES)
def test_running_waits_for_trust(call: Call, gift: Gift, tmp_path: Path, way: dict[str, Any]) -> None:
    folder = gift(way)
    summary = json.loads((folder / "summary.json").read_text())
    (folder / "summary.json").write_text(json.dumps({**summary, "status": "interrupted"}))
    out = str(tmp_path / "out")
    for command in (
        ["run", str(folder), "--out", out],
        ["run", str(folder / "scenario.yaml"), "--out", out],
        ["sweep", str(folder), "--over=seed=1,2", "--out", out],
        ["plan", str(folder)],
        ["resume", str(folder)],
    ):
        status, message = call(*command)
        assert status == 2, message
        assert f"{folder / 'plots.py'}:Evil" in message
        assert "--trust" in message
        assert not (tmp_path / "ran").exists(), command


@pytest.mark.slow
def test_trusted_code_is_run(call: Call, gift: Gift, tmp_path: Path) -> None:
    status, message = call("run", str(gift({"optimizer.name": "CODE"})), "--trust", "--out", str(tmp_path / "out"))
    assert (status, (tmp_path / "ran").exists()) == (2, True)
    assert "has no 'Evil'" in message


@pytest.mark.slow
def test_installed_modules_are_not_imported_by_reading_either(call: Call, gift: Gift) -> None:
    folder = gift({"optimizer.name": "CODE"}, "antigravity:Evil")
    for command in (["report"], ["check"], ["retime", "--set=network.bandwidth=1Gbit/s"]):
        assert call(*command, str(folder))[0] == 0
    assert "antigravity" not in sys.modules


@pytest.mark.slow
def test_check_says_what_was_not_loaded(gift: Gift, capsys: pytest.CaptureFixture[str]) -> None:
    folder = gift({"optimizer.name": "CODE", "wire.grads": "CODE(levels=3)"})
    printed = check_command(str(folder), [])
    assert parse_yaml(printed, "a test") == read_data(str(folder))
    assert f"#   {folder / 'plots.py'}:Evil" in printed


@pytest.mark.slow
@pytest.mark.parametrize(
    "way", ["by a link", "from a package", "through dots", "in the sweep around it", "in the study around it"]
)
def test_code_in_the_folder_is_found_however_it_is_named(
    gift: Gift, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    folder = gift({})
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "link.py").symlink_to(folder / "plots.py")
    (folder.parent / "shared.py").write_text("raise SystemExit\n")
    if way == "in the sweep around it":
        (folder.parent / "sweep.yaml").write_text("base: {}\n")
    if way == "in the study around it":
        (folder.parents[1] / "study.yaml").write_text("base: {}\n")
    name = {
        "by a link": f"{tmp_path}/link.py:Evil",
        "from a package": "gifts.gift.plots:Evil",
        "through dots": f"{tmp_path}/gifts/../gifts/gift/plots.py:Evil",
        "in the sweep around it": f"{folder.parent}/shared.py:Evil",
        "in the study around it": f"{folder.parent}/shared.py:Evil",
    }[way]
    with pytest.raises(ValueError, match="--trust"), block_bundled_imports(folder):
        Registry[Any]("thing").get(name)
    assert not (tmp_path / "ran").exists()


@pytest.mark.slow
def test_code_of_ones_own_is_run_without_a_question(gift: Gift, tmp_path: Path) -> None:
    """What lies outside of the folder, what is installed, and what the user names himself on the command line."""
    folder = gift({})
    (tmp_path / "mine.py").write_text("Mine = 1\n")
    (folder / "typed.py").write_text("Typed = 2\n")
    things = Registry[Any]("thing")
    with block_bundled_imports(folder / "scenario.yaml", {"optimizer.name": f"{folder}/typed.py:Typed"}):
        assert things.get(f"{tmp_path}/mine.py:Mine") == 1
        assert things.get("math:pi") > 3
        assert things.get(f"{folder}/typed.py:Typed") == 2


RING = """
from simdist.network import Star
class Mine(Star):
    topology: str = "mine"
    spokes: int = 3
"""


def test_retiming_takes_a_topology_of_ones_own_when_it_is_named(
    call: Call, gift: Gift, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text(RING)
    folder = gift({"network.topology": "CODE", "network.spokes": 5}, f"{tmp_path}/mine.py:Mine")
    retime = ("retime", str(folder), "--set=network.bandwidth=1Gbit/s")
    assert call(*retime)[0] == 2
    assert call(*retime, "--set=network.topology=mine.py:Mine", "--out=named")[0] == 0
    [network] = (tmp_path / "named").glob("*/network.yaml")
    assert parse_yaml(network.read_text(), "a test")["network"]["spokes"] == 5, "the run's own settings stay"
    assert call(*retime, "--set=network.topology=star", "--out=star")[0] == 0
    assert call("report", str(folder), "--set=network.topology=star")[0] == 0


@pytest.mark.slow
@pytest.mark.parametrize("link", ["report.html", "figures", "figures/loss_vs_steps.svg"])
def test_a_report_is_not_written_through_a_strangers_links(call: Call, gift: Gift, tmp_path: Path, link: str) -> None:
    folder = gift({})
    (folder / link).parent.mkdir(exist_ok=True)
    (folder / link).symlink_to(tmp_path / "mine")
    status, message = call("report", str(folder))
    assert status == 2
    assert f"{folder / link} is a symlink" in message
    assert not (tmp_path / "mine").exists()


@pytest.mark.slow
@pytest.mark.parametrize("code", ["subprocess:getoutput", "os:listdir", "pytest:main", f"{shutil.__file__}:rmtree"])
def test_installed_functions_that_only_the_folder_names_wait_for_trust(
    call: Call, gift: Gift, tmp_path: Path, code: str
) -> None:
    """What is installed everywhere does what the folder's other files say."""
    folder = gift({"workload": {**MODULE, "collate": code}}, "nothing")
    status, message = call("run", str(folder), "--out", str(tmp_path / "out"))
    assert status == 2
    assert "installed packages" in message
    assert "--trust" in message
    assert code.rpartition(":")[2] in message
