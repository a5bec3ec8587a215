"""The input and target tokens of one fine-tuning record."""

from __future__ import annotations

from itertools import compress
from typing import Any, NamedTuple

import torch
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.models.data.chat import ChatTokenizer
from simdist._src.models.data.padding import IGNORED_LABEL
from simdist._src.models.data.records import Conversation, Record, Tokenized


class EncodedRecord(NamedTuple):
    """A record that is cut off at the context, as int32 vectors.

    Attributes:
        targets: The labels, which are shifted for a causal model.
        positions: The position of each token in its example, of which a packed record has several.
        cut: The number of tokens beyond the context.
        defects: What the user should know about it, as predicates of "records".
    """

    tokens: Tensor
    targets: Tensor
    positions: Tensor
    cut: int
    defects: tuple[str, ...]

    @property
    def labeled(self) -> int:
        """The number of tokens that count in the loss."""
        return int((self.targets != IGNORED_LABEL).sum())


class RecordEncoder:
    """Tokenizes and validates records. The arguments are those of :class:`~.record_batches.RecordBatches`."""

    def __init__(self, tokenizer: Any, context: int, vocabulary: int, has_encoder: bool) -> None:
        self._chat = ChatTokenizer(tokenizer)
        self._context = context
        self._vocabulary = vocabulary
        self._has_encoder = has_encoder

    def encode(self, record: Record) -> EncodedRecord:
        """Return a record's tensors. Raise InputError, with its line, if it does not fit the template or the model."""
        (tokens, labels, mask), defects = self._tokenize(record)
        positions = record.positions or list(range(len(tokens)))
        if not self._has_encoder and len(labels) != len(tokens):
            raise InputError(f"{record.where}: got {len(labels)} labels; expected one for each of {len(tokens)} tokens")
        if mask is not None:
            tokens = list(compress(tokens, mask))
            labels = labels if self._has_encoder else list(compress(labels, mask))
            positions = list(compress(positions, mask) if record.positions else range(len(tokens)))
        for token in (*tokens, *(label for label in labels if label != IGNORED_LABEL)):
            if not 0 <= token < self._vocabulary:
                raise InputError(
                    f"{record.where}: got the token {token}; expected 0 to {self._vocabulary - 1}: use the model's own "
                    "tokenizer, or a larger vocab_size in workload.config"
                )
        cut = max(0, len(tokens) - self._context)
        if self._has_encoder:
            cut += max(0, len(labels) - self._context)
            targets = labels[: self._context] or [IGNORED_LABEL]
        else:  # nothing predicts the first token of an example
            labels = [label if position else IGNORED_LABEL for label, position in zip(labels, positions, strict=True)]
            targets = [*labels[1 : self._context], IGNORED_LABEL]
        return EncodedRecord(
            torch.tensor(tokens[: self._context] or [0], dtype=torch.int32),
            torch.tensor(targets, dtype=torch.int32),
            torch.tensor(positions[: self._context] or [0], dtype=torch.int32),
            cut,
            tuple(sorted(defects)),
        )

    def _tokenize(self, record: Record) -> tuple[Tokenized, set[str]]:
        if not isinstance(record.example, Conversation):
            return record.example, set()
        tokenize = self._chat.tokenize_for_encoder if self._has_encoder else self._chat.tokenize
        try:
            return tokenize(record.example)
        except Exception as error:  # a template may raise anything
            raise InputError(
                f"{record.where}: got a conversation that cannot be tokenized ({error}); expected the roles, the "
                "order and the tool calls that the tokenizer's chat template supports"
            ) from error
