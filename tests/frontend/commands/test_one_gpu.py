"""The way of docs/one_gpu.md: ``init gpu``, ``check`` on a machine without a GPU, and the study with its table."""

import json
import re
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from scenarios import orth_dion_paper
from simdist import Recipe, Scenario
from simdist._src.base.machine import limits
from simdist._src.extras.planner import checked_job
from simdist._src.extras.planner.gpu_cost import GpuCost
from simdist._src.extras.studies.loading import load_study
from simdist._src.frontend.commands import check_gpu
from simdist._src.frontend.commands.check_command import check_scenario
from simdist._src.models.data import fineweb
from simdist._src.models.decoder import DecoderTask
from simdist._src.models.presets.preset import presets
from simdist._src.reports.figures.print_width import parse_figure_width
from simdist._src.reports.page import html_report
from simdist._src.runs.scenario.overrides import override
from simdist.workloads import ModuleWorkload
from tests.pages.blocks import ROOT, blocks_of, commands, quoted_output
from tests.runs.resumed_runs import call

__all__ = ["call"]  # a fixture

GUIDE = "docs/one_gpu.md"
PAPER = orth_dion_paper.scenario()
STUDY = """
base: {steps: 100, workload: {name: teacher}, optimizer: {name: sgd, lr: 0.1}, engine: {device: cuda}}
methods: {plain: {}, wide: {mesh.replicas: 2}}
tuning: {over: {optimizer.lr: [0.1, 0.2, 0.4]}, seeds: [100], trials: 5}
"""


@pytest.fixture
def laptop(monkeypatch):
    """A machine with 1 GB and no GPU, on which a download or a drawn weight fails the test."""
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(limits, "machine_memory", lambda: 10**9)
    monkeypatch.setattr(fineweb, "_download", lambda *_: pytest.fail("a download"))
    monkeypatch.setattr(DecoderTask, "read_initial", lambda *_: pytest.fail("a real weight"))


@pytest.fixture
def fixed_cost(monkeypatch):
    """Every worker takes 36 seconds per step, and 50 GB."""
    monkeypatch.setattr(check_gpu, "estimate_gpu_cost", lambda one, *_: GpuCost(36.0 * one.workers, 5e10 * one.workers))


def test_the_papers_run_has_its_model_and_tokens_and_is_checked_from_shapes(laptop):
    assert PAPER.workload == presets.get("llama3-320m").model.model_copy(update={"batch": 32, "corpus": "fineweb"})
    text = check_scenario(PAPER)
    assert "# parameters: 324,431,616 in 165 tensors" in text
    assert "FineWeb was not read; the run trains on 3.2B of its tokens" in text
    assert "# add --gpu NAME" in text
    assert len(re.findall(r"#   blocks\.\*\.\S+ .* blocks\.\*\n", text)) == text.count("#   blocks.") == 9


def test_a_large_decoder_still_has_its_local_data_checked(call, laptop):
    Path("paper.yaml").write_text(PAPER.to_yaml())
    status, _, errors = call("check", "paper.yaml", "--set=workload.corpus=file:missing.txt")
    assert (status, "missing.txt" in errors) == (2, True)
    assert "epochs of" in check_scenario(override(PAPER, {"workload.corpus": "stdlib"}))
    status, _, errors = call("check", "paper.yaml", "--set=workload.vocabulary=50256")
    assert (status, "expected at least 50257" in errors) == (2, True)


DEVICES = set()


class Watched(nn.Linear):
    def forward(self, x):
        DEVICES.add(x.device.type)
        return super().forward(x)


def make_model():
    return Watched(9, 10)


def make_data():
    return TensorDataset(torch.ones(40, 9), torch.ones(40, 10))


@pytest.mark.parametrize(("limit", "is_tried"), [(99, False), (100, True)])
def test_only_a_small_module_runs_on_real_tensors(laptop, monkeypatch, limit, is_tried):
    monkeypatch.setattr(checked_job, "MAX_TRIED_PARAMETERS", limit)
    workload = ModuleWorkload(model=make_model, loss=nn.functional.mse_loss, dataset=make_data, batch=2)
    DEVICES.clear()
    text = check_scenario(Scenario(workload=workload, optimizer={"name": "sgd", "lr": 1}, engine={"device": "cuda"}))
    assert ("cpu" in DEVICES, checked_job.SHAPES_NOTE in text, "of 36 examples" in text) == (
        is_tried,
        not is_tried,
        True,
    )


@pytest.mark.parametrize(
    ("changes", "runs", "hours"),
    [
        ([], [12, 16], [18, 24]),
        (["seeds=[0]", "steps=200"], [8, 12], [24, 36]),
        (["tuning=null", "budgets=[1,2]"], [12, 12], [18.09, 18.09]),  # budgets share all steps but one
        (["tuning=null", "rungs={steps: [100, 300]}"], [12, 12], [36, 36]),
    ],
)
def test_the_hours_of_a_study_count_trials_seeds_budgets_and_rungs(call, laptop, fixed_cost, changes, runs, hours):
    Path("study.yaml").write_text(STUDY)
    status, printed, errors = call("check", "study.yaml", "--gpu=h100", "--json", *(f"--set={x}" for x in changes))
    assert status == 0, errors
    [row] = json.loads(printed)["estimates"]
    assert (row["runs"], row["hours"]) == (runs, pytest.approx(hours))
    assert (row["memory_bytes"], row["verdict"]) == (1e11, "does not fit")


def test_the_estimate_of_a_sweep_opens_the_output(call, fixed_cost):
    base = "base: {steps: 100, workload: {name: teacher}, optimizer: {name: sgd, lr: 0.1}}\n"
    Path("sweep.yaml").write_text(base + "over: {seed: [0, 1], mesh.replicas: [1, 2]}")
    assert call("check", "sweep.yaml", "--gpu=h200")[1].splitlines()[:3] == [
        "# estimate for one h200 (141GB), from shapes; not a measurement:",
        "#   sweep: 6 wall hours for 4 runs; needs 100GB (fits)",
        "#   engine.device is cpu; set it to cuda to train on the GPU",
    ]


@pytest.mark.parametrize(
    ("words", "fragment"),
    [
        ("check x.yaml --gpu=H100", "Did you mean 'h100'?"),
        ("check x.yaml --gpu=cpu-core", "--gpu: got 'cpu-core'"),
        ("init gpu --size=7B", "expected 30k to 1B parameters"),
        ("init hsdp --size=30M", "applies only to `simdist init gpu`"),
        ("plan gpt2-124m --size=30M", "expected --study FILE"),
    ],
)
def test_invalid_options_are_rejected_and_write_nothing(call, words, fragment):
    status, _, errors = call(*words.split())
    assert (status, fragment in " ".join(errors.split()), [*Path().iterdir()]) == (2, True, [])


def test_the_template_follows_its_size_and_tunes_all_methods_alike(call):
    assert call("init", "gpu", "--size=30e6")[0] == 0
    assert '\nSIZE = "30M"\n' in Path("scenario.py").read_text()
    study = load_study("scenario.py")
    assert (study.base.workload, study.base.engine.device) == (Recipe.for_size("30M").build_workload(8), "cuda")
    methods = {label: override(study.base, keys) for label, keys in study.methods.items()}
    assert [*methods] == ["AdamW", "Muon", "Orth-Dion", "MuLoCo"]
    for label, method in methods.items():
        rate = method.optimizer.lr
        grids = study.tuning.grids(label)
        assert grids["optimizer.lr"] == pytest.approx([rate / 2, rate, 2 * rate])
        assert {"optimizer.auxiliary.lr", "optimizer.auxiliary.betas.1"} < grids.keys()
        assert ("schedule.outer.momentum" in grids) == (label == "MuLoCo")
        assert override(method, {"optimizer.lr": 1.0}).optimizer.auxiliary == study.base.optimizer.auxiliary
        assert method.steps % method.schedule.cycle == 0


@pytest.mark.slow
def test_the_smallest_study_ends_with_its_figure_and_table(call, monkeypatch):
    widths = []
    draw = html_report.draw_all
    monkeypatch.setattr(html_report, "draw_all", lambda *given: widths.append(given[-1]) or draw(*given))
    assert call("init", "gpu", "--size=30k")[0] == 0
    shorter = ["steps=20", "workload.batch=1", "workload.context=8", "workload.validation_batches=1", "tuning=null"]
    shorter += ["budgets=[]", "evaluation.every=0", "networks.network.bandwidth=[1Mbit/s,1Gbit/s]"]
    status, printed, errors = call("study", "scenario.py", "--figure-width=column", *(f"--set={x}" for x in shorter))
    assert status == 0, errors
    folder = Path("runs/gpu-32.9k-study")
    assert f"Figures and paper_table.tex: {folder}/figures" in printed
    assert widths == [parse_figure_width("column", "")]
    table = (folder / "figures/paper_table.tex").read_text()
    assert all(f"{label} &" in table for label in ("AdamW", "Muon", "Orth-Dion", "MuLoCo"))
    assert (table.splitlines()[0], table.splitlines()[-1]) == (r"% \usepackage{booktabs}", r"\end{table}")


@pytest.mark.slow
def test_the_guide_quotes_the_estimates(call, laptop):
    Path("scenarios").symlink_to(ROOT / "scenarios")
    assert call("init", "gpu")[0] == 0
    blocks = [block for block in blocks_of(GUIDE) if block.language == "console"]
    assert len(blocks) == 2
    for block in blocks:
        [words] = commands(block)
        quoted = quoted_output(block).strip().removesuffix("...")
        assert call(*words[1:])[1][: len(quoted)] == quoted
