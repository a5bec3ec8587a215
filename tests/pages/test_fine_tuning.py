"""The fine-tuning guide runs as written, shortened to two steps on a small text."""

from __future__ import annotations

import re

import pytest
import torch

import simdist
from simdist.scenario.overrides import override
from simdist.workloads.hugging_face import save_byte_tokenizer
from tests.pages.blocks import blocks_of, commands
from tests.pages.not_run import FINE_TUNING
from tests.pages.workspace import CUT
from tests.runs.resumed_runs import call
from tests.workloads.architectures import TEXT

__all__ = ["call"]  # a fixture


DISTILGPT2 = "distilbert/distilgpt2"


def save_tiny_model(folder):
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    config = GPT2Config(vocab_size=256, n_layer=1, n_embd=32, n_head=2, bos_token_id=0, eos_token_id=0)
    GPT2LMHeadModel(config).save_pretrained(folder)
    save_byte_tokenizer(folder)


@pytest.mark.slow
@pytest.mark.timeout(900)  # includes the download
@pytest.mark.parametrize(
    ("name", "tokens"),
    [("./tiny", [*b"Hello world"]), pytest.param(DISTILGPT2, [15496, 995], marks=pytest.mark.exhaustive)],
)
def test_model_is_fine_tuned_on_ray_and_reloaded_with_transformers(call, tmp_path, name, tokens):
    save_tiny_model(tmp_path / "tiny")
    scenario, train, reload = blocks_of(FINE_TUNING)
    (tmp_path / "mine.txt").write_text(TEXT)
    source = re.sub(*CUT, scenario.text).replace('"stdlib"', '"file:mine.txt"').replace(DISTILGPT2, name)
    (tmp_path / "distilgpt2.py").write_text(source)
    [(_, *arguments)] = commands(train)
    status, _, errors = call(*arguments)
    assert status == 0, errors
    names = {}
    exec(reload.text, names)
    model, run = names["model"], simdist.load("runs/distilgpt2")
    assert (run.summary["engine"], run.scenario.optimizer.name) == ("ray", "orth_dion")
    assert model.lm_head.weight is model.transformer.wte.weight
    assert names["tokenizer"].encode("Hello world") == tokens

    # A tiny model has the same validation batches and is much faster to build.
    tiny = {"workload.pretrained": False, "workload.config": {"n_layer": 1, "n_embd": 2, "n_head": 1}}
    batches = override(run.scenario, tiny).workload.build(0, torch.float32, torch.device("cpu")).validation

    @torch.no_grad()
    def validation_loss(model):
        losses = [model(x, labels=x, shift_labels=y.contiguous()).loss for _, (x, y) in batches]
        return torch.stack(losses).mean().item()

    assert validation_loss(model) == pytest.approx(run.summary["final_val_loss"], rel=1e-5)
    assert run.summary["final_val_loss"] < validation_loss(type(model).from_pretrained(run.scenario.workload.model))
