"""Hugging Face transformers models train as in a plain loop, from fresh or saved weights.

Tests that build a model are marked slow, because importing its code takes seconds.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

import simdist
from simdist import EvaluationSettings, MeshSettings, Scenario
from simdist._src.base.errors import InputError, format_install_command
from simdist._src.engines.settings import EngineSettings
from simdist._src.runs.builders import build_task
from simdist._src.worker.program.objective import RngKey
from simdist.optimizers import AdamW
from simdist.workloads import Transformers, Unit

CPU, META = torch.device("cpu"), torch.device("meta")
GPT2 = {"n_layer": 2, "n_embd": 16, "n_head": 2, "n_positions": 12}
WITHOUT_DROPOUT = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
LLAMA = {
    "hidden_size": 16,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "intermediate_size": 24,
}
EXPERTS = LLAMA | {"num_local_experts": 4}
TEXT = "".join(f"{i} bottles of beer on the wall, take {i % 7} down.\n" for i in range(300))


@pytest.fixture(scope="module")
def corpus(tmp_path_factory: pytest.TempPathFactory) -> str:
    path = tmp_path_factory.mktemp("text") / "bottles.txt"
    path.write_text(TEXT)
    return f"file:{path}"


def small(corpus: str, **changes: Any) -> Transformers:
    settings = {"model": "gpt2", "config": GPT2, "context": 8, "batch": 2, "corpus": corpus, "validation_batches": 1}
    return Transformers.model_validate(settings | changes)


def whole(batch: tuple[Tensor, Tensor]) -> Tensor:
    """Return tokens and targets as the one sequence that transformers takes as both."""
    return torch.cat((batch[0], batch[1][:, -1:]), 1)


@pytest.mark.parametrize(("tokenizer", "vocabulary"), [(None, 256), ("bytes", 256), ("lab/words", 50257)])
def test_an_architecture_has_a_vocabulary_of_bytes_unless_it_has_a_tokenizer(corpus, tokenizer, vocabulary):
    pytest.importorskip("transformers")
    assert small(corpus, tokenizer=tokenizer).load_config().vocab_size == vocabulary


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize("engine", ["inline", "stacked"])
def test_it_trains_as_a_plain_loop_over_the_same_model(corpus: str, tmp_path: Path, engine: str) -> None:
    from transformers import GPT2Config, GPT2LMHeadModel

    workload = small(corpus, config=GPT2 | WITHOUT_DROPOUT, joins=engine == "stacked")
    scenario = Scenario(
        steps=3,
        dtype="float64",
        workload=workload,
        mesh=MeshSettings(replicas=2),
        optimizer=AdamW(lr=0.01),
        engine=EngineSettings(name=engine),
        evaluation=EvaluationSettings(every=3),
    )
    run = simdist.run(scenario, out=tmp_path / "run")

    task = build_task(scenario)
    model = GPT2LMHeadModel(GPT2Config(vocab_size=256, **GPT2, **WITHOUT_DROPOUT, bos_token_id=None, eos_token_id=None))
    model.double().load_state_dict(task.initial(), strict=False)  # the head is the embedding
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, (0.9, 0.95), weight_decay=0.0)
    losses = []
    for step in (1, 2, 3):
        optimizer.zero_grad()
        batches = [whole(task.batch(worker, step)) for worker in (0, 1)]
        loss = torch.stack([model(tokens, labels=tokens).loss for tokens in batches]).mean()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    # transformers' own loss is in float32
    assert run.steps["train_loss"].tolist() == pytest.approx(losses, rel=1e-6)


@pytest.mark.slow
def test_blocks_are_units_and_a_tied_head_is_one_parameter(corpus: str) -> None:
    gpt2, llama = (
        small(corpus, model=model, config=config).build(0, torch.float32, CPU)
        for model, config in (("gpt2", GPT2), ("llama", LLAMA))
    )
    assert [unit.name for unit in gpt2.units] == ["root", "transformer.h.0", "transformer.h.1"]
    assert [unit.name for unit in llama.units] == ["root", "model.layers.0", "model.layers.1"]
    roles = {spec.name: spec.role for task in (gpt2, llama) for unit in task.units for spec in unit.params}
    assert roles["transformer.wte.weight"] == roles["model.embed_tokens.weight"] == "embedding"
    assert roles["transformer.h.0.attn.c_attn.weight"] == roles["model.layers.1.mlp.up_proj.weight"] == "matrix"
    assert roles["lm_head.weight"] == "head"  # of llama, whose head is its own
    assert {tuple(gpt2.initial()["transformer.wte.weight"].shape)} == {(256, 16)}


@pytest.mark.slow
def test_dropout_is_drawn_by_seed_step_and_slot(corpus: str) -> None:
    task = small(corpus).build(0, torch.float32, CPU)

    def loss(draw: RngKey) -> Tensor:
        with task.around(draw):
            return task.loss(task.initial(), task.batch(0, 1))

    first = loss(RngKey(0, 1))
    assert torch.equal(first, loss(RngKey(0, 1)))
    assert not torch.equal(first, loss(RngKey(1, 1)))


@pytest.mark.slow
@pytest.mark.parametrize(("model", "config"), [("gpt2", GPT2), ("llama", LLAMA), ("mixtral", EXPERTS)])
def test_a_plan_needs_shapes_only_and_has_the_same_units(corpus: str, model: str, config: dict[str, Any]) -> None:
    workload = small(corpus, model=model, config=config)
    runs, plans = (workload.build(0, torch.float32, device) for device in (CPU, META))

    def told(unit: Unit) -> tuple[Any, ...]:
        return unit.name, unit.params, unit.forward_flops, unit.backward_flops

    assert [told(unit) for unit in plans.units] == [told(unit) for unit in runs.units]
    assert sum(x.numel() for x in runs.initial().values()) == workload.size().parameters
    assert plans.footprints(torch.float32, "none") is not None


@pytest.mark.slow
def test_a_saved_model_goes_on_from_its_weights_in_its_own_tokens(corpus: str, tmp_path: Path) -> None:
    import tokenizers
    from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

    cutting = tokenizers.Tokenizer(tokenizers.models.BPE())
    cutting.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    alphabet = tokenizers.pre_tokenizers.ByteLevel.alphabet()
    trainer = tokenizers.trainers.BpeTrainer(vocab_size=300, initial_alphabet=alphabet, show_progress=False)
    cutting.train_from_iterator([TEXT], trainer)
    cutting.decoder = tokenizers.decoders.ByteLevel()
    own = PreTrainedTokenizerFast(tokenizer_object=cutting)
    own.save_pretrained(tmp_path / "mine")
    model = GPT2LMHeadModel(GPT2Config(vocab_size=300, **GPT2, bos_token_id=None, eos_token_id=None)).eval()
    model.save_pretrained(tmp_path / "mine")

    workload = small(corpus, model=str(tmp_path / "mine"), config={}, pretrained=True)
    task = workload.build(0, torch.float32, CPU)
    assert all(torch.equal(x, model.state_dict()[name]) for name, x in task.initial().items())
    assert all(own.decode(tokens) in TEXT for tokens in task.batch(0, 1)[0])
    number, batch = task.validation[0]
    tokens = whole(batch)
    torch.testing.assert_close(task.judge(task.initial(), {}, (number, batch)), model(tokens, labels=tokens).loss)

    # the same architecture and tokens, without the weights
    fresh = workload.model_copy(update={"pretrained": False}).build(0, torch.float32, CPU)
    assert fresh.data_hash == task.data_hash
    assert not torch.equal(*(x.initial()["transformer.wte.weight"] for x in (fresh, task)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "told"),
    [
        ({"model": "gtp2"}, "Did you mean 'gpt2'"),
        ({"model": "vit", "config": {}}, r"'vit'.*workload\.name: module"),
        ({"model": "bert", "config": LLAMA | {"num_key_value_heads": 4}}, "got 'num_key_value_heads'"),
        (
            {
                "model": "bert",
                "config": {key: value for key, value in LLAMA.items() if key != "num_key_value_heads"},
            },
            r"config=\{is_decoder: true\}",
        ),
        ({"config": {"n_layers": 2}}, r"'n_layers'.*mean 'n_layer'"),
        ({"config": GPT2 | {"n_head": 3}}, r"workload\.config.*'gpt2'.*consistent"),
        ({"context": 13}, r"workload\.context.*13.*12 positions"),
        ({"config": GPT2 | {"vocab_size": 99}}, r"workload\.config=\{vocab_size: 128\}"),
        ({"model": "./nowhere", "config": {}}, r"nowhere.*loaded.*folder"),
        ({"config": GPT2 | {"attn_implementation": "owner/kernel"}}, r"'owner/kernel'.*code"),
        ({"joins": True}, r"workload\.joins.*random"),
    ],
)
def test_what_does_not_fit_is_told_with_what_to_write(corpus: str, changes: dict[str, Any], told: str) -> None:
    with pytest.raises(ValueError, match=f"(?i){told}"):
        small(corpus, **changes).build(0, torch.float32, CPU)


@pytest.mark.parametrize(
    ("changes", "told"),
    [
        ({"pretrained": True}, r"'gpt2'.*no weights.*openai-community/gpt2"),
        ({"tokenizer": "gpt2"}, r"tokenizer 'gpt2'.*bytes"),
    ],
)
def test_names_that_cannot_be_meant_are_told_at_once(corpus: str, changes: dict[str, Any], told: str) -> None:
    with pytest.raises(ValueError, match=told):
        small(corpus, **changes)


def test_without_the_library_the_extra_is_named(corpus: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "transformers", None)
    with pytest.raises(InputError, match=re.escape(format_install_command("transformers"))):
        small(corpus).build(0, torch.float32, CPU)
