"""Padded batches of fine-tuning records, each of which is tokenized when it is first sampled."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterable
from itertools import compress
from typing import Any

import torch
from torch import Tensor

from simdist.errors import InputError
from simdist.workloads.data.chat import DEFAULT_TEMPLATE, tokenize_conversation, tokenize_for_encoder
from simdist.workloads.data.corpus import VALIDATION_FRACTION
from simdist.workloads.data.dataset_partition import split_dataset
from simdist.workloads.data.padding import IGNORED_LABEL, pad_rows
from simdist.workloads.data.records import Conversation, Records, Tokenized
from simdist.workloads.data.shards import DataShards, Indices
from simdist.workloads.data.split import split_indices
from simdist.workloads.partition import LABEL_FIELDS, SOURCE_FIELDS, Partition
from simdist.workloads.rng import sample_indices

#: Lengths are rounded up to a multiple of this, as for tensor cores. Fewer shapes then need their FLOPs counted.
LENGTH_MULTIPLE = 8
#: Number of training records that are tokenized before the run, to check them and to identify the tokenizer.
_NUM_CHECKED = 64


class RecordBatches:
    """Batches of (input tokens, target tokens), int64 [batch, length], and for an encoder also its attention mask.

    Args:
        open_tokenizer: Returns the tokenizer. It is not called for tokenized records.
        context: The length at which a record is cut off.
        vocabulary: The model's vocabulary size.

    Attributes:
        tokenizer: The tokenizer with the chat template in use, or None for tokenized records.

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
        self._records, self.notes = [*records.training, *records.validation], records.notes
        self._context, self._batch, self._seed, self._device = context, batch, seed, device
        self._vocabulary, self._has_encoder = vocabulary, has_encoder
        self._encoded: dict[int, tuple[Tensor, Tensor]] = {}
        self._truncated: set[int] = set()
        chats = [record.example for record in self._records if isinstance(record.example, Conversation)]
        self.tokenizer: Any = open_tokenizer() if chats else None
        if (
            self.tokenizer is not None
            and self.tokenizer.chat_template is None
            and not all(chat.plain for chat in chats)
        ):
            self.tokenizer.chat_template = DEFAULT_TEMPLATE
            self.notes += ("the tokenizer has no chat template, so messages become lines of 'role: content'",)
        self._training, held_out = _split(records, validation_batches)
        self.examples = len(self._training)
        self._checked: list[int] = self._training[:_NUM_CHECKED].tolist()
        unlabeled = self._count_unlabeled(self._checked, "training")
        if self._truncated or unlabeled:
            note = (
                f"of {len(self._checked)} sample records, {len(self._truncated)} are cut off at workload.context "
                f"{context}, and {unlabeled} have no response to train on"
            )
            self.notes += (note,)
        self._count_unlabeled(torch.cat(held_out).tolist(), "validation")
        self.validation = [self._collate(indices.tolist()) for indices in held_out]

    def batch(self, slot: int, step: int) -> tuple[Tensor, ...]:
        """Return batch number ``slot`` (one per worker and micro-batch) of ``step``, sampled with replacement."""
        drawn = sample_indices(self._seed, "batch", step, slot * self._batch, self._batch, self.examples)
        return self._load(drawn.numpy(), slot, step)

    def split_data(self, partition: Partition, count: int, target: str | None) -> DataShards:
        """Divide the training records into ``count`` shards. Records without a source have that of their folder."""
        fields = [record.fields for record in self._records]
        if partition.field is None and not fields[0].keys() & {*SOURCE_FIELDS, *LABEL_FIELDS} - {"labels"}:
            fields = [{**one, "source": one["folder"]} for one in fields]
        return split_dataset(
            fields, self._training, partition, count, batch=self._batch, seed=self._seed, load=self._load
        )

    def sha256(self) -> str:
        """Return the SHA-256 of all records, their split, and the tokens of some."""
        digest = hashlib.sha256(self.examples.to_bytes(8, "little"))
        for record in self._records:
            digest.update(json.dumps(record.example, default=str, sort_keys=True).encode())
        digest.update(json.dumps([x.tolist() for index in self._checked for x in self._encode(index)]).encode())
        return digest.hexdigest()

    def _count_unlabeled(self, indices: list[int], split: str) -> int:
        count = sum(bool((self._encode(index)[1] == IGNORED_LABEL).all()) for index in indices)
        if count == len(indices):
            raise InputError(
                f"workload.context: got {self._context}, within which none of {count} {split} records has a response "
                f"(such as {self._records[indices[0]].where}); expected a larger context, or records with a message of "
                "the role assistant, a completion or labels"
            )
        return count

    def _load(self, drawn: Indices, slot: int, step: int) -> tuple[Tensor, ...]:
        return self._collate(self._training[drawn].tolist())

    def _collate(self, indices: Iterable[int]) -> tuple[Tensor, ...]:
        tokens, targets = zip(*map(self._encode, indices), strict=True)
        columns = [(tokens, 0), (targets, IGNORED_LABEL)]
        if self._has_encoder:  # a causal model cannot see the padding that follows
            columns.append((tuple(map(torch.ones_like, tokens)), 0))
        padded = (pad_rows(rows, value, LENGTH_MULTIPLE)[:, : self._context] for rows, value in columns)
        return tuple(x.to(self._device, torch.int64) for x in padded)

    def _encode(self, index: int) -> tuple[Tensor, Tensor]:
        """Return a record's input tokens and target tokens."""
        if index not in self._encoded:
            tokens, labels, _ = self._tokenize(index)
            if max(len(tokens), len(labels)) > self._context:
                self._truncated.add(index)
            targets = labels[: self._context] if self._has_encoder else [*labels[1 : self._context], IGNORED_LABEL]
            self._encoded[index] = (
                torch.tensor(tokens[: self._context] or [0], dtype=torch.int32),
                torch.tensor(targets or [IGNORED_LABEL], dtype=torch.int32),
            )
        return self._encoded[index]

    def _tokenize(self, index: int) -> Tokenized:
        example, where, _ = self._records[index]
        if isinstance(example, Conversation):
            try:
                example = (tokenize_for_encoder if self._has_encoder else tokenize_conversation)(
                    self.tokenizer, example
                )
            except Exception as error:  # a template may raise anything
                raise InputError(
                    f"{where}: got a conversation that the tokenizer rejects ({error}); expected the roles and the "
                    "order that its chat template supports"
                ) from error
        tokens, labels, mask = example
        if not self._has_encoder and len(labels) != len(tokens):
            raise InputError(f"{where}: got {len(labels)} labels; expected one for each of {len(tokens)} tokens")
        if mask is not None:
            tokens, labels = list(compress(tokens, mask)), labels if self._has_encoder else list(compress(labels, mask))
        for token in (*tokens, *(label for label in labels if label != IGNORED_LABEL)):
            if not 0 <= token < self._vocabulary:
                raise InputError(
                    f"{where}: got the token {token}; expected 0 to {self._vocabulary - 1}: use the model's own "
                    "tokenizer, or a larger vocab_size in workload.config"
                )
        return Tokenized(tokens, labels)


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
