"""torch's default device changes no result and outlasts a call. ``meta`` stands for a GPU, since it holds no values."""

from contextlib import contextmanager

import pytest
import torch
from torch.overrides import BaseTorchFunctionMode, _get_current_function_mode_stack

import simdist
from simdist._src.base.machine.default_device import suspend_default_device
from simdist.optim import OrthDion
from tests.runs.resumed_runs import call

__all__ = ["call"]  # a fixture

SETTINGS = {"steps": 2, "mesh": {"shards": 2}, "optimizer": {"name": "orth_dion", "lr": 0.01, "rank": 2}}
USER_FILE = """
import simdist, torch

{line}

def model():
    layer = torch.nn.Linear(4, 4)
    {line}
    return layer

def data():
    return torch.utils.data.TensorDataset(torch.randn(80, 4), torch.randn(80, 4))

def scenario():
    {line}
    workload = dict(name="module", model=model, dataset=data, loss="torch.nn.functional:mse_loss", batch=2)
    return simdist.Scenario.from_dict(dict(workload=workload, **{settings}))
"""


@contextmanager
def set_default(device):
    torch.set_default_device(device)
    try:
        yield
    finally:
        torch.set_default_device(None)


@pytest.mark.slow
@pytest.mark.parametrize("select", [set_default, torch.device])
def test_a_run_ignores_the_default_with_a_warning(select, tmp_path):
    def train(name):
        scenario = simdist.Scenario.from_dict({**SETTINGS, "workload": {"name": "teacher"}})
        return simdist.run(scenario, tmp_path / name, progress=False).summary["params_sha256"]

    with select("meta"):
        with pytest.warns(UserWarning, match=r"default device \(meta\)"):
            found = train("default")
        assert torch.empty(1).is_meta
    assert found == train("plain")


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:torch's default device")
def test_a_default_from_the_users_file_is_undone(call, tmp_path):
    hashes = set()
    for name, line in {"default": "torch.set_default_device('meta')", "plain": ""}.items():
        (tmp_path / f"{name}.py").write_text(USER_FILE.format(line=line, settings=SETTINGS))
        status, _, errors = call("run", f"{name}.py", "--out", name)
        assert status == 0, errors
        assert torch.empty(1).is_cpu
        hashes.add(simdist.load(tmp_path / name).summary["params_sha256"])
    assert len(hashes) == 1


def test_nested_defaults_and_other_modes_are_restored():
    with set_default("cpu"), torch.device("meta"), BaseTorchFunctionMode() as other:
        before = _get_current_function_mode_stack()
        with suspend_default_device():
            assert _get_current_function_mode_stack() == [other]
        with pytest.warns(UserWarning, match="meta"), suspend_default_device():
            torch.set_default_device("meta")
        assert _get_current_function_mode_stack() == before
    assert not _get_current_function_mode_stack()


def test_a_torch_optimizer_is_probed_on_the_cpu():
    optimizer = {"name": "torch.optim:NAdam", "lr": 0.0123}
    with set_default("meta"):
        scenario = simdist.Scenario.from_dict({**SETTINGS, "workload": {"name": "teacher"}, "optimizer": optimizer})
    assert scenario.optimizer.torch_class is torch.optim.NAdam


@pytest.mark.slow
def test_the_optimizer_of_a_real_job_makes_the_same_update():
    def update(device):
        torch.manual_seed(0)
        model = torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(3)))
        model(torch.randn(4, 8)).square().sum().backward()
        with set_default(device):
            OrthDion(model, lr=0.02, rank=2).step()
        return model.state_dict()

    torch.testing.assert_close(update("meta"), update(None), rtol=0, atol=0)
