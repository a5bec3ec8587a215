"""Recognition of unchanged data, to which an earlier release gave another hash than this one does.

Format 1 hashed the raw bytes of a corpus. Before numerics revision 5, the hash of fine-tuning records covered the
labels that a text search found in some of them, so recognizing them takes that search.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from simdist._src.models.data.record_batches import RecordBatches
    from simdist._src.models.data.records import Conversation, Tokenized

_LABELS_NOTE = "warning: the records are unchanged, but this version corrects their labels (see `simdist check`)"
_CORPUS_NOTE = (
    "warning: the corpus files are unchanged, but this version orders or decodes them differently. The validation "
    "split can contain text that the completed steps trained on"
)
_REVISION = 5


def explain_old_hash(
    written: float, workload: Mapping[str, Any], task: object, environment: Mapping[str, Any]
) -> str | None:
    """Return a note if a run's data is unchanged, although its release gave it another hash than ``task`` has.

    Args:
        written: the POSIX time at which the run's ``environment`` was written.
    """
    if _matches_old_records_hash(written, task, environment):
        return _LABELS_NOTE
    return _CORPUS_NOTE if _matches_old_corpus_hash(workload, environment.get("data_sha256")) else None


def _matches_old_corpus_hash(workload: Mapping[str, Any], sha256: str | None) -> bool:
    """Return whether a local text corpus matches ``sha256`` as the first release hashed it: raw bytes in path order."""
    kind, _, location = str(workload.get("corpus")).partition(":")
    root = Path(location).expanduser()
    if kind != "file" or not root.exists():
        return False
    digest = hashlib.sha256(root.read_bytes() if root.is_file() else b"")
    for path in sorted(root.rglob("*"), key=Path.as_posix):
        if path.is_file() and not any(part.startswith(".") for part in path.relative_to(root).parts):
            data = path.read_bytes()
            with suppress(UnicodeDecodeError):
                if "\0" not in data.decode():
                    digest.update(data)
    return digest.hexdigest() == sha256


def _matches_old_records_hash(written: float, task: object, environment: Mapping[str, Any]) -> bool:
    """Return whether the records of ``task`` are those that a run hashed, at the POSIX time ``written``."""
    from simdist._src.models.data.record_batches import RecordBatches

    data = getattr(task, "batches", None)
    if not isinstance(data, RecordBatches) or environment["numerics_revision"] >= _REVISION:
        return False
    with suppress(Exception):  # a template may raise anything about changed records
        # Templates wrote the local date, which runs did not store.
        date = datetime.fromtimestamp(written)
        return any(_hash(data, date + timedelta(days)) == environment["data_sha256"] for days in (0, -1, 1))
    return False


def _hash(data: RecordBatches, date: datetime) -> str:
    from simdist._src.models.data.chat_template import DEFAULT_TEMPLATE, TEMPLATE_DATE, fix_date
    from simdist._src.models.data.records import Conversation, Record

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
    from simdist._src.models.data.chat_template import count_common_prefix
    from simdist._src.models.data.padding import IGNORED_LABEL
    from simdist._src.models.data.records import Tokenized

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
    from simdist._src.models.data.chat_template import count_common_prefix

    start = count_common_prefix(before, text)
    if before and start == len(before) and text.startswith(through):
        return start, len(through)
    content = content.rpartition("</think>")[2].strip()
    if not content or (found := text.find(content, start)) < 0:
        return start, max(start, count_common_prefix(through, text))
    end = found + len(content)
    return found, end + count_common_prefix(through.rpartition(content)[2], text[end:])
