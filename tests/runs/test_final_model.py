"""The saved final model loads strictly into the user's module and has the validation loss that the run reports."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import TensorDataset

import simdist
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.staging import open_results
from simdist.errors import InputError
from simdist.workloads import ModuleWorkload
from tests.runs.resumed_runs import call

__all__ = ["call"]  # a fixture

WEIGHTS = "model/model.safetensors"


class Net(nn.Module):
    """A model whose state dict differs from the workers' tensors in every way that it can."""

    def __init__(self, norm):
        super().__init__()
        self.embed, self.head = nn.Embedding(7, 4), nn.Linear(4, 7, bias=False)
        self.head.weight = self.embed.weight
        self.conv, self.norm, self.fused = nn.Conv1d(4, 4, 3), norm, nn.Linear(4, 8)
        self.scale = nn.Parameter(torch.tensor(1.5))
        self.frozen = nn.Parameter(torch.randn(4), requires_grad=False)
        self.register_buffer("offset", torch.randn(4))
        self.register_buffer("table", torch.arange(4.0), persistent=False)

    def forward(self, tokens):
        x = self.norm(self.conv(self.embed(tokens).mT)).mean(-1)
        a, b, c = self.fused(x + self.frozen + self.offset + self.table).split([4, 2, 2], -1)
        return self.scale * self.head(a * torch.cat([b, c], -1).tanh())


def with_batch_norm():
    return Net(nn.BatchNorm1d(4))


def with_group_norm():
    return Net(nn.GroupNorm(1, 4))


def make_data():
    tokens = torch.randint(7, (80, 5), generator=torch.Generator().manual_seed(0))
    return TensorDataset(tokens, tokens[:, 0])


def scenario(model=with_batch_norm, **changes):
    workload = ModuleWorkload(
        model=model,
        loss="torch.nn.functional:cross_entropy",
        dataset=make_data,
        validation=make_data,
        validation_batches=1,
        batch=4,
        split={"fused.weight": [4, 2, 2]},
    )
    data = {"steps": 3, "workload": workload, "mesh": {"shards": 2}, "optimizer": {"name": "muon", "lr": 0.02}}
    return simdist.Scenario.from_dict(data | changes)


def check_model(run, make_model=with_batch_norm):
    saved = load_file(run.folder / WEIGHTS)
    model = make_model().eval()
    model.load_state_dict(saved, strict=True)
    [(_, (tokens, targets))] = run.scenario.workload.build(0, torch.float32, torch.device("cpu")).validation
    loss = nn.functional.cross_entropy(model(tokens), targets)
    assert loss.item() == pytest.approx(run.summary["final_val_loss"], rel=1e-6)
    torch.testing.assert_close(dict(run.parameters), saved, rtol=0, atol=0)


CASES = {
    "fsdp": (with_batch_norm, {}),
    "stacked hsdp": (with_batch_norm, {"mesh": {"replicas": 2, "shards": 2}, "engine": {"name": "stacked"}}),
    "ema": (with_batch_norm, {"mesh": {"replicas": 2}, "evaluation": {"ema": 0.5}}),
    "diloco": (with_group_norm, {"mesh": {"replicas": 2}, "schedule": {"name": "diloco", "every": 2}}),
    "gossip": (with_group_norm, {"mesh": {"replicas": 4}, "schedule": "gossip"}),
    "async_server": (with_batch_norm, {"mesh": {"replicas": 3}, "schedule": "async_server"}),
    "async_local_sgd": (with_batch_norm, {"mesh": {"replicas": 2, "shards": 2}, "schedule": "async_local_sgd"}),
}


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_the_saved_model_reproduces_the_validation_loss(case, tmp_path):
    model, changes = CASES[case]
    run = simdist.run(scenario(model, **changes), tmp_path / "run", progress=False)
    check_model(run, model)
    assert simdist.load(run.folder).parameters.keys() == model().state_dict().keys()
    assert (run.folder / WEIGHTS).stat().st_mode == (run.folder / "summary.json").stat().st_mode


@pytest.mark.slow
@pytest.mark.cover(0)
def test_ray_sweeps_and_resumed_runs_save_the_same_bytes(cluster, tmp_path):
    whole = simdist.run(scenario(), tmp_path / "whole", progress=False)
    stopped = simdist.run(scenario(), tmp_path / "cut", on_step=lambda row: row["step"] == 1, progress=False)
    assert (stopped.folder / WEIGHTS).read_bytes() != (whole.folder / WEIGHTS).read_bytes()
    runs = [
        simdist.resume(stopped, progress=False),
        simdist.run(scenario(engine={"name": "ray", "actors": 2}), tmp_path / "ray", progress=False),
        simdist.sweep(scenario(), {"seed": [0]}, tmp_path / "sweep", progress=False)[0],
    ]
    for run in runs:
        assert (run.folder / WEIGHTS).read_bytes() == (whole.folder / WEIGHTS).read_bytes(), run


@pytest.mark.slow
def test_a_url_receives_the_model_and_a_report_does_not_download_it(call, tmp_path):
    (tmp_path / "scenario.yaml").write_text(scenario().to_yaml())
    url = f"file://{tmp_path}/bucket/run"
    status, _, errors = call("run", "scenario.yaml", "--out", url)
    assert status == 0, errors
    assert f"{url}/model" in errors
    with open_results(url) as copy:
        assert not (copy.local_folder / WEIGHTS).exists()
    check_model(simdist.load(tmp_path / "bucket" / "run"))


#: Creating it draws random numbers on import, which must not change the model that a Ray actor builds.
SHARED = with_group_norm()


def get_shared():
    return SHARED


@pytest.mark.slow
def test_a_later_run_of_the_same_module_leaves_a_result_unchanged(tmp_path):
    first = simdist.run(scenario(get_shared, steps=1), tmp_path / "first", progress=False)
    simdist.run(scenario(get_shared, steps=1), tmp_path / "second", progress=False)
    check_model(first, with_group_norm)


def test_a_built_in_model_is_saved_on_request(tmp_path):
    teacher = simdist.Scenario(workload="teacher", optimizer={"name": "adamw", "lr": 0.01}, steps=1)
    plain = simdist.run(teacher, tmp_path / "plain", progress=False)
    assert not (plain.folder / "model").exists()
    with pytest.raises(InputError, match=r"checkpoint\.save_model"):
        _ = simdist.load(plain.folder).parameters
    saved = simdist.run(override(teacher, {"checkpoint.save_model": True}), tmp_path / "saved", progress=False)
    torch.testing.assert_close(simdist.load(saved.folder).parameters, plain.parameters, rtol=0, atol=0)


@pytest.mark.slow
def test_stale_saved_model_is_ignored_after_resuming(tmp_path):
    whole = simdist.run(scenario(steps=4), tmp_path / "whole", progress=False)
    short = simdist.run(scenario(checkpoint={"every": 1}), tmp_path / "short", progress=False)
    simdist.resume(short, steps=4, settings={"checkpoint.save_model": False}, progress=False)
    torch.testing.assert_close(simdist.load(short.folder).parameters, whole.parameters, rtol=0, atol=0)


@pytest.mark.slow
def test_tuning_trials_save_no_model(tmp_path):
    simdist.tune(scenario(steps=1), {"optimizer.lr": [0.01, 0.02]}, tmp_path, trials=2, progress=False)
    assert list(tmp_path.rglob("summary.json"))
    assert not list(tmp_path.rglob("model"))
