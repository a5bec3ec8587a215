"""Fine-tuning records, LoRA adapters and the cache of tokens."""

import json
import re

import numpy as np
import pandas as pd
import pytest
import torch

import simdist
from simdist._src.frontend.commands.check_command import check_scenario
from simdist._src.models.data import token_cache
from simdist._src.models.data.record_batches import RecordBatches
from simdist._src.models.data.records import load_records
from simdist._src.models.hugging_face import create_byte_tokenizer
from simdist._src.models.partition import Partition
from simdist.errors import InputError
from simdist.workloads import ModuleWorkload, Transformers
from tests.models import user_tuning as user

pytestmark = pytest.mark.slow  # transformers takes seconds to import

CPU = torch.device("cpu")
TURNS = [{"role": role, "content": text} for role, text in zip(["user", "assistant"] * 2, "abab", strict=True)]
TEMPLATE = "{% for m in messages %}<{{ m.role[0] }}>{{ m.content }};{% endfor %}{{ '<a>' if add_generation_prompt }}"
LLAMA = {
    "hidden_size": 8,
    "intermediate_size": 8,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "head_dim": 4,
    "initializer_range": 0.3,
}
PAIR = {"prompt": "NA", "completion": "007"}


def write(path, rows):
    path.write_text("\n".join(map(json.dumps, rows)))
    return f"file:{path}"


def read(spec, template=None, format="auto", context=64):
    tokenizer = create_byte_tokenizer()
    tokenizer.chat_template = template
    sizes = {"context": context, "batch": 1, "validation_batches": 1, "vocabulary": 256}
    records = load_records(spec, format, "auto", "text")
    return RecordBatches(records, lambda: tokenizer, **sizes, has_encoder=False, seed=0, device=CPU)


def decode(batch):
    return tuple(bytes(x[x > 0].tolist()).decode() for x in batch)


@pytest.mark.parametrize(
    ("row", "template", "expected"),
    [
        ({"messages": TURNS}, TEMPLATE, ("<u>a;<a>b;<u>a;<a>b;", "b;b;")),
        ({"messages": TURNS}, TEMPLATE + "{{ '$' if not add_generation_prompt }}", ("<u>a;<a>b;<u>a;<a>b;$", "b;b;$")),
        ({"messages": TURNS[:2]}, None, ("user: a\nassistant: b\n", " b\n")),
        ({"prompt": TURNS[:3], "completion": TURNS[3:]}, TEMPLATE, ("<u>a;<a>b;<u>a;<a>b;", "b;")),
        ({"conversations": [{"from": x, "value": "c"} for x in ("human", "gpt")]}, TEMPLATE, ("<u>c;<a>c;", "c;")),
        (PAIR, TEMPLATE, ("<u>NA;<a>007;", "007;")),
        (PAIR, None, ("NA007", "007")),
        (PAIR | {"history": [["a", "b"]], "system": "s"}, TEMPLATE, ("<s>s;<u>a;<a>b;<u>NA;<a>007;", "b;007;")),
        ({"input_ids": [*b"_abc"], "attention_mask": [0, 1, 1, 1]}, None, ("abc", "bc")),
        ({"input_ids": [*b"abc"], "labels": [-100, -100, 99]}, None, ("abc", "c")),
    ],
)
def test_only_responses_are_targets(row, template, expected, tmp_path):
    assert decode(read(write(tmp_path / "data.jsonl", [row] * 10), template).batch(0, 1)) == expected


@pytest.mark.parametrize("name", ["data.csv", "data.parquet", "saved"])
def test_tables_are_read_like_json(name, tmp_path):
    import datasets

    table, path = pd.DataFrame([PAIR] * 10), tmp_path / name
    writers = {".csv": table.to_csv, ".parquet": table.to_parquet, "": datasets.Dataset.from_pandas(table).save_to_disk}
    writers[path.suffix](path)
    assert decode(read(f"file:{path}", format="rows" if "csv" in name else "auto").batch(0, 1)) == ("NA007", "007")


def test_file_names_define_splits_and_fields_define_shards(tmp_path):
    write(tmp_path / "train.jsonl", [{"prompt": "p", "completion": x, "source": x} for x in "xyxy"])
    write(tmp_path / "val.jsonl", [PAIR])
    data = read(f"file:{tmp_path}")
    shards = data.split_data(Partition(name="source"), 2, None)
    assert decode(data.validation[0]) == ("NA007", "007")
    assert {decode(shards.sample(shard, 0, 1))[1] for shard in range(2)} == {"x", "y"}


@pytest.mark.parametrize("field", [None, "source"])
@pytest.mark.parametrize("order", ["xyzxyz", "zxyzxy"])
def test_records_without_a_source_form_one_shard_wherever_they_are(tmp_path, order, field):
    rows = [{"prompt": "p", "completion": x} | ({} if x == "z" else {"source": x}) for x in order]
    write(tmp_path / "train.jsonl", rows)
    write(tmp_path / "val.jsonl", [PAIR])
    shards = read(f"file:{tmp_path}").split_data(Partition(name="source", field=field), 3, None)
    assert {decode(shards.sample(shard, 0, 1))[1] for shard in range(3)} == {"x", "y", "z"}


@pytest.mark.parametrize(
    ("last", "context", "match"),
    [
        ({"messages": ["hi"]}, 8, "line 10.*'hi'"),
        ({"input_ids": [1, 300]}, 8, "line 10.*300"),
        ({"input_ids": [1, 2], "position_ids": [0]}, 8, r"line 10.*position_ids \[0\]"),
        ({"conversations": [{"from": "function_call", "value": "f()"}]}, 8, r"line 10.*function_call 'f\(\)'"),
        (PAIR, 2, "context: got 2"),
    ],
)
def test_unusable_records_are_rejected(last, context, match, tmp_path):
    with pytest.raises(InputError, match=match):
        read(write(tmp_path / "data.jsonl", [*[PAIR] * 9, last]), context=context)


@pytest.mark.parametrize(
    ("model", "config", "inputs", "labels"),
    [
        ("gpt2", {"n_layer": 1, "n_embd": 8, "n_head": 2}, b"NA007", [-100, -100, *b"007"]),
        ("t5", {"num_layers": 1, "d_model": 8, "d_ff": 8, "d_kv": 4, "num_heads": 2}, b"NA", [*b"007"]),
    ],
)
def test_loss_equals_that_of_the_unpadded_record(model, config, inputs, labels, tmp_path):
    corpus = write(tmp_path / "data.jsonl", [PAIR] * 10)
    workload = Transformers(model=model, config=config, corpus=corpus, lora={"r": 2}, metrics=user.count_labels)
    task = workload.build(0, torch.float32, CPU)
    scores = task.score(task.initial(), {}, task.validation)
    expected = task.module.eval()(input_ids=torch.tensor([[*inputs]]), labels=torch.tensor([labels])).loss.item()
    assert scores == {"loss": (pytest.approx(3 * expected, rel=1e-5), 3), "labels": (3, 1), "rows": (1, 1)}
    assert all(param.trained == ("lora_" in param.name) for unit in task.units for param in unit.params)


def test_users_peft_model_on_tokenized_lists_saves_its_adapter(tmp_path):
    import peft

    workload = ModuleWorkload(model=user.llama_with_ia3, loss=None, dataset=user.tokenized, batch=4)
    scenario = simdist.Scenario(
        workload=workload, steps=1, optimizer={"name": "adamw", "lr": 0.1}, engine={"name": "inline"}
    )
    run = simdist.run(scenario, tmp_path / "run", progress=False)
    loaded = peft.PeftModel.from_pretrained(user.llama(), tmp_path / "run/model").state_dict()
    adapter = {name: x for name, x in loaded.items() if "ia3" in name}
    assert adapter
    assert all(torch.equal(x, run.parameters[name]) and (x != 1).any() for name, x in adapter.items())


@pytest.mark.parametrize(
    ("keys", "match"),
    [
        ({"target_modules": ("q_proj", "vproj")}, "target_modules: got 'vproj'"),
        ({"rnak": 2}, "'rnak'.*rank"),
        ({"bias": "some"}, "'bias': 'some'"),
        ({"task_type": "SEQ_CLS"}, "task_type: got 'SEQ_CLS'"),
        ({"megatron_config": {"a": 1}}, "megatron_config: got {'a': 1}"),
    ],
)
def test_lora_rejects_bad_settings(keys, match):
    with pytest.raises(InputError, match=rf"workload\.lora.*{match}"):
        simdist.workloads.LoRA(**keys).wrap(user.llama(), 0, "CAUSAL_LM")


def test_lora_passes_keys_and_expert_names_to_peft():
    lora = {"r": 4, "use_rslora": True, "bias": "none", "target_modules": ["q_proj", "gate_proj", "up_proj"]}
    config = LLAMA | {"moe_intermediate_size": 8, "num_experts": 2, "num_experts_per_tok": 1}
    stored = Transformers(model="qwen3_moe", config=config, context=8, lora=lora).model_dump()
    model = Transformers(**stored).build(0, torch.float32, CPU).module
    assert model.active_peft_config.use_rslora
    assert any("experts" in name and x.requires_grad for name, x in model.named_parameters())


@pytest.mark.parametrize(
    "packing", [{"position_ids": [0, 1, 2] * 2}, {"seq_lengths": [3, 3]}, {"attention_mask": [1, 1, 1, 2, 2, 2]}]
)
def test_packed_examples_have_the_loss_of_separate_ones(packing, tmp_path):
    corpus = write(tmp_path / "data.jsonl", [{"input_ids": [5, 6, 7, 8, 9, 10], **packing}] * 10)
    task = Transformers(model="llama", config=LLAMA, corpus=corpus).build(0, torch.float32, CPU)
    rows = torch.arange(5, 11).view(2, 3)
    torch.testing.assert_close(task.loss(task.initial(), task.batch(0, 1)), task.module(rows, labels=rows).loss)
    assert "position_ids" not in str(task.notes)


def test_rare_defects_unused_fields_and_partial_validation_are_noted(tmp_path):
    rare = {"messages": [TURNS[0], TURNS[1] | {"thinking": "hm"}], "context": "c"}
    notes = str(read(write(tmp_path / "data.jsonl", [{"messages": TURNS}] * 999 + [rare]), TEMPLATE).notes)
    assert re.search(r"reasoning of the role 'assistant' [^)]*line 1000", notes)
    assert "fields of the records: context" in notes
    assert "8 of 100 examples" in notes


def test_check_shows_the_labels(tmp_path):
    corpus = write(tmp_path / "data.jsonl", [PAIR] * 9 + [PAIR | {"prompt": "p" * 12}])
    write(tmp_path / "val.jsonl", [PAIR] * 10)
    workload = Transformers(model="llama", config=LLAMA, corpus=corpus.removesuffix("data.jsonl"), context=8)
    text = check_scenario(simdist.Scenario(workload=workload, steps=1, optimizer={"name": "sgd", "lr": 0.1}))
    assert "95.0% labeled, 5.0% cut off, 5.0% dropped" in text
    assert f"tokens: 110; {57 / 110:.1%} labeled, {7 / 110:.1%} cut off" in text
    assert "context  'NA'\n#   LABELED  '007'" in text


def test_text_is_tokenized_again_only_after_a_change_or_damage(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    tokenizer, calls = create_byte_tokenizer(), iter(range(9))

    def tokenize(letter):
        cached = token_cache.cache_tokens(lambda text: np.array([next(calls)], np.int32), tokenizer, "1")
        return cached([letter * token_cache.MIN_CHARS]).item()

    assert [*map(tokenize, "aba")] == [0, 1, 0]
    tokenizer.add_tokens(["aa"])
    assert tokenize("a") == 2
    for file in tmp_path.rglob("*.npy"):
        file.write_bytes(file.read_bytes()[:-1])
    assert tokenize("a") == 3
