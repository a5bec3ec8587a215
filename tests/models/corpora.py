"""A loaded corpus as plain tensors, for comparison with what a test has written."""

from typing import NamedTuple

import numpy as np
import torch

from simdist._src.models.data.corpus_loading import load_corpus


class Contents(NamedTuple):
    """``tokens`` has both splits: in the order of the files if one is held out, and otherwise training data first."""

    training: torch.Tensor
    validation: torch.Tensor
    tokens: torch.Tensor
    sha256: str
    max_token: int
    unit: str
    notes: tuple[str, ...]


def to_contents(corpus):
    splits = corpus.training, corpus.validation
    training, validation = (split.tokens.numpy() for split in splits)
    tokens = np.concatenate([training, validation])
    if corpus.training.files and corpus.training.files == corpus.validation.files:
        offsets = np.concatenate([np.arange(start, stop) for split in splits for start, stop in split.ranges])
        assert len(offsets) == len(tokens)
        tokens[offsets] = tokens.copy()
    tensors = (torch.from_numpy(array.copy()) for array in (training, validation, tokens))
    return Contents(*tensors, corpus.digest.sha256, corpus.digest.highest, corpus.unit, corpus.notes)


def read_corpus(*args, **kwargs):
    return to_contents(load_corpus(*args, **kwargs))
