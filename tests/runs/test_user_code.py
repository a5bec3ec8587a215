"""Stored runs are reused exactly if the user's code, and everything that it reads, is unchanged."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest
import torch

import simdist
from simdist._src.base.settings.registry import load_file
from simdist._src.extras.studies.settings import StudySettings
from simdist._src.runs import code_hash, user_code
from simdist.errors import InputError
from tests.frontend.api.test_notebooks import cell
from tests.runs.test_resume_validation import contents

__all__ = ["cell"]  # fixture

CODE = """
import torch
from simdist.codecs import Codec
from simdist.optimizers import Rule
from simdist.schedules import LocalSGD

LEVELS, DAMPING, WIDTH, EVERY = 100, torch.tensor(0.5), 4, 2
CALLS, SHAPES, CACHE = 0, [], {}
STATS = {"calls": 0, "offset": 0.0}
POINTS = torch.linspace(-1, 1, 160).reshape(40, 4)

class Rounded(Codec):
    name = "rounded"

    def encode(self, x, noise):
        global CALLS
        CALLS += 1
        STATS["calls"] += 1
        SHAPES.append(x.shape)
        return ((x * LEVELS).round() + CACHE.setdefault(f"n{x.numel()}", 0.0),)

    def decode(self, payload, length, dtype, noise):
        return payload[0] / LEVELS + STATS["offset"]

class Descent(Rule):
    name: str = "descent"

    def init(self, stack, x, worker):
        return ()

    async def update(self, stack, x, grad, state, lr, worker):
        return x - lr * DAMPING * grad, state

class Rarely(LocalSGD):
    every: int = 2

    def summarize(self, mesh, seed):
        return {"every": EVERY}

def net():
    return torch.nn.Sequential(torch.nn.Linear(4, WIDTH), torch.nn.Linear(WIDTH, 2))

def data():
    return torch.utils.data.TensorDataset(POINTS, (POINTS.sum(1) > 0).long())
"""


@pytest.fixture(autouse=True)
def in_empty_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def make_scenario(main, **changes):
    workload = {"model": main.net, "dataset": main.data, "loss": "torch.nn.functional:cross_entropy", "batch": 2}
    return simdist.Scenario(
        **{
            "steps": 2,
            "workload": {"name": "module", **workload},
            "mesh": {"replicas": 2},
            "optimizer": main.Descent(lr=0.1),
            "wire": {"grads": main.Rounded()},
            **changes,
        }
    )


def sweep(main, **options):
    return simdist.sweep(make_scenario(main), {"seed": [0, 1]}, "out", progress=False, **options)


def tune(main):
    simdist.tune(make_scenario(main), {"optimizer.lr": [0.1, 0.2]}, "out", seeds=[9], trials=2, progress=False)


def study(main):
    settings = StudySettings(base=make_scenario(main), methods={"mine": {}}, seeds=[0, 1])
    simdist.study(settings, "out", progress=False)


def edit_environments(edit):
    for file in Path("out").rglob("environment.json"):
        environment = json.loads(file.read_text())
        edit(environment)
        file.write_text(json.dumps(environment))


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("command", [sweep, tune, study])
def test_runs_are_reused_until_a_global_changes(command, cell):
    """The runs modify a counter, a list and a cache, which differ in the same kernel and after a restart."""
    main = cell(CODE)
    command(main)
    assert main.CALLS
    before = contents(Path("out"))
    command(main)
    command(cell(f"# a comment\n{CODE}", new=True))
    with pytest.raises(InputError, match=r"__main__:Rounded .*LEVELS"):
        command(cell("LEVELS = 3"))
    command(cell("LEVELS = 100"))
    assert contents(Path("out")) == before


@pytest.mark.slow
@pytest.mark.cover(3)
@pytest.mark.parametrize(
    ("change", "named"),
    [
        ("DAMPING += 1", "Descent .*DAMPING"),
        ("WIDTH = 5", "net .*WIDTH"),
        ("POINTS[3, 1] = 0", "data .*POINTS"),
        ("STATS['offset'] = 0.1", r"Rounded .*STATS\['offset'\]"),
    ],
)
def test_error_names_the_definition_and_the_global(change, named, cell):
    sweep(cell(CODE))
    with pytest.raises(InputError, match=named):
        sweep(cell(change))


@pytest.mark.slow
def test_schedule_counts_too(cell):
    main = cell(CODE)
    scenario = make_scenario(main, schedule=main.Rarely(), wire={})
    simdist.sweep(scenario, {"seed": [0]}, "out", progress=False)
    cell("EVERY = 3")
    with pytest.raises(InputError, match=r"Rarely .*EVERY"):
        simdist.sweep(scenario, {"seed": [0]}, "out", progress=False)


@pytest.mark.slow
def test_change_to_what_runs_also_modify_is_a_warning(cell):
    sweep(cell(CODE))
    with pytest.warns(UserWarning, match=r"Rounded .*CALLS"):
        sweep(cell(f"{CODE}\nRounded().encode(torch.ones(1, 77), None)", new=True))


@pytest.mark.slow
def test_resume_warns_about_a_changed_global_and_records_it(cell, capsys):
    run = simdist.run(make_scenario(cell(CODE), steps=4), "run", on_step=lambda row: True, progress=False)
    cell(CODE, new=True)
    simdist.resume(run, on_step=lambda row: True, progress=False)
    assert "__main__" not in capsys.readouterr().err
    cell("LEVELS = 3")
    simdist.resume(run, progress=False)
    assert "__main__:Rounded has changed in LEVELS" in capsys.readouterr().err
    changes = json.loads(Path("run/environment.json").read_text())["code_changes"]
    assert changes == [{"after_step": 2, "files": ["__main__:Rounded"]}]


@pytest.mark.slow
def test_run_that_restarts_from_step_one_belongs_to_the_new_values(cell):
    sweep(cell(CODE))
    for run in ("out/seed=0", "out/seed=1"):
        Path(run, "summary.json").unlink()
        main = cell("LEVELS = 3")
        simdist.resume(run, progress=False)
    sweep(main)
    with pytest.raises(InputError, match="LEVELS"):
        sweep(cell("LEVELS = 100"))


@pytest.mark.slow
def test_runs_of_earlier_releases_are_compared_by_their_cells(cell):
    sweep(cell(CODE))
    edit_environments(lambda environment: environment.pop("dependencies"))
    with pytest.warns(UserWarning, match="__main__:Rounded"):
        sweep(cell(CODE, new=True))
    with pytest.raises(InputError, match="__main__:Rounded"):
        sweep(cell(CODE.replace(".round()", ".floor()")))


@pytest.mark.slow
def test_other_versions_make_only_plain_values_and_cells_certain(cell, monkeypatch):
    sweep(cell(CODE))
    monkeypatch.setattr(user_code, "__version__", "99")
    sweep(cell(""))
    edit_environments(lambda one: one["dependencies"]["hashes"]["__main__:net"].update(net="code:other"))
    with pytest.warns(UserWarning, match="__main__:net"):
        sweep(cell(""))
    with pytest.raises(InputError, match="LEVELS"):
        sweep(cell("LEVELS = 3"))


def test_script_is_rejected_for_another_argument_or_other_random_data(cell, tmp_path):
    script = tmp_path / "script.py"
    script.write_text(CODE)
    sweep(cell(CODE, file=script))
    with pytest.raises(InputError, match=r"script\.py:Rounded .*LEVELS"):
        sweep(cell("LEVELS = 3"))
    with pytest.raises(InputError, match="data has"):
        sweep(cell("LEVELS = 100; POINTS = torch.randn(40, 4)"))


def test_file_that_computes_another_value_on_import_is_rejected_unless_it_may_be_a_draw(tmp_path):
    (tmp_path / "mine.py").write_text(CODE)
    module = load_file(tmp_path / "mine.py")
    sweep(module)
    module.DAMPING = torch.rand(())
    with pytest.warns(UserWarning, match=r"mine\.py:Descent .*DAMPING"):
        sweep(module)
    module.LEVELS = 3
    with pytest.raises(InputError, match=r"mine\.py:Rounded .*LEVELS"):
        sweep(module)


@pytest.mark.slow
def test_edit_of_a_module_that_is_imported_by_name_is_rejected(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)

    def import_anew(text):
        (tmp_path / "my_methods.py").write_text(text)
        code_hash._read_source.cache_clear()
        module = __import__("my_methods")
        del sys.modules["my_methods"]
        monkeypatch.setitem(sys.modules, "my_methods", module)
        return module

    sweep(import_anew(CODE))
    del sys.modules["my_methods"]
    with pytest.raises(InputError, match=r"my_methods(\.py)?:Rounded"):
        sweep(import_anew(CODE.replace("= 100,", "= 3,")))


@pytest.mark.slow
def test_parallel_runs_record_the_globals_of_the_notebook(cell, cluster):
    main = cell(CODE)
    sweep(main, parallel=2)
    sweep(main)
    with pytest.raises(InputError, match="LEVELS"):
        sweep(cell("LEVELS = 3"))
