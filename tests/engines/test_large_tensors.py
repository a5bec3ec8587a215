"""The fast paths for large tensors change no bits. Lowered thresholds make small models take them."""

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import simdist
from simdist.errors import RunError
from simdist.linalg import blockwise, zero_padding
from simdist.optimizers.adamw import AdamWBase
from simdist.parallelism import layout
from simdist.schedules.every_step import EveryStep, EveryStepProgram
from simdist.workloads.module_adapter import param_swap


def build_model():
    return nn.Sequential(nn.Linear(7, 9), nn.Tanh(), nn.Linear(9, 9), nn.Tanh(), nn.Linear(9, 7))


def build_dataset():
    x = torch.randn(200, 7, generator=torch.Generator().manual_seed(0))
    return TensorDataset(x, x.flip(1))


MODULE = {"name": "module", "model": build_model, "dataset": build_dataset, "loss": "torch.nn.functional:mse_loss"}
BASE = {
    "steps": 4,
    "workload": {"name": "teacher", "rows": 9, "columns": 8},
    "mesh": {"replicas": 2, "shards": 4},
    "optimizer": {"name": "adamw", "lr": 0.01, "weight_decay": 0.1},
}
ORTH_DION = {"optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 2}}
CHANGES = {
    "adamw": {},
    "bfloat16": {"dtype": "bfloat16"},
    "average": {"evaluation": {"ema": 0.5}},
    "module": {"workload": {**MODULE, "batch": 2, "validation_batches": 1}},
    "diloco": {"schedule": {"name": "diloco", "every": 2}},
    "lookahead": {"schedule": {"name": "lookahead", "every": 2}},
    "orth_dion": ORTH_DION,
    "lossy_factors": {**ORTH_DION, "wire": {"factors": "sign"}},
    "transposed": {"optimizer": {"name": "dion", "lr": 0.02, "rank": 2}, "mesh": {"replicas": 4}},
}


def train(folder, **changes):
    return simdist.run(simdist.Scenario.from_dict(BASE | changes), folder, progress=False)


def lower_thresholds(monkeypatch):
    monkeypatch.setattr(blockwise, "BLOCK_ELEMENTS", 5)
    monkeypatch.setattr(zero_padding, "MIN_PADDING_BYTES", 1)
    monkeypatch.setattr(layout, "_LARGE_PARAMETER", 1)
    monkeypatch.setattr(param_swap, "MIN_SHARED_ELEMENTS", 1)


@pytest.mark.sample(4)
@pytest.mark.parametrize("engine", ["inline", "stacked"])
@pytest.mark.parametrize("name", CHANGES)
def test_fast_paths_keep_parameters_bytes_and_time(name, engine, tmp_path, monkeypatch):
    expected = train(tmp_path / "plain", engine={"name": engine}, **CHANGES[name]).summary
    lower_thresholds(monkeypatch)
    found = train(tmp_path / "fast", engine={"name": engine}, **CHANGES[name]).summary
    for key in ("params_sha256", "ledger_sha256", "simulated_seconds"):
        assert found[key] == expected[key]


def test_failure_during_an_in_place_update_saves_no_partial_state(tmp_path, monkeypatch):
    expected = train(tmp_path / "plain").summary["params_sha256"]
    lower_thresholds(monkeypatch)
    update = AdamWBase.update_in_place

    def fail(*args):
        state = update(*args)
        if state.step == 2:
            raise MemoryError
        return state

    with monkeypatch.context() as patch:
        patch.setattr(AdamWBase, "update_in_place", fail)
        with pytest.raises(RunError):
            train(tmp_path / "failed")
    assert simdist.resume(tmp_path / "failed", progress=False).summary["params_sha256"] == expected


class ComparingProgram(EveryStepProgram):
    async def step(self, worker, state, step):
        new, report = await super().step(worker, state, step)
        distance = min((x - y).norm() for x, y in zip(new.params, state.params, strict=True))
        return new, report | {"grad_norm": distance}


def test_subclass_of_a_program_keeps_its_old_state(tmp_path, monkeypatch):
    lower_thresholds(monkeypatch)
    monkeypatch.setattr(EveryStep, "program", lambda self, job: ComparingProgram(job))
    assert (train(tmp_path / "run").steps.grad_norm > 0).all()


def test_write_to_a_shared_parameter_is_detected_and_spares_the_source():
    module = nn.Linear(512, 512, bias=False)
    loader = param_swap.ModuleStateLoader(module, param_swap.ParamLayout(module, {}))
    params = {"weight": torch.ones(512, 512)}
    loader.load(params, {})
    assert not list(loader.modified_params(params, {}))
    module.weight.data[3, 3] = 2
    assert list(loader.modified_params(params, {})) == ["weight"]
    assert params["weight"].max() == 1


@pytest.mark.parametrize("filled", [1, 6])
def test_skipped_padding_keeps_the_bits_of_products_at_real_size(filled):
    generator = torch.Generator().manual_seed(0)
    m = zero_padding.pad_batch(torch.randn(filled, 24, 3072, generator=generator), -3, 32)
    u = torch.randn(32, 3072, 16, generator=generator)
    assert torch.equal(zero_padding.skip_padding(torch.matmul, filled, [m], u), m.clone() @ u)
