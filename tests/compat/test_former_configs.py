"""The configuration of a ``transformers`` model that an early release trained, but did not store, is rebuilt."""

import json

import pytest

from simdist._src.runs.storage.migration import transformers_configs
from simdist.workloads import Transformers


@pytest.fixture
def rebuild(tmp_path, monkeypatch):
    """Rebuild a configuration in a run whose newest checkpoint is damaged, and whose next has the given format."""
    monkeypatch.setattr(transformers_configs, "infer_settings_format", lambda scenario: scenario["format"])

    def rebuild(format, **settings):
        for step, text in enumerate([{"scenario": {"format": 9}}, {"scenario": {"format": format}}, {}]):
            (folder := tmp_path / f"checkpoints/step-{step}").mkdir(parents=True, exist_ok=True)
            (folder / "manifest.json").write_text(json.dumps(text))
        return transformers_configs.rebuild_former_config(tmp_path, Transformers(**settings))

    return rebuild


def test_only_format_two_lacks_its_configuration(rebuild):
    config = rebuild(2, model="llama", config={"hidden_size": 64, "num_attention_heads": 4})
    assert (config["head_dim"], config["vocab_size"], config["bos_token_id"]) == (16, 256, None)
    assert rebuild(3, model="llama") is None


def test_an_encoder_decoder_was_only_its_decoder_and_took_aliases(rebuild):
    config = rebuild(2, model="bart", config={"hidden_size": 32})
    assert (config["is_encoder_decoder"], config["d_model"]) == (False, 32)
