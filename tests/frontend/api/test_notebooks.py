"""Code defined in a notebook works there and in the processes it starts, and is rejected elsewhere."""

from __future__ import annotations

import linecache
import os
import pickle
import sys
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import simdist
from simdist._src.base.files.sibling_imports import USER_MODULE_PREFIX
from simdist._src.base.settings.registry import register_notebook_definitions
from simdist._src.engines.ray.runtime_env import PortableConfig
from simdist.errors import InputError
from tests.frontend.api.small import scenario
from tests.runs.test_bad_runs import descendants

ROOT = Path(__file__).parents[3]
CELL = """
import torch
from torch import nn
from simdist.codecs import Codec
from simdist.optimizers import AdamW, Rule


class Rounded(Codec):
    name = "rounded"
    levels: int = 127

    def encode(self, x, noise):
        largest = x.abs().amax(-1, keepdim=True).clamp(min=1e-30)
        return (x / largest * self.levels).round().to(torch.int8), largest

    def decode(self, payload, length, dtype, noise):
        return payload[0].to(dtype) / self.levels * payload[1].to(dtype)


class Descent(Rule):
    name: str = "descent"

    def init(self, stack, x, worker):
        return ()

    async def update(self, stack, x, grad, state, lr, worker):
        return x - lr * grad, state


points = torch.linspace(-1, 1, 400).reshape(100, 4)


def net():
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))


def data():
    return torch.utils.data.TensorDataset(points, (points.sum(1) > 0).long())
"""


@pytest.fixture
def cell(monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    """Return what runs a cell in the main module: a notebook's is in no file. Each notebook is another process."""

    def run(text: str, new: bool = False, file: Path | None = None) -> ModuleType:
        if new:
            monkeypatch.setitem(sys.modules, "__main__", ModuleType("__main__"))
        main = sys.modules["__main__"]
        if file is not None:
            main.__file__ = str(file)
        name = f"<cell {hash(text)}>"
        linecache.cache[name] = (len(text), None, text.splitlines(keepends=True), name)  # as IPython does
        exec(compile(text, name, "exec"), vars(main))
        return main

    run("", new=True)
    return run


def of(main: Any, **changes: Any) -> simdist.Scenario:
    """Return a scenario whose every part was typed in."""
    workload = {"name": "module", "model": main.net, "loss": "torch.nn.functional:cross_entropy", "dataset": main.data}
    return scenario(
        workload={**workload, "batch": 8}, optimizer=main.Descent(lr=0.5), wire={"grads": main.Rounded()}, **changes
    )


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["inline", "stacked"])
def test_classes_defined_in_a_cell_train(cell: Any, engine: str, tmp_path: Path) -> None:
    chosen = of(cell(CELL), engine={"name": engine, "block": "inline"})
    assert simdist.run(chosen, tmp_path / "run", progress=False).summary["status"] == "done"
    found = simdist.load(tmp_path / "run")
    assert isinstance(found, simdist.Run)
    assert found.scenario == chosen
    assert chosen.to_dict()["wire"]["grads"] == "__main__:Rounded"


@pytest.mark.slow
def test_cell_defined_topology_retimes_in_its_process(tmp_path: Path) -> None:
    """Its code was asked for; whoever only reads the folder has not asked (SECURITY.md)."""
    own = tmp_path / "own.py"
    own.write_text("from simdist.network import Star\nclass Mine(Star):\n    pass\n")
    found = simdist.run(scenario(network=f"{own}:Mine"), tmp_path / "run", progress=False)
    assert len(found.retime(bandwidth="1Mbit/s")) == 1
    with pytest.raises(InputError, match=r"network\.topology: .*own\.py:Mine.*trust"):
        simdist.load(found.folder).retime(bandwidth="1Mbit/s")


@pytest.mark.slow
def test_redefined_cell_takes_effect(cell: Any, tmp_path: Path) -> None:
    """Also where the class is asked for at every step, and kept for that."""
    fed_back = {"shards": {"name": "error_feedback", "codec": "__main__:Rounded(levels=3)"}}
    cell(CELL)
    before = simdist.run(scenario(compression=fed_back), tmp_path / "before", progress=False)
    cell(CELL.replace(".round()", ".floor()"))
    after = simdist.run(scenario(compression=fed_back), tmp_path / "after", progress=False)
    assert before.summary["params_sha256"] != after.summary["params_sha256"]


def test_resume_warns_about_a_changed_cell(cell: Any, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    main = cell(CELL)
    stopped = simdist.run(of(main), tmp_path / "run", on_step=lambda row: True, progress=False)
    cell(CELL.replace(".round()", ".floor()"))
    simdist.resume(stopped, progress=False)
    assert "warning: __main__:Rounded has changed" in capsys.readouterr().err


@pytest.mark.slow
def test_other_processes_reject_cell_definitions_with_advice(cell: Any, tmp_path: Path) -> None:
    found = simdist.run(of(cell(CELL)), tmp_path / "run", progress=False)
    cell("", new=True)
    with pytest.raises(InputError, match=r"wire\.grads: .*'__main__:Rounded'.*'mine\.py:Rounded'"):
        simdist.resume(found.folder, steps=9, progress=False)
    cell(CELL)
    assert simdist.load(found.folder).summary == found.summary


def test_cell_definitions_are_serialized_with_the_settings(
    cell: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As to Ray's actors, whose main module is a file."""
    packed = PortableConfig.pack(of(cell(CELL)).to_dict())
    cell("", new=True, file=tmp_path / "worker.py")
    monkeypatch.setattr("simdist._src.base.settings.registry._arrived", {})
    with pytest.raises(InputError, match=r"'__main__:Descent'.*notebook"):
        simdist.Scenario.from_dict(packed.data)
    register_notebook_definitions(pickle.loads(packed.notebook_pickle))
    assert simdist.Scenario.from_dict(packed.data).to_dict() == packed.data


def test_unpicklable_definition_is_rejected(cell: Any) -> None:
    main = cell(f"{CELL}\nimport threading\nlock = threading.Lock()\ndef net(): return lock")
    with pytest.raises(InputError, match=r"got net,.*pickled.*_thread\.lock"):
        PortableConfig.pack(of(main).to_dict())


SCRIPT = """
import simdist
from simdist.codecs import Codec
from tests.frontend.api.small import scenario

class Mine(Codec):
    name = "mine"
    def encode(self, x, noise): return (x.half(),)
    def decode(self, payload, length, dtype, noise): return payload[0].to(dtype)

run = simdist.run(scenario(steps=1, wire={"grads": Mine()}), progress=False)
"""


@pytest.mark.slow
def test_unguarded_script_runs_once_and_gets_advice(cell: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its classes are found in the script as it runs; another process has to import it."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "study.py").write_text(SCRIPT)
    folder = cell(SCRIPT, file=tmp_path / "study.py").run.folder
    assert os.listdir("runs") == [folder.name]
    cell("", new=True)
    for name in [name for name in sys.modules if name.startswith(USER_MODULE_PREFIX)]:
        monkeypatch.delitem(sys.modules, name)
    with pytest.raises(InputError, match=r'study\.py.*`if __name__ == "__main__":`'):
        simdist.run(folder / "scenario.yaml", progress=False)
    assert os.listdir("runs") == [folder.name]


@pytest.mark.slow
@pytest.mark.cover(0)
def test_example_notebook_draws_and_resumes(tmp_path: Path) -> None:
    """It draws its figure; the stop button leaves a run that goes on, and the kernel alive."""
    import nbclient
    import nbformat

    book = nbformat.read(ROOT / "scenarios" / "notebook.ipynb", as_version=4)
    more = """
import os, signal
def press(row):
    if row["step"] == 5:
        os.kill(os.getpid(), signal.SIGINT)
try:
    simdist.run(scenario, "stopped", on_step=press)
except KeyboardInterrupt as stop:
    print(stop)
resumed = simdist.resume("stopped", settings={"engine.name": "ray", "engine.actors": 2})
print(resumed.summary["params_sha256"] == study[0].summary["params_sha256"])
import ray
print(ray.is_initialized())
"""
    again = "study.plot.loss_vs_time()"
    book.cells += [nbformat.v4.new_code_cell(again), nbformat.v4.new_code_cell(more)]
    mark = uuid.uuid4().hex
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "SIMDIST_TEST_MARK": mark}
    nbclient.NotebookClient(book, timeout=200, resources={"metadata": {"path": str(tmp_path)}}).execute(env=environment)
    drawn, priced, again_drawn, stopped = [cell for cell in book.cells if cell.cell_type == "code"]
    for one in (drawn, again_drawn):
        assert any("image/png" in output.get("data", {}) for output in one.outputs)
    assert "text/html" in priced.outputs[-1].data
    printed = "".join(output.text for output in stopped.outputs if output.get("name") == "stdout")
    assert "after step 5\nTrue\nFalse\n" in printed
    while descendants(mark):  # the embedded Ray ends with the kernel
        time.sleep(0.1)
