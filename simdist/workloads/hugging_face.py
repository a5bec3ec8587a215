"""Loading of language models and tokenizers from Hugging Face ``transformers``.

A model name is an architecture (``gpt2``), a model on huggingface.co (``distilbert/distilgpt2``) or a local folder
(``./mine``). Only the second kind uses the network. Code shipped with a model is never executed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import nn

from simdist.errors import InputError, format_install_command, suggest
from simdist.settings import resolve_absolute_path

#: Characters tokenized per call. Bounds memory, since a tokenizer keeps the offsets of every token of its input.
_CHUNK_CHARS = 1 << 20
#: A key that ``from_dict`` accepts although it is not an attribute of any configuration.
_ATTENTION = "attn_implementation"
#: Configuration values of a byte-level model without special tokens.
_BYTES = {"vocab_size": 256, "bos_token_id": None, "eos_token_id": None, "pad_token_id": None}


def normalize_model_name(name: str) -> str:
    """Return the model name, with a folder path made absolute. Does not check that the model exists."""
    return resolve_absolute_path(name) if name.startswith(("/", "~", ".")) else name


def is_architecture(name: str) -> bool:
    """Return whether ``name`` is a bare model type such as ``gpt2``, as opposed to a Hub model or a local folder."""
    return "/" not in name


def load_config(name: str, revision: str, changes: Mapping[str, Any], *, on_bytes: bool) -> Any:
    """Load a model's configuration and apply overrides.

    Args:
        name: An architecture, which starts from its default configuration, or a Hub model or folder.
        revision: Revision of a model on huggingface.co.
        changes: Overrides, keyed by configuration attribute.
        on_bytes: Whether the model trains on raw bytes. An architecture then defaults to a vocabulary of 256 without
            special tokens.

    Raises:
        InputError: If transformers is not installed, the model is unknown or not a causal language model, or an
            override is invalid.
    """
    library = _import_transformers()
    config_classes, saved = library.CONFIG_MAPPING, dict[str, Any]()
    if is_architecture(name):
        kind = name
    else:
        saved, _ = _load(library.PreTrainedConfig.get_config_dict, name, revision)
        kind = saved.get("model_type")
    if kind not in config_classes:
        type_hint = "" if kind == name else f" of model type {kind!r}"
        raise InputError(
            f"workload.model: got {name!r}{type_hint}, which is unknown to transformers {library.__version__}; "
            "expected an architecture, such as gpt2 or llama, a model on huggingface.co, such as "
            f"distilbert/distilgpt2, or a folder, such as ./mine.{suggest(str(kind), config_classes)}"
        )
    default = config_classes[kind]()
    for key in changes:
        if not (key in saved or hasattr(default, key) or key == _ATTENTION):
            raise InputError(
                f"workload.config: got {key!r}, which is not in the configuration of {name!r}; expected one of its "
                f"keys.{suggest(key, default.to_dict())}"
            )
    if on_bytes and not saved:
        saved = {key: value for key, value in _BYTES.items() if hasattr(default, key)}
    # Resolve aliases, such as hidden_size for GPT-2's n_embd.
    changes = {default.attribute_map.get(key, key): value for key, value in changes.items()}
    try:
        config = config_classes[kind].from_dict({**saved, **changes})
    except Exception as error:  # configuration validators may raise anything
        raise InputError(
            f"workload.config: got {changes}, which is invalid for {name!r}: {_one_line(error)}"
        ) from error
    if type(config) not in library.MODEL_FOR_CAUSAL_LM_MAPPING:
        raise InputError(
            f"workload.model: got {name!r} of model type {kind!r}, which does not predict the next token; expected a "
            "causal language model, such as gpt2 (use workload.name: module for other models)"
        )
    attention = str(config._attn_implementation)
    if "/" in attention:
        raise InputError(
            f"workload.config: got attention implementation {attention!r}, which would run code from huggingface.co; "
            "expected attn_implementation: sdpa, or eager"
        )
    config.use_cache = False
    return config


def create_model(name: str, config: Any) -> nn.Module:
    """Create a float32 model with the default initialization of transformers, drawn from torch's global RNG.

    Raises:
        InputError: If the configuration values are inconsistent.
    """
    try:
        model: nn.Module = _import_transformers().AutoModelForCausalLM.from_config(config, dtype=torch.float32)
    except Exception as error:  # model code may raise anything
        raise InputError(
            f"workload.config: cannot build {name!r} from this configuration: {_one_line(error)}; expected consistent "
            "values"
        ) from error
    return model.train()


def create_meta_model(name: str, config: Any) -> nn.Module:
    """Create a model on the meta device, adjusted so that its forward pass runs there; see :func:`create_model`."""
    # Without a KV cache, transformers reads the position IDs to detect packed sequences, which fails on meta tensors.
    config.use_cache = True
    with torch.device("meta"):
        model = create_model(name, config)
    # Drop the KV cache from the output; otherwise it would count as live memory.
    model.register_forward_hook(lambda _, given, output: type(output)(logits=output.logits))
    return model


def load_pretrained(name: str, revision: str, config: Any) -> nn.Module:
    """Load a model with its pretrained weights, in float32.

    Raises:
        InputError: If the weights are missing or unreachable, or their shapes do not match the configuration.
    """
    loading = _import_transformers().AutoModelForCausalLM.from_pretrained
    model: nn.Module = _load(loading, name, revision, config=config, dtype=torch.float32)
    return model.train()


def load_tokenizer(name: str, revision: str) -> Callable[[str], npt.NDArray[np.int32]]:
    """Return a function that tokenizes a string with the model's tokenizer, without adding special tokens.

    Raises:
        InputError: If the tokenizer cannot be loaded.
    """
    tokenizer = _load(_import_transformers().AutoTokenizer.from_pretrained, name, revision)

    def cut(text: str) -> npt.NDArray[np.int32]:
        pieces = (text[start : start + _CHUNK_CHARS] for start in range(0, len(text), _CHUNK_CHARS))
        chunk_ids = [tokenizer(piece, add_special_tokens=False, verbose=False)["input_ids"] for piece in pieces]
        return np.concatenate([np.asarray(ids, np.int32) for ids in chunk_ids])

    return cut


def _load(loading: Callable[..., Any], name: str, revision: str, **more: Any) -> Any:
    """Call a ``from_pretrained``-style loader with remote code disabled, and re-raise failures as InputError."""
    try:
        return loading(name, revision=revision, trust_remote_code=False, **more)
    except Exception as error:  # OSError for missing files, but any type for corrupt ones
        expected = (
            "a folder written by save_pretrained"
            if name.startswith("/")
            else (
                "a model on huggingface.co that is reachable or already cached; to work offline, run `hf download "
                f"{name} --local-dir mine` on another machine and use ./mine as the model"
            )
        )
        raise InputError(
            f"got the model {name!r}, which cannot be loaded: {_one_line(error)}; expected {expected}"
        ) from error


def _one_line(error: Exception) -> str:
    """Return the error message collapsed to a single line."""
    return " ".join(str(error).split()).removesuffix(".") or type(error).__name__


def _import_transformers() -> ModuleType:
    try:
        import transformers
        from transformers.utils import logging
    except ImportError as error:
        raise InputError(
            f"got workload 'transformers', but the package {error.name or 'transformers'} is not installed; expected "
            f"the extra 'transformers': {format_install_command('transformers')}"
        ) from error
    logging.disable_progress_bar()
    library: ModuleType = transformers
    return library
