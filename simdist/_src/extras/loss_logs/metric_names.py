"""Recognition of the names that logging tools give to losses, steps and tokens."""

from __future__ import annotations

import re
from itertools import product
from typing import Literal, TypeAlias

from simdist._src.base.settings.units import normalize_characters

Role: TypeAlias = Literal["train", "validation"]

_TRAIN = {"train", "training", "trn"}
_VALIDATION = {"val", "valid", "validation", "eval", "evaluation", "dev", "test"}
_LOSS = {"loss", "losses", "nll", "ce", "xent"}
#: Words that do not change which loss a name refers to.
_NEUTRAL = {"lm", "language", "metric", "metrics", "global", "avg", "mean", "total", "final", "batch", "step", "epoch"}
#: Words of auxiliary losses and of statistics of a loss.
_AUXILIARY = {"aux", "z", "kl", "reg", "router", "balancing", "scale", "weight", "best", "min", "max", "std", "vs"}
_PREFIX = r"(?:(?:train|training|trainer|throughput|time|metrics) )?"
#: In order of preference.
_STEPS = (
    r"(?:global|optimizer|opt|num) (?:step|update)s?",
    r"steps?",
    r"(?:iter|iteration|update)s?(?: num)?",
    r"(?:current|completed|optim|update) steps?|step (?:count|num)",
)
#: The second half of a name such as ``global_step/max_steps``, whose values look like ``10/120``.
TOTAL_SUFFIX = r" ?/ ?(?:max|total|num)(?:[ _]?(?:train[ _])?(?:step|iter|iteration|update)s?)?"
_SAMPLES = r"(?:(?:n|num|total|global|consumed|seen|train) )*(?:samples|examples|sequences)(?: (?:seen|consumed))?"
_TOKENS = (
    r"(?:(?:n|num|total|input|consumed|seen|train|trained|cumulative) )*tokens?(?: (?:seen|consumed|count|total))?"
)
#: The prefix of the tags that DeepSpeed's monitor writes.
_MONITOR_PREFIX = "Train/Samples/"
#: The rank of a validation loss with a qualifier, such as the name of a dataset.
QUALIFIED_RANK = 4


def split_words(name: str) -> list[str]:
    """Split a name at punctuation and changes of case.

    >>> split_words("eval/CrossEntropyLoss")
    ['eval', 'ce', 'loss']
    """
    spaced = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", normalize_characters(name)).casefold()
    return re.findall(r"[^\W_]+", re.sub(r"cross.?entropy", "ce", spaced))


def is_perplexity(name: str) -> bool:
    """Return whether a name refers to a perplexity, and not to its logarithm."""
    words = set(split_words(name))
    return bool(words & {"ppl", "pplx", "perplexity"}) and not words & {"log", "ln"}


def is_loss(name: str) -> bool:
    """Return whether a name refers to any kind of loss."""
    return not _LOSS.isdisjoint(split_words(name)) and not is_perplexity(name)


def infer_role(name: str) -> Role | None:
    """Return the data split that a name specifies. A bare ``loss`` is the training loss, as in Hugging Face's logs.

    >>> [infer_role(name) for name in ("Loss/val", "loss", "final_loss")]
    ['validation', 'train', None]
    """
    words = set(split_words(name))
    if words & _VALIDATION:
        # In eval/train_loss, the innermost name specifies the split.
        inner = set(split_words(name.rpartition("/")[2]))
        return "train" if inner & _TRAIN and not inner & _VALIDATION else "validation"
    return "train" if words & _TRAIN or (words & _LOSS and words <= (_LOSS | _NEUTRAL) - {"final"}) else None


def rank_loss(name: str, role: Role) -> int | None:
    """Rank a name as the main loss of a split, lowest first; return None if it is not a candidate."""
    if name.startswith(_MONITOR_PREFIX):  # A script's own loss takes precedence.
        return QUALIFIED_RANK if rank_loss(name.removeprefix(_MONITOR_PREFIX), role) == 0 else None
    words = set(split_words(name))
    if not is_loss(name) or words & _AUXILIARY or (infer_role(name) or "validation") != role:
        return None
    extra = words - _TRAIN - _VALIDATION - {"loss"}
    if not extra <= _LOSS | _NEUTRAL:
        return QUALIFIED_RANK if infer_role(name) == "validation" else None
    # Lightning's train_loss_epoch averages over an epoch, and its val_loss_step covers a single batch.
    if ("epoch" if role == "train" else "step") in extra:
        return 3
    return 2 if "test" in words else int(bool(extra))


def rank_step(name: str) -> int | None:
    """Rank a name as the step counter, lowest first; return None if it is not a candidate.

    >>> [rank_step(name) for name in ("train/num_steps", "step", "global_step/max_steps", "max_steps")]
    [0, 1, 4, None]
    """
    texts = [" ".join(split_words(x)) for x in (name, re.sub(f"(?i){TOTAL_SUFFIX}$", "", name))]
    return next(
        (rank for rank, (text, x) in enumerate(product(texts, _STEPS)) if re.fullmatch(_PREFIX + x, text)), None
    )


def rank_tokens(name: str) -> int | None:
    """Rank a name as the token counter. A bare ``tokens`` comes last, because it may count a single batch."""
    words = split_words(name)
    return int(len(words) == 1) if re.fullmatch(_PREFIX + _TOKENS, " ".join(words)) else None


def counts_samples(name: str) -> bool:
    """Return whether a name refers to the number of samples trained on."""
    return re.fullmatch(_PREFIX + _SAMPLES, " ".join(split_words(name))) is not None


def counts_micro_batches(name: str) -> bool:
    """Return whether a name refers to the number of micro-batches trained on."""
    return re.fullmatch(_PREFIX + r"micro ?(?:steps?|iters?|batch(?:es)?)", " ".join(split_words(name))) is not None


def counts_rounds(name: str) -> bool:
    """Return whether a name refers to the replicas' synchronizations, such as DiLoCo's outer steps."""
    return not {"round", "rounds", "outer", "sync", "syncs"}.isdisjoint(split_words(name))


def is_step_counter(name: str) -> bool:
    """Return whether a name refers to steps or micro-batches."""
    return rank_step(name) is not None or counts_micro_batches(name)


def is_axis(name: str) -> bool:
    """Return whether a name refers to steps or tokens."""
    return rank_step(name) is not None or rank_tokens(name) is not None
