"""Padding of tokenized examples to the longest one of their batch."""

from __future__ import annotations

#: The label of a position that does not count in the loss, as in PyTorch and transformers.
IGNORED_LABEL = -100
