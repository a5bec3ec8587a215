"""Notes and a preview that show which tokens of fine-tuning records are trained on."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from itertools import groupby
from typing import Any

from simdist.workloads.data.padding import IGNORED_LABEL
from simdist.workloads.data.record_encoding import EncodedRecord
from simdist.workloads.data.records import Conversation, Record

#: A longer run of tokens is previewed by this many characters at each end.
_PREVIEW_CHARS = 50


def select_varied(records: Sequence[Record]) -> list[int]:
    """Return the index of the first record with each kind of message, since a random sample misses rare ones."""
    first: dict[Hashable, int] = {}
    for index, record in enumerate(records):
        if isinstance(chat := record.example, Conversation):
            previous = None
            for turn, message in enumerate(chat.messages, 1):
                keys = tuple(key for key, value in message.items() if value)
                calls = message.get("tool_calls")
                is_parallel = isinstance(calls, list) and len(calls) > 1
                traits = "</think>" in message["content"], turn == len(chat.messages), bool(chat.tools), is_parallel
                first.setdefault((previous, message["role"], keys, traits), index)
                previous = message["role"]
    return sorted(set(first.values()))


def iter_defect_notes(sample: Sequence[tuple[Record, EncodedRecord]], context: int) -> Iterator[str]:
    """Yield a note for each defect in a sample of records, with its count and its first line."""
    places: dict[str, list[str]] = {}
    for record, encoded in sample:
        defects = list(encoded.defects)
        if encoded.cut:
            defects.append(f"are cut off at workload.context {context}")
        if not encoded.labeled:
            defects.append("have no response to train on")
        for defect in defects:
            places.setdefault(defect, []).append(record.where)
    for defect, lines in places.items():
        yield f"{len(lines):,} of {len(sample):,} checked records {defect} (first: {lines[0]})"


def summarize_labels(sample: Sequence[EncodedRecord], total: int, has_encoder: bool) -> list[str]:
    """Return the shares of records and tokens that are labeled or lost, in a sample of ``total`` records."""
    count = len(sample)
    labeled = sum(one.labeled for one in sample)
    cut = sum(one.cut for one in sample)
    tokens = sum(len(one.tokens) for one in sample) + cut + labeled * has_encoder
    used = sum(bool(one.labeled) for one in sample) / count
    shortened = sum(bool(one.cut) for one in sample) / count
    return [
        f"records: {count:,} of {total:,} checked; {used:.1%} labeled, {shortened:.1%} cut off, {1 - used:.1%} dropped",
        f"tokens: {tokens:,}; {labeled / tokens:.1%} labeled, {cut / tokens:.1%} cut off",
    ]


def preview_record(record: EncodedRecord, tokenizer: Any, has_encoder: bool) -> Iterator[str]:
    """Yield a line for each run of tokens with or without labels. Without a tokenizer, it has their IDs."""
    tokens = record.tokens.tolist()
    targets = record.targets.tolist()
    labels = [IGNORED_LABEL] * len(tokens) + targets if has_encoder else [IGNORED_LABEL, *targets[:-1]]
    for is_labeled, run in groupby(enumerate(labels), lambda pair: pair[1] != IGNORED_LABEL):
        ids = [label if is_labeled else tokens[i] for i, label in run if is_labeled or i < len(tokens)]
        text = str(ids) if tokenizer is None else repr(tokenizer.decode(ids, clean_up_tokenization_spaces=False))
        if len(text) > 2 * _PREVIEW_CHARS + 5:
            text = f"{text[:_PREVIEW_CHARS]} ... {text[-_PREVIEW_CHARS:]}"
        yield f"  {'LABELED' if is_labeled else 'context'}  {text}"
