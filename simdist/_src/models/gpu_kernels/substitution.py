"""Installation of the kernel stand-ins in a Hugging Face model on the meta device."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import nn

from simdist._src.models.gpu_kernels import attention, experts, scans

#: A namespace of transformers, the name of a function in it, and the function's stand-in.
_Replacement = tuple[dict[str, Any], str, Callable[..., Any]]
_LOCK = threading.RLock()


def names_eager_attention(config: Any) -> bool:
    """Return whether the user asked for unfused attention, in a configuration from which no model was built yet."""
    return bool(config.get_text_config(decoder=True)._attn_implementation == "eager")


def use_gpu_kernels(model: nn.Module, config: Any) -> nn.Module:
    """Make a model on the meta device call the stand-ins, and return it. Other models are unaffected.

    Args:
        config: The configuration as the user gave it. That of the model also names ``eager`` if it is only the default.
    """
    fuses_attention = not names_eager_attention(config)
    methods = experts.METHODS | scans.METHODS | (attention.METHODS if fuses_attention else {})
    layers: list[Any] = [layer for layer in model.modules() if type(layer).__module__.startswith("transformers.models")]
    substitution = _Substitution(list(_iter_replacements(layers, fuses_attention)))
    for layer in layers:
        for (kind, name), stand_in in methods.items():
            if type(layer).__name__ == kind:
                setattr(layer, name, partial(stand_in, layer))
        if hasattr(getattr(layer, "config", None), "_experts_implementation"):
            layer.config._experts_implementation = "grouped_mm"
        if hasattr(layer, "warn_if_padding_and_no_attention_mask"):  # it reads the tokens
            layer.warn_if_padding_and_no_attention_mask = lambda *_: None
        # Not only the root: activation checkpointing calls inner layers again in the backward pass.
        if any(True for _ in layer.children()):
            layer.forward = substitution.activate()(layer.forward)
    return model


def _iter_replacements(layers: Sequence[nn.Module], fuses_attention: bool) -> Iterator[_Replacement]:
    from transformers import AttentionInterface, AttentionMaskInterface, masking_utils

    # This reads whether the positions restart, which they do not in a batch of unpacked sequences.
    yield vars(masking_utils), "find_packed_sequence_indices", lambda *_: None
    # Under a tracer, transformers does not read padding masks to look for shortcuts.
    yield vars(masking_utils), "is_tracing", lambda *_: True
    functions = dict(scans.FUNCTIONS)
    if fuses_attention:
        functions |= attention.FUNCTIONS
        yield AttentionInterface._global_mapping, "sdpa", attention.attend
        yield AttentionMaskInterface._global_mapping, "sdpa", partial(attention.make_mask, torch.bool)
        yield AttentionMaskInterface._global_mapping, "eager", partial(attention.make_mask, None)
    for file in {type(layer).__module__ for layer in layers}:
        namespace = vars(sys.modules[file])
        yield from ((namespace, name, functions[name]) for name in functions.keys() & namespace.keys())


class _Substitution:
    """Functions of transformers that are replaced while a model runs, for the thread that runs it."""

    def __init__(self, replacements: Sequence[_Replacement]) -> None:
        self._replacements = replacements
        self._thread: int | None = None

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Replace the functions, and restore them on exit. The context may be nested."""
        if self._thread == threading.get_ident():
            yield
            return
        with _LOCK:
            originals = [(namespace, name, namespace[name]) for namespace, name, _ in self._replacements]
            try:
                self._thread = threading.get_ident()
                for namespace, name, stand_in in self._replacements:
                    namespace[name] = partial(self._call, stand_in, namespace[name])
                yield
            finally:
                self._thread = None
                for namespace, name, original in originals:
                    namespace[name] = original

    def _call(self, stand_in: Callable[..., Any], original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        return (stand_in if self._thread == threading.get_ident() else original)(*args, **kwargs)
