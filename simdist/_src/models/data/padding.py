"""Padding of tokenized examples to the longest one of their batch."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import default_collate

#: The label of a position that does not count in the loss, as in PyTorch and transformers.
IGNORED_LABEL = -100


def pad_rows(rows: Sequence[Tensor], value: int, multiple: int = 1) -> Tensor:
    """Stack vectors as [rows, length], padded at the end to the longest one, rounded up to ``multiple``."""
    length = -(-max(map(len, rows)) // multiple) * multiple
    return torch.stack([F.pad(row, (0, length - len(row)), value=value) for row in rows])


def _is_vector(value: Any) -> bool:
    if isinstance(value, list):
        return all(isinstance(x, int | float) for x in value)
    return getattr(value, "ndim", None) == 1


def is_tokenized(example: Any) -> bool:
    """Return whether an example is a tokenizer's output for one text."""
    return isinstance(example, Mapping) and _is_vector(example.get("input_ids"))


class TokenCollator:
    """Collates a tokenizer's outputs for ``module``, with an attention mask for padding if the module takes one."""

    def __init__(self, module: nn.Module) -> None:
        self._padding = dict.fromkeys(("labels", "label", "targets", "target", "y"), IGNORED_LABEL)
        self._padding["input_ids"] = getattr(getattr(module, "config", None), "pad_token_id", None) or 0
        self._takes_mask = "attention_mask" in inspect.signature(module.forward).parameters

    def __call__(self, examples: list[Any]) -> dict[str, Any]:
        batch = {}
        for key in examples[0]:
            values = [example[key] for example in examples]
            if all(map(_is_vector, values)):
                batch[key] = pad_rows([torch.as_tensor(x) for x in values], self._padding.get(key, 0))
            else:
                batch[key] = default_collate(values)
        lengths = [len(example["input_ids"]) for example in examples]
        if self._takes_mask and len(set(lengths)) > 1:
            batch.setdefault("attention_mask", pad_rows([torch.ones(n, dtype=torch.int64) for n in lengths], 0))
        return batch
