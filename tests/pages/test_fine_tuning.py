"""The manual's fine-tuning example runs as written, shortened to two steps."""

from __future__ import annotations

import re

import pytest
import torch
import torch.nn.functional as F

import simdist
from simdist._src.models.hugging_face import save_byte_tokenizer
from tests.models.user_tuning import llama
from tests.pages.blocks import FINE_TUNING, commands
from tests.pages.workspace import CUT
from tests.runs.resumed_runs import call

__all__ = ["call"]  # a fixture


PUBLISHED = "HuggingFaceTB/SmolLM2-135M-Instruct"


@pytest.mark.slow
@pytest.mark.timeout(900)  # includes the download
@pytest.mark.parametrize(
    "name", [pytest.param("./tiny", marks=pytest.mark.external), pytest.param(PUBLISHED, marks=pytest.mark.cover(0))]
)
def test_adapter_is_trained_on_ray_and_reloaded_with_peft(call, tmp_path, name, warm_actors):
    torch.manual_seed(0)
    llama().save_pretrained(tmp_path / "tiny")
    save_byte_tokenizer(tmp_path / "tiny")
    records, scenario, train, reload = FINE_TUNING
    exec(records.text, {})
    (tmp_path / "orders.py").write_text(re.sub(*CUT, scenario.text).replace(PUBLISHED, name))
    [(_, *arguments)] = commands(train)
    status, _, errors = call(*arguments)
    assert status == 0, errors
    names = {}
    exec(reload.text.replace(PUBLISHED, name), names)
    model, run = names["model"], simdist.load("runs/orders")
    assert not (tmp_path / "runs/orders/model/model.safetensors").exists()
    torch.testing.assert_close(dict(run.parameters), dict(model.state_dict()), rtol=0, atol=0)

    [(_, (tokens, targets))] = run.scenario.workload.build(0, torch.float32, torch.device("cpu")).validation
    # Over any dimension but the last, torch's float32 sum over a large vocabulary is off by 1e-4.
    loss = F.cross_entropy(model(tokens).logits.flatten(0, 1), targets.flatten()).item()
    assert loss == pytest.approx(run.summary["final_val_loss"], rel=1e-5)
    with model.disable_adapter():
        assert loss < F.cross_entropy(model(tokens).logits.mT, targets).item()

    cut = simdist.run(run.scenario, "cut", on_step=lambda row: True, progress=False)
    on_ray = simdist.resume(cut, settings={"engine.name": "ray", "engine.actors": 1}, progress=False)
    for key in ("params_sha256", "final_val_loss", "simulated_seconds"):
        assert on_ray.summary[key] == run.summary[key]
