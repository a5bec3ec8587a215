"""The setting ``workload.fields``, and the messages that propose it."""

import json
import random
import shlex

import pandas as pd
import pytest
import torch

import simdist
from simdist._src.models.data.corpus import Corpus
from simdist._src.models.data.records import holds_records
from simdist._src.runs.scenario.overrides import override, parse_set
from simdist.errors import InputError
from simdist.workloads import ByteGPT, Decoder, Transformers
from tests.models.corpora import to_contents
from tests.models.test_corpus_rows import arrow_file, arrow_stream
from tests.models.test_records import CPU, LLAMA, TURNS, write

QA = {"prompt": "question", "completion": "answer"}
ROW = {"question": "Q", "answer": "A"}
DOLLY = {"instruction": "Q", "context": "C", "response": "A", "category": "qa"}
DOLLY_FIELDS = {"prompt": "instruction", "input": "context", "completion": "response"}
PROSE = "A long passage, which is certainly not the name of a source or of a file."
TEXT_WORKLOADS = [
    lambda **keys: ByteGPT(width=8, depth=1, heads=1, context=4, **keys),
    lambda **keys: Decoder(width=8, depth=1, heads=1, hidden=8, vocabulary=256, context=4, **keys),
]


def load(corpus, fields=None, **keys):
    return Transformers(model="llama", corpus=corpus, fields=fields, **keys)._read_corpus()


def summarize(record):
    """Return a conversation as ``u:Q a:A``, with the initials of the roles."""
    return " ".join(f"{message['role'][0]}:{message['content']}" for message in record.example.messages)


def create_scenario(workload, **keys):
    return simdist.Scenario(workload=workload, optimizer={"name": "adamw", "lr": 0.01}, **{"steps": 2} | keys)


def paste(message, workload):
    """Return ``workload`` with the options that a message proposes, parsed as by a shell and the CLI."""
    words = shlex.split(message[message.index("--set") :].partition(". To confirm")[0])
    return override(create_scenario(workload), parse_set(words[1::2])).workload


@pytest.fixture
def save(tmp_path):
    return lambda *rows: write(tmp_path / "data.jsonl", rows)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("row", "fields", "expected", "unused"),
    [
        (DOLLY, DOLLY_FIELDS, "u:Q\n\nC a:A", "category"),
        (DOLLY, {"input": "context"}, "u:Q\n\nC a:A", "category"),
        (DOLLY, {"output": "response"}, "u:Q a:A", "category, context"),
        (DOLLY | {"context": None}, DOLLY_FIELDS, "u:Q a:A", "category"),
        (DOLLY | {"context": 0}, DOLLY_FIELDS, "u:Q\n\n0 a:A", "category"),
        (
            {"query": "Q", "response": "A", "system": "S", "history": [["q", "a"]]},
            {"prompt": "query"},
            "s:S u:q a:a u:Q a:A",
            None,
        ),
        (
            ROW | {"past": '[["q", "a"]]', "rules": "S"},
            QA | {"history": "past", "system": "rules"},
            "s:S u:q a:a u:Q a:A",
            None,
        ),
        ({"Question": "Q", "ANSWER": 7}, QA, "u:Q a:7", None),
        ({"chat": TURNS[:2]}, {"messages": "chat"}, "u:a a:b", None),
        ({"0": "Q", "1": "A"}, {"prompt": 0, "completion": 1}, "u:Q a:A", None),
        # Fields that have the name of another role.
        ({"input": "Q", "output": "A"}, {"prompt": "input"}, "u:Q a:A", None),
        ({"prompt": "A", "completion": "Q"}, {"prompt": "completion", "completion": "prompt"}, "u:Q a:A", None),
        (ROW | {"prompt": "P", "text": "T", "messages": TURNS}, QA, "u:Q a:A", "messages, prompt, text"),
        (ROW | {"input": "I"}, QA, "u:Q\n\nI a:A", None),
        (ROW | {"input": "I"}, QA | {"input": False}, "u:Q a:A", "input"),
        (ROW | {"input": "I", "context": None}, QA | {"input": "context"}, "u:Q a:A", "input"),
        ({"text": "Q", "answer": "A"}, QA | {"prompt": "text"}, "u:Q a:A", None),
        # Nested fields.
        (
            {"pair": {"en": "Q", "de": "A", "fr": "F"}},
            {"prompt": "pair.en", "completion": "pair.de"},
            "u:Q a:A",
            "pair.fr",
        ),
        (ROW | {"answer": ["A", "B"]}, QA | {"completion": "answer.0"}, "u:Q a:A", "answer (other elements)"),
        (ROW | {"answer": [{"x": "A", "y": "B"}]}, QA | {"completion": "answer.0.x"}, "u:Q a:A", "answer.0.y"),
        # Partial matches without a mapping.
        ({"instruction": "Q", "context": "C", "output": "A"}, None, "u:Q a:A", "context"),
        ({"Instruction": "Q", "Input": "I", "Output": "A"}, None, "u:Q a:A", "Input"),
        ({"prompt": TURNS[:1], "input": "I", "completion": "A"}, None, "u:a a:A", "input"),
        ({"prompt": "Q", "completion": "A", "history": "long ago"}, None, "u:Q a:A", "history"),
        ({"prompt": "Q", "completion": "A", "document": PROSE}, None, "u:Q a:A", "document"),
        (
            {"prompt": "Q", "completion": "A", "source": "a book", "path": "/x" * 50, "history": "[]"},
            None,
            "u:Q a:A",
            None,
        ),
    ],
)
def test_every_field_reaches_the_model_or_is_noted(row, fields, expected, unused, save):
    records = load(save(row), fields)
    assert summarize(records.training[0]) == expected
    assert [note.partition("records: ")[2].partition(". If")[0] for note in records.notes] == [unused] * bool(unused)


@pytest.mark.parametrize("seed", range(20))
def test_renamed_fields_give_the_original_records(seed, save):
    rng = random.Random(seed)
    extras = {"system": "S", "history": [["q", "a"]], "tools": [{"name": "f"}]}
    row = rng.choice(
        [
            {"instruction": "Q", "input": "I", "output": "A"} | extras,
            {"prompt": TURNS[:3], "completion": "A"} | extras,
            {"messages": TURNS} | extras,
            {"input_ids": [1, 2, 3], "labels": [4, 5, 6], "completion_mask": [0, 1, 1], "seq_lengths": [1, 2]},
        ]
    )
    (expected,) = load(save(row)).training
    names = rng.sample([*row, "text", "x", "y z"], len(row))  # includes the names of other roles
    fields = dict(zip(row, names, strict=True))
    records = load(save({fields[role]: value for role, value in row.items()}), fields)
    assert records.training[0]._replace(fields={}) == expected._replace(fields={})
    assert not records.notes


def test_field_may_select_messages_under_the_name_of_a_role(save):
    assert summarize(load(save({"history": TURNS[:2]}), field="history").training[0]) == "u:a a:b"


WRITERS = {
    "json": lambda table, path: table.to_json(path, orient="records"),
    "jsonl.gz": lambda table, path: table.to_json(path, orient="records", lines=True),
    "csv": lambda table, path: table.to_csv(path, index=False),
    "tsv": lambda table, path: table.to_csv(path, index=False, sep="\t"),
    "parquet": lambda table, path: table.to_parquet(path),
    "stream.arrow": lambda table, path: arrow_stream(path, table.to_dict("list")),
    "file.arrow": lambda table, path: arrow_file(path, table.to_dict("list")),
}


@pytest.mark.slow  # datasets takes seconds to import
@pytest.mark.parametrize("suffix", WRITERS)
def test_every_format_gets_a_proposal_and_maps_both_splits(suffix, tmp_path):
    for split in ("train", "val"):
        WRITERS[suffix](pd.DataFrame([DOLLY | {"response": split}]), tmp_path / f"{split}.{suffix}")
    (tmp_path / "README.md").write_text("About the data.")
    formats = ["gzip"] if suffix.endswith("gz") else ["rows", "auto"]
    with pytest.raises(InputError, match="prompt: instruction, input: context, completion: response"):
        load(f"file:{tmp_path}/train.{suffix}", format=formats[0])
    for format in formats:
        records = load(f"file:{tmp_path}", DOLLY_FIELDS, format=format)
        assert [*map(summarize, records.training)] == ["u:Q\n\nC a:train"]
        assert [*map(summarize, records.validation)] == ["u:Q\n\nC a:val"]


@pytest.mark.slow
def test_standard_names_need_no_mapping_in_an_arrow_file(tmp_path):
    arrow_file(tmp_path / "data.arrow", {"prompt": ["Q"], "completion": ["A"]})
    assert summarize(load(f"file:{tmp_path}/data.arrow").training[0]) == "u:Q a:A"


def test_validation_file_needs_the_mapped_or_the_standard_names(tmp_path):
    write(tmp_path / "train.jsonl", [ROW])
    write(tmp_path / "val.jsonl", [{"prompt": "q", "completion": "a"}])
    records = load(f"file:{tmp_path}", QA)
    assert summarize(records.validation[0]) == "u:q a:a"
    (note,) = records.notes
    assert "val.jsonl, line 1" in note
    write(tmp_path / "val.jsonl", [{"question": "q", "completion": "a"}])
    with pytest.raises(InputError, match=r"val\.jsonl, line 1.*'answer'.*workload\.fields\.completion"):
        load(f"file:{tmp_path}", QA)


def test_optional_field_may_be_missing_from_some_records(save):
    records = load(save(ROW, ROW | {"rules": "S"}), QA | {"system": "rules"})
    assert [*map(summarize, records.training)] == ["u:Q a:A", "s:S u:Q a:A"]


def test_partitions_see_the_other_fields_under_their_own_names(save):
    (record,) = load(save(DOLLY), DOLLY_FIELDS).training
    assert record.fields.keys() == {"file", "folder", "context", "category"}


@pytest.mark.parametrize(
    ("rows", "fields", "match"),
    [
        ([ROW], QA | {"prompt": "quesion"}, r"line 1.*'quesion'.*fields\.prompt.*Did you mean 'question'"),
        ([ROW, ROW], QA | {"system": "sys"}, r"'sys'.*fields\.system.*question, answer"),
        ([{"prompt": "Q", "completion": "A"}], QA, r"'question'.*fields\.prompt"),
        ([DOLLY], {"response": "output"}, r"'output'.*\{output: response\}"),
        ([ROW, {"question": "Q"}], QA, r"line 2.*'answer'"),
        ([ROW, ROW | {"answer": None}], QA, r"line 2.*null.*answer"),
        ([ROW | {"answer": None, "completion": "other"}], QA, r"line 1.*null.*answer"),
        ([{"prompt": "Q", "completion": None}], None, r"line 1.*null.*completion"),
        ([ROW], {"prompt": "question", "completion": "Question"}, "one field for two roles"),
        ([ROW | {"answer": ["A"]}], QA, r"fields\.completion.*answer\.0"),
        ([ROW | {"c": {"x": "C"}}], QA | {"input": "c"}, r"fields\.input.*c\.x"),
        ([ROW | {"past": "long ago"}], QA | {"history": "past"}, r"'long ago' for workload\.fields\.history"),
        ([ROW | {"question": TURNS[:1], "c": "C"}], QA | {"input": "c"}, r"'C' for workload\.fields\.input"),
        (
            [{"x": "Q", "y": "A", "question": "P"}],
            {"prompt": "x", "input": "question"},
            "prompt: x, input: question, completion: y",
        ),
        ([ROW], {"text": "anser"}, r"'anser'.*workload\.fields\.text.*Did you mean 'answer'"),
        ([{"prompt": "Q", "completion": "A"}], {"text": "body"}, "'body'"),
    ],
)
def test_mapping_that_does_not_fit_the_records_is_rejected(rows, fields, match, save):
    with pytest.raises(InputError, match=match):
        load(save(*rows), fields)


@pytest.mark.parametrize(
    ("name", "message"), [("book.txt", r"workload\.fields.*book"), ("gone.jsonl", "gone.*no such")]
)
def test_mapping_without_rows_is_rejected(name, message, tmp_path):
    (tmp_path / "book.txt").write_text("words")
    with pytest.raises(InputError, match=message):
        load(f"file:{tmp_path}/{name}", QA)


@pytest.mark.parametrize(
    ("keys", "match"),
    [
        ({"fields": {"promt": "q"}}, "'promt'.*Did you mean 'prompt'"),
        ({"fields": {"query": "prompt"}}, r"'query'.*\{prompt: query\}"),
        ({"fields": {"prompt": "q", "completion": "q"}}, "'q'.*prompt and completion"),
        ({"fields": {"prompt": "q", "instruction": "i"}}, "prompt, instruction.*one layout"),
        ({"fields": {"messages": "m", "input": "i"}}, "messages, input.*one layout"),
        ({"fields": {"text": "t", "system": "s"}}, "text, system.*one layout"),
        ({"fields": {"prompt": ["a", "b"]}}, r"\['a', 'b'\].*prompt"),
        ({"fields": {"prompt": False}}, "False.*prompt"),
        ({"fields": {"input": True}}, "True.*input"),
        ({"fields": {"prompt": ""}}, "''.*prompt"),
        ({"fields": "body"}, "'body'.*mapping"),
        ({"fields": QA, "field": "body"}, r"workload\.field 'body'"),
        ({"fields": QA, "corpus": "stdlib"}, "'stdlib'"),
    ],
)
def test_invalid_mapping_is_rejected_without_reading_files(keys, match):
    with pytest.raises(InputError, match=rf"fields.*{match}"):
        Transformers(model="llama", **{"corpus": "file:none.jsonl"} | keys)


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        (DOLLY, "u:Q\n\nC a:A"),
        ({"query": "Q", "response": "A", "system": "S", "history": [["q", "a"]]}, "s:S u:q a:a u:Q a:A"),
        ({"id": "x", "systemPrompt": "S", "question": "Q", "response": "A"}, "s:S u:Q a:A"),
        ({"input": "Q", "output": "A"}, "u:Q a:A"),
        ({"context": "Q", "response": "A", "other": "longer"}, "u:Q a:A"),
        ({"q": "1 + 1?", "a": 2}, "u:1 + 1? a:2"),
        ({"id": "the longest string", "lang": "en", "article": "QQQ", "summary": "A"}, "u:QQQ a:A"),
        ({"question": "Q", "answers": {"start": [3], "text": ["A"]}}, "u:Q a:A"),
        ({"task": "x", "prompt": "Q", "canonical_solution": "A", "test": "longer"}, "u:Q a:A"),
        ({"input": TURNS[:3], "ideal": ["A"]}, "u:a a:b u:a a:A"),
        ({"dialog": json.dumps(TURNS[:2]), "system_prompt": "S"}, "s:S u:a a:b"),
        ({"content": "a cat", "translation": "eine Katze"}, "u:a cat a:eine Katze"),
        ({"it's: {$x}, #1": "Q", "null": "AA"}, "u:Q a:AA"),
        ({"问题": "Q", "答案": "A"}, "u:Q a:A"),
    ],
)
def test_error_proposes_a_working_mapping_and_no_plain_text(row, expected, save):
    workload = Transformers(model="llama", corpus=save(row))
    with pytest.raises(InputError) as caught:
        workload._read_corpus()
    message = str(caught.value)
    assert all(word in message for word in (*row, "workload.fields", "messages", "completion"))
    assert "Did you mean" not in message
    assert summarize(paste(message, workload)._read_corpus().training[0]) == expected


def test_error_proposes_tokens(save):
    with pytest.raises(InputError, match=r"\{input_ids: tokens\}"):
        load(save({"tokens": [1, 2], "name": "x"}))


@pytest.mark.slow
@pytest.mark.parametrize("row", [{"id": "x", "stars": 5, "review": "T"}, {"title": "a b", "url": "u", "content": "T"}])
def test_error_proposes_text_if_nothing_else_is_content(row, save):
    workload = Transformers(model="llama", corpus=save(row))
    with pytest.raises(InputError) as caught:
        workload._read_corpus()
    assert bytes(to_contents(paste(str(caught.value), workload)._read_corpus()).tokens.tolist()) == b"T\n"


@pytest.mark.slow
def test_note_proposes_a_role_for_a_dropped_context(save):
    workload = Transformers(model="llama", corpus=save({"instruction": "Q", "context": "C", "output": "A"}))
    (note,) = workload._read_corpus().notes
    assert summarize(paste(note, workload)._read_corpus().training[0]) == "u:Q\n\nC a:A"
    (note,) = load(save({"instruction": "Q", "input": "I", "context": "C", "output": "A"})).notes
    assert "--set" not in note  # the role is taken


@pytest.mark.slow
@pytest.mark.parametrize("name", ["data.jsonl", pytest.param("data.parquet", marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("others", "expected"),
    [({"prompt": "Q", "response": "A"}, "u:Q a:A"), ({"answer": "A"}, "u:T a:A"), ({"messages": TURNS[:2]}, "u:a a:b")],
)
def test_text_beside_records_is_still_text_with_a_note(others, expected, name, tmp_path):
    row = {"text": "T"} | others
    path = tmp_path / name
    if name.endswith("jsonl"):
        write(path, [row])
    else:
        pd.DataFrame([row]).to_parquet(path)
    workload = Transformers(model="llama", corpus=f"file:{path}")
    corpus = workload._read_corpus()
    assert bytes(to_contents(corpus).tokens.tolist()) == b"T\n"
    assert summarize(paste(corpus.notes[0], workload)._read_corpus().training[0]) == expected
    confirmed = load(f"file:{path}", {"text": "text"})
    assert confirmed.digest == corpus.digest
    assert not confirmed.notes


def test_only_records_among_text_are_noted(save):
    text = {"text": "T", "title": "x", "label": 1}
    assert not load(save(text)).notes
    corpus = load(save(text, {"text": None, "prompt": "Q", "completion": "A"}))
    assert isinstance(corpus, Corpus)
    assert "prompt" in corpus.notes[0]


@pytest.mark.parametrize("create", TEXT_WORKLOADS)
def test_text_workloads_map_text_and_refer_records_to_transformers(create, save):
    corpus = save(*[DOLLY] * 999)
    mapped = create(corpus=corpus, fields={"text": "context"}).build(0, torch.float32, CPU)
    assert mapped.data_hash == create(corpus=corpus, field="context").build(0, torch.float32, CPU).data_hash
    with pytest.raises(InputError, match=r"workload\.name: transformers.*input: context"):
        create(corpus=corpus).build(0, torch.float32, CPU)
    with pytest.raises(InputError, match=r"fields.*prompt.*transformers"):
        create(corpus=corpus, fields=DOLLY_FIELDS)
    with pytest.raises(InputError, match=r"prompt.*transformers"):  # model_copy does not validate
        create(corpus=corpus).model_copy(update={"fields": DOLLY_FIELDS}).build(0, torch.float32, CPU)


@pytest.mark.parametrize("create", [*TEXT_WORKLOADS, lambda **keys: Transformers(model="llama", **keys)])
def test_key_is_saved_and_can_be_unset(create):
    plain = create_scenario(create(corpus="file:data.jsonl"))
    mapped = override(plain, parse_set(["workload.fields.text=body"]))
    assert plain.to_dict()["workload"]["fields"] is None
    assert simdist.Scenario.from_dict(mapped.to_dict()).workload.fields == {"text": "body"}
    assert override(mapped, {"workload.fields.text": None}).to_dict() == plain.to_dict()


def test_plans_know_mapped_records(save):
    corpus = save(ROW | {"text": "T"})
    assert holds_records(corpus, "auto", "text", QA)
    assert not holds_records(corpus, "auto", "text", {"text": "question"})


@pytest.mark.slow
def test_run_equals_that_on_standard_names_and_is_tied_to_its_mapping(tmp_path):
    rows = [DOLLY | {"instruction": "Q" * count} for count in range(1, 21)]
    alpaca = [{"instruction": row["instruction"], "input": "C", "output": "A"} for row in rows]

    def create(name, rows, fields):
        workload = Transformers(model="llama", config=LLAMA, corpus=write(tmp_path / name, rows), fields=fields)
        return create_scenario(workload, mesh={"replicas": 2}, engine={"name": "inline"}, checkpoint={"every": 1})

    scenario = create("dolly.jsonl", rows, DOLLY_FIELDS)
    expected = simdist.run(create("alpaca.jsonl", alpaca, None), tmp_path / "expected", progress=False)
    simdist.run(override(scenario, {"steps": 1}), tmp_path / "run", progress=False)
    with pytest.raises(InputError, match=r"workload\.fields\.input"):
        simdist.resume(tmp_path / "run", steps=2, settings={"workload.fields.input": None}, progress=False)
    resumed = simdist.resume(tmp_path / "run", steps=2, progress=False)
    for key in ("params_sha256", "ledger_sha256"):
        assert resumed.summary[key] == expected.summary[key]
    hashes = [
        one.workload.build(0, torch.float32, CPU).data_hash
        for one in (expected.scenario, scenario, override(scenario, {"workload.fields.input": None}))
    ]
    assert hashes[0] == hashes[1] != hashes[2]
