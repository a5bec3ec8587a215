"""A checkpoint whose head is separate although its architecture ties it, as in FLAN-T5."""

import json

import pytest
import torch

import simdist
from simdist._src.models.transformers import Transformers

pytestmark = pytest.mark.slow


@pytest.mark.external
def test_plans_have_the_parameters_that_transformers_loads(tmp_path):
    transformers = pytest.importorskip("transformers")
    sizes = {"vocab_size": 256, "d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2}
    model = transformers.T5ForConditionalGeneration(transformers.T5Config(**sizes, decoder_start_token_id=0))
    tied = model.num_parameters()
    model.lm_head.weight = torch.nn.Parameter(torch.ones(256, 8))
    model.save_pretrained(tmp_path)
    file = tmp_path / "config.json"
    file.write_text(json.dumps({**json.loads(file.read_text()), "tie_word_embeddings": False}))

    published = simdist.plan(str(tmp_path), {"workload.pretrained": True})
    assert published.parameters == type(model).from_pretrained(tmp_path).num_parameters() > tied
    assert simdist.plan(str(tmp_path)).parameters == published.parameters
    assert simdist.plan(str(tmp_path), {"workload.config": {"tie_word_embeddings": True}}).parameters == tied

    workload = Transformers(model=str(tmp_path), tokenizer="bytes", context=8)
    snapshot = workload.snapshot_config()
    new = workload.with_stored_config(snapshot).build(0, torch.float32, torch.device("cpu")).initial()
    assert not torch.equal(new["lm_head.weight"], new["shared.weight"])
    assert float(new["lm_head.weight"].std() / new["shared.weight"].std()) == pytest.approx(1, rel=0.1)
    del snapshot["separate_head"]  # as 0.9.0 stored it
    assert workload.with_stored_config(snapshot).size()[:2] == (len(new) - 1, tied)
