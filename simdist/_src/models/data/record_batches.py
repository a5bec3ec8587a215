"""Padded batches of fine-tuning records, each of which is tokenized when it is first sampled."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from itertools import groupby
from typing import Any

import torch
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.models.data.chat_template import DEFAULT_TEMPLATE
from simdist._src.models.data.dataset_partition import split_dataset
from simdist._src.models.data.holdout import VALIDATION_FRACTION
from simdist._src.models.data.index_sampler import IndexSampler, Indices
from simdist._src.models.data.padding import IGNORED_LABEL, pad_rows
from simdist._src.models.data.record_encoding import EncodedRecord, RecordEncoder
from simdist._src.models.data.records import Conversation, Record, Records
from simdist._src.models.data.shards import DataShards
from simdist._src.models.data.split import review_coverage, split_indices
from simdist._src.models.partition import LABEL_FIELDS, SOURCE_FIELDS, Partition

#: Lengths are rounded up to a multiple of this, as for tensor cores. Fewer shapes then need their FLOPs counted.
LENGTH_MULTIPLE = 8
#: Number of training records that are tokenized before the run, to check them and to identify the tokenizer.
_NUM_CHECKED = 64
#: The same for ``simdist check``.
_NUM_SURVEYED = 2000
#: A longer run of tokens is previewed by this many characters at each end.
_PREVIEW_CHARS = 50


class RecordBatches:
    """Batches of (input tokens, target tokens), int64 [batch, length].

    A third tensor is the attention mask of an encoder, or the positions in packed records.

    Args:
        open_tokenizer: Returns the tokenizer. It is not called for tokenized records.
        context: The length at which a record is cut off.
        vocabulary: The model's vocabulary size.

    Attributes:
        tokenizer: The tokenizer with the chat template in use, or None for tokenized records.
        hashed: The indices of the records whose tokens enter the hash.
        is_packed: Whether a record holds several examples.

    Raises:
        InputError: If there are too few records, or they have no labels or do not fit the model.
    """

    may_vary = True

    def __init__(
        self,
        records: Records,
        open_tokenizer: Callable[[], Any],
        *,
        context: int,
        batch: int,
        validation_batches: int,
        vocabulary: int,
        has_encoder: bool,
        seed: int,
        device: torch.device,
    ) -> None:
        self.records = [*records.training, *records.validation]
        self.notes = records.notes
        self._context, self._batch, self._seed, self._device = context, batch, seed, device
        self.has_encoder = has_encoder
        self.is_packed = any(record.positions for record in self.records)
        self._encoded: dict[int, EncodedRecord] = {}
        chats = [record.example for record in self.records if isinstance(record.example, Conversation)]
        self.tokenizer: Any = open_tokenizer() if chats else None
        needs_template = not all(chat.plain for chat in chats)
        if needs_template and self.tokenizer is not None and self.tokenizer.chat_template is None:
            self.tokenizer.chat_template = DEFAULT_TEMPLATE
            self.notes += ("the tokenizer has no chat template, so messages become lines of 'role: content'",)
        self._training, held_out = _split(records, validation_batches)
        self.examples = len(self._training)
        self.sampler = IndexSampler(seed, batch, self.examples, "records")
        self.encoder = RecordEncoder(self.tokenizer, context, vocabulary, has_encoder)
        self.hashed: list[int] = self._training[:_NUM_CHECKED].tolist()
        evaluated = torch.cat(held_out).tolist()
        self._checked = sorted({*self.hashed, *evaluated, *select_varied(self.records)})
        self._defect_notes = self._list_defects(self._checked)
        self._require_labels(self.hashed, "training")
        self._require_labels(evaluated, "validation")
        self.notes += (*self._defect_notes, *review_coverage(len(self.records) - self.examples, validation_batches))
        self.validation = [self._collate(indices.tolist()) for indices in held_out]

    def batch(self, slot: int, step: int) -> tuple[Tensor, ...]:
        """Return batch number ``slot`` (one per worker and micro-batch) of ``step``."""
        return self._load(self.sampler.sample(slot, step), slot, step)

    def split_data(self, partition: Partition, count: int, target: str | None) -> DataShards:
        """Divide the training records into ``count`` shards. Records without a source have that of their folder."""
        fields = [record.fields for record in self.records]
        if partition.field is None and not set().union(*fields) & {*SOURCE_FIELDS, *LABEL_FIELDS} - {"labels"}:
            fields = [{**field, "source": field["folder"]} for field in fields]
        return split_dataset(
            fields, self._training, partition, count, batch=self._batch, seed=self._seed, load=self._load
        )

    def sha256(self) -> str:
        """Return the SHA-256 of all records, their split, and the tokens of some."""
        digest = hashlib.sha256(self.examples.to_bytes(8, "little"))
        for record in self.records:
            digest.update(json.dumps(record.example, default=str, sort_keys=True).encode())
            if record.positions:
                digest.update(json.dumps(record.positions).encode())
        digest.update(json.dumps([x.tolist() for index in self.hashed for x in self._encode(index)[:2]]).encode())
        return digest.hexdigest()

    def survey(self, notes: Iterable[str]) -> tuple[list[str], list[str]]:
        """Check more records. Return lines that show their labels, and a run's ``notes`` with the new counts."""
        indices = sorted({*self._checked, *self._training[:_NUM_SURVEYED].tolist()})
        lines = [
            *summarize_labels([self._encode(index) for index in indices], len(self.records), self.has_encoder),
            f"first record ({self.records[0].where}):",
            *preview_record(self._encode(0), self.tokenizer, self.has_encoder),
        ]
        return lines, [*self._list_defects(indices), *(note for note in notes if note not in self._defect_notes)]

    def _list_defects(self, indices: list[int]) -> list[str]:
        return list(iter_defect_notes([(self.records[i], self._encode(i)) for i in indices], self._context))

    def _require_labels(self, indices: list[int], split: str) -> None:
        if not any(self._encode(index).labeled for index in indices):
            count = len(indices)
            causes = "".join(f"; records {defect}" for defect in self._encode(indices[0]).defects)
            raise InputError(
                f"workload.context: got {self._context}, within which none of {count} {split} records has a response "
                f"(such as {self.records[indices[0]].where}{causes}); expected a larger context, or records with a "
                "message of the role assistant, a completion or labels"
            )

    def _load(self, drawn: Indices, slot: int, step: int) -> tuple[Tensor, ...]:
        return self._collate(self._training[drawn].tolist())

    def _collate(self, indices: Iterable[int]) -> tuple[Tensor, ...]:
        tokens, targets, positions, *_ = zip(*map(self._encode, indices), strict=True)
        columns = [(tokens, 0), (targets, IGNORED_LABEL)]
        if self.has_encoder:  # a causal model cannot see the padding that follows
            columns.append((tuple(map(torch.ones_like, tokens)), 0))
        elif self.is_packed:
            columns.append((positions, 0))
        padded = (pad_rows(rows, value, LENGTH_MULTIPLE)[:, : self._context] for rows, value in columns)
        return tuple(x.to(self._device, torch.int64) for x in padded)

    def _encode(self, index: int) -> EncodedRecord:
        if index not in self._encoded:
            self._encoded[index] = self.encoder.encode(self.records[index])
        return self._encoded[index]


def _split(records: Records, validation_batches: int) -> tuple[Indices, list[Tensor]]:
    """Return the indices of the training records and of each validation batch."""
    count, minimum = len(records.training), 1 if records.validation else round(1 / VALIDATION_FRACTION)
    if count < minimum:
        raise InputError(
            f"workload.corpus: got {count} training records; expected at least {minimum}, or a folder with train.jsonl "
            "and val.jsonl"
        )
    training, held_out = split_indices(count, 0 if records.validation else VALIDATION_FRACTION, validation_batches)
    if records.validation:
        held_out = [count + x for x in split_indices(len(records.validation), 1, validation_batches)[1]]
    return training.numpy(), held_out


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
    labeled = sum(record.labeled for record in sample)
    cut = sum(record.cut for record in sample)
    tokens = sum(len(record.tokens) for record in sample) + cut + labeled * has_encoder
    used = sum(bool(record.labeled) for record in sample) / count
    shortened = sum(bool(record.cut) for record in sample) / count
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
