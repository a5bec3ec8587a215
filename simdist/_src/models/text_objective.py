"""The inputs and labels with which a Hugging Face language model computes its own loss on plain text."""

from __future__ import annotations

import inspect
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.models.data.padding import IGNORED_LABEL
from simdist._src.models.rng import seed_global_rngs

#: Maximum number of tokens in the passes that inspect a model.
_PROBE_LENGTH = 16


class TextObjective:
    """The calling convention of one language model.

    Most causal models take their input as ``labels`` and shift it themselves. They also take the last position's target
    from ``shift_labels``, or else leave that position out. A few, such as BART's decoder, take the targets as
    ``labels``. An encoder-decoder model is trained as a prefix language model (Raffel et al., arXiv 1910.10683).

    Args:
        model: A model of transformers, on the CPU or the meta device.
        name: The model's name, for messages.
        context: Sequence length in tokens.

    Raises:
        InputError: If the model fails on text, or its predictions depend on the tokens to be predicted.
    """

    def __init__(self, model: Any, name: str, context: int) -> None:
        self._has_encoder = bool(model.config.is_encoder_decoder)
        if getattr(model, "loss_type", "") is None:
            model.loss_type = "ForCausalLM"  # what transformers falls back to, with a warning, for GPT-2
        parameters = inspect.signature(model.forward).parameters
        takes_any = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
        self._takes_shift_labels = takes_any or "shift_labels" in parameters
        self._options = {"use_cache": False} if takes_any or "use_cache" in parameters else {}
        self._third_argument = "position_ids" if "position_ids" in parameters else None
        if self._has_encoder:
            self._third_argument = "attention_mask"
        self._shifts = not self._has_encoder
        if model.device.type != "meta":
            self._probe(model, name, max(2, min(context, _PROBE_LENGTH)))

    def to_pair(self, windows: Tensor) -> tuple[Tensor, Tensor]:
        """Divide token windows [batch, context + 1] into input tokens and target tokens."""
        if self._has_encoder:
            middle = windows.shape[1] // 2
            return windows[:, :middle], windows[:, middle:]
        return windows[:, :-1], windows[:, 1:]

    def to_arguments(self, pair: tuple[Tensor, Tensor]) -> dict[str, Any]:
        """Return the keyword arguments with which the model returns its loss for (input tokens, target tokens)."""
        tokens, targets = (x.contiguous() for x in pair)
        labels = {"labels": tokens if self._shifts else targets}
        if self._shifts and self._takes_shift_labels:
            labels["shift_labels"] = targets
        return {"input_ids": tokens, **labels, **self._options}

    def to_masked_arguments(self, batch: tuple[Tensor, ...]) -> dict[str, Any]:
        """Like :meth:`to_arguments`, for records: some targets are ignored, including a causal model's last one."""
        tokens, targets, *third = (x.contiguous() for x in batch)
        labels = F.pad(targets[:, :-1], (1, 0), value=IGNORED_LABEL) if self._shifts else targets
        extra = {self._third_argument: third[0]} if third and self._third_argument else {}
        return {"input_ids": tokens, "labels": labels, **extra, **self._options}

    def review_packing(self, model: Any) -> tuple[str, ...]:
        """Return a note unless ``position_ids`` keep the examples of a packed record from seeing each other."""
        if self._third_argument == "position_ids":
            tokens = torch.tensor([[1, 1, 3, 4], [2, 2, 3, 4]])
            positions = torch.tensor([[0, 1, 0, 1]] * 2)
            with torch.no_grad(), seed_global_rngs("probe"):
                logits = model.eval()(input_ids=tokens, position_ids=positions, **self._options).logits
            model.train()
            if torch.allclose(logits[0, 2:], logits[1, 2:], rtol=1e-5, atol=1e-6):
                return ()
        return ("this model does not separate packed examples by position_ids, so each sees the earlier ones",)

    def _probe(self, model: Any, name: str, length: int) -> None:
        """Find out whether the model shifts its labels, and check that it cannot see future tokens."""
        # mBART starts its decoder with the last label that is not padding, so there must be one.
        token = 2 if self._has_encoder and getattr(model.config, "pad_token_id", None) == 1 else 1
        tokens = torch.full((1, length), token, dtype=torch.int64)
        other_first, other_last = tokens.clone(), tokens.clone()
        other_first[0, 0] = other_last[0, -1] = 2

        def call(input_ids: Tensor, labels: Tensor) -> Any:
            # Some models are random in eval mode too, so repeat the same draws.
            with torch.no_grad(), seed_global_rngs("probe"):
                return model(input_ids=input_ids, labels=labels, **self._options)

        model.eval()
        try:
            output = call(tokens, tokens)
            if self._has_encoder:
                return
            # After a shift, the first label is not a target.
            self._shifts = torch.equal(output.loss, call(tokens, other_first).loss)
            perturbed = call(other_last, tokens).logits
        except Exception as error:  # model code may raise anything
            raise InputError(
                f"workload.model: {name!r} raised {type(error).__name__} on {length} tokens: {error}; expected "
                "consistent values in workload.config, and a model that can train on text alone"
            ) from error
        finally:
            model.train()
        if not torch.allclose(output.logits[:, :-1], perturbed[:, :-1], rtol=1e-3, atol=1e-4, equal_nan=True):
            raise InputError(
                f"workload.model: got {name!r}, whose predictions depend on future tokens; expected a causal model: "
                "for BERT-style models, set workload.config={is_decoder: true}"
            )
