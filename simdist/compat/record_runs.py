"""Resumption of runs on fine-tuning records from before numerics revision 5.

Their data hash covers the labels that a text search found in some records, so recognizing unchanged files takes that
search. They keep equal weights for micro-batches: a checkpoint within a step cannot replay an added collective.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

from simdist.files.folder_format import read_json_or_empty
from simdist.storage.numerics import infer_initial_revision

if TYPE_CHECKING:
    from simdist.workloads.data.record_batches import RecordBatches
    from simdist.workloads.data.records import Conversation, Tokenized

LABELS_NOTE = "warning: the records are unchanged, but this version corrects their labels (see `simdist check`)"
_REVISION = 5


def keeps_equal_weights(run: Path, scenario: Mapping[str, Any]) -> bool:
    """Return whether ``run`` has checkpoints of steps on records that were not weighted by their labels."""
    workload = scenario.get("workload", {})
    if workload.get("name") != "transformers" or not any(run.glob("checkpoints/*/manifest.json")):
        return False
    if infer_initial_revision(read_json_or_empty(run / "environment.json")) >= _REVISION:
        return False
    from simdist.workloads.data.records import holds_records

    # The summary also knows about records from a URL.
    unequal = read_json_or_empty(run / "summary.json").get("unequal_batches")
    return bool(unequal) or holds_records(workload["corpus"], workload["format"], workload["field"])


def adopt_weighting(run: Path, saved: dict[str, Any], wanted: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``saved`` scenario with the weighting of ``wanted``, if that of ``run`` is pinned anyway."""
    if not keeps_equal_weights(run, wanted):
        return saved
    others = {key: x for key, x in saved["workload"].items() if key != "average_tokens"}
    return saved | {"workload": others | {key: x for key, x in wanted["workload"].items() if key == "average_tokens"}}


def matches_old_records_hash(written: float, task: object, environment: Mapping[str, Any]) -> bool:
    """Return whether the records of ``task`` are those that a run hashed, at the POSIX time ``written``."""
    from simdist.workloads.data.record_batches import RecordBatches

    data = getattr(task, "batches", None)
    if not isinstance(data, RecordBatches) or infer_initial_revision(environment) >= _REVISION:
        return False
    with suppress(Exception):  # a template may raise anything about changed records
        # Templates wrote the local date, which runs did not store.
        date = datetime.fromtimestamp(written)
        return any(_hash(data, date + timedelta(days)) == environment["data_sha256"] for days in (0, -1, 1))
    return False


def _hash(data: RecordBatches, date: datetime) -> str:
    from simdist.workloads.data.chat_template import DEFAULT_TEMPLATE, TEMPLATE_DATE, fix_date
    from simdist.workloads.data.records import Conversation, Record

    examples = [record.without_history or record.example for record in data.records]
    digest = hashlib.sha256(data.examples.to_bytes(8, "little"))
    for example in examples:
        digest.update(json.dumps(example, default=str, sort_keys=True).encode())
    tokenizer = data.tokenizer
    is_plain = all(example.plain for example in examples if isinstance(example, Conversation))
    today = {code: date.strftime(f"%{code}") for code in TEMPLATE_DATE}
    rows = []
    for example in (examples[index] for index in data.hashed):
        if isinstance(example, Conversation):
            source = None
            if not (is_plain and tokenizer.chat_template in (None, DEFAULT_TEMPLATE)):
                source = fix_date(tokenizer.get_chat_template(tools=example.tools), today)
            example = _tokenize(tokenizer, source, example, data.has_encoder)
        encoded = data.encoder.encode(Record(example, "", {}))
        rows += [encoded.tokens.tolist(), encoded.targets.tolist()]
    digest.update(json.dumps(rows).encode())
    return digest.hexdigest()


def _tokenize(tokenizer: Any, source: str | None, chat: Conversation, has_encoder: bool) -> Tokenized:
    from simdist.workloads.data.chat_template import count_common_prefix
    from simdist.workloads.data.padding import IGNORED_LABEL
    from simdist.workloads.data.records import Tokenized

    def render(count: int, prompts: bool = False) -> str:
        options = {"tools": chat.tools, "chat_template": source, "add_generation_prompt": prompts}
        return str(tokenizer.apply_chat_template(chat.messages[:count], tokenize=False, **options)) if count else ""

    def encode(text: str) -> Any:
        return tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"]

    contents = [message["content"] for message in chat.messages]
    turns = [turn for turn, message in enumerate(chat.messages) if message["role"] == "assistant"]
    if has_encoder:
        if not (last := max(turns, default=0)):
            return Tokenized([], [])
        pair = tokenizer(render(last, True) if source else contents[0], text_target=contents[last], verbose=False)
        return Tokenized(pair["input_ids"], pair["labels"])
    if source is None:
        prompt = f"{tokenizer.bos_token or ''}{contents[0]}"
        text = f"{prompt}{contents[1]}{tokenizer.eos_token or ''}"
        spans = [(len(prompt), len(text))]
    else:
        text = render(len(contents))
        turns = [turn for turn in turns if turn >= chat.first_response and chat.messages[turn].get("weight") != 0]
        spans = [_search(text, render(turn, True), render(turn + 1), contents[turn]) for turn in turns]
    tokens = encode(text)
    labels = [IGNORED_LABEL] * len(tokens)
    for span in spans:
        start, end = (count_common_prefix(tokens, encode(text[:offset])) for offset in span)
        labels[start:end] = tokens[start:end]
    return Tokenized(tokens, labels)


def _search(text: str, before: str, through: str, content: str) -> tuple[int, int]:
    from simdist.workloads.data.chat_template import count_common_prefix

    start = count_common_prefix(before, text)
    if before and start == len(before) and text.startswith(through):
        return start, len(through)
    content = content.rpartition("</think>")[2].strip()
    if not content or (found := text.find(content, start)) < 0:
        return start, max(start, count_common_prefix(through, text))
    end = found + len(content)
    return found, end + count_common_prefix(through.rpartition(content)[2], text[end:])
