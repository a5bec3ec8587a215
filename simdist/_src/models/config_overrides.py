"""Validation of the overrides (``workload.config``) of a Hugging Face model configuration.

transformers stores or drops unknown keys without a message, so a misspelled key would train another model.
"""

from __future__ import annotations

import copy
import re
import sys
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError, suggest

#: Keys that select kernels. Every configuration accepts them, although they are not attributes.
KERNEL_KEYS = ("attn_implementation", "experts_implementation")
#: Kernels that compute what the default ones do, but need a GPU, a compiler, another package or a download.
GPU_KERNELS = re.compile(r".*flash_attention_[234]|flex_attention|.+/.*flash.*|deepgemm|sonicmoe")
#: Keys that a configuration's constructor moves into ``rope_parameters``.
_ROPE_KEYS = ("rope_theta", "partial_rotary_factor")
#: Names of the sub-configurations of text models.
_TEXT_CONFIGS = ("text_config", "encoder", "decoder")
#: Configuration values of a byte-level model without special tokens.
_BYTES = {"vocab_size": 256, "bos_token_id": None, "eos_token_id": None, "pad_token_id": None}
#: An encoder-decoder model needs a padding and a start token. The NUL byte serves as both.
_BYTES_ENCODER_DECODER = {
    **_BYTES,
    **dict.fromkeys(("pad_token_id", "bos_token_id", "decoder_start_token_id"), 0),
    "forced_eos_token_id": None,
}


def check_keys(config: Any, changes: Mapping[str, Any], name: str, also: Collection[str], where: str = "") -> None:
    """Raise InputError if an override, or one within a sub-configuration, is not a key of ``config``.

    Args:
        name: The model's name, for the message.
        also: Further valid keys at the top level.
        where: The dotted prefix of ``config`` within the whole configuration.
    """
    for key, value in changes.items():
        if not (key in also or key in KERNEL_KEYS or hasattr(config, key)):
            nested = [f"{part}.{key}" for part in config.sub_configs if hasattr(getattr(config, part, None), key)]
            hint = f" Did you mean {nested[-1]!r}?" if nested else suggest(key, config.to_dict())
            raise InputError(
                f"workload.config: got {where + key!r}, which is not in the configuration of {name!r}; expected one of "
                f"its keys.{hint}"
            )
        part = getattr(config, key, None) if key in config.sub_configs else None
        # A sub-configuration of another model type has other keys.
        if part is not None and isinstance(value, Mapping) and value.get("model_type") in (None, part.model_type):
            check_keys(part, value, name, constructor_keys(part), f"{where}{key}.")


def constructor_keys(config: Any) -> set[str]:
    """Return the keys that take effect in a configuration's constructor, although they are not attributes.

    The constructor converts some, and the model reads optional ones such as ``head_dim`` with ``getattr``.
    """
    file = Path(str(sys.modules[type(config).__module__].__file__))
    files = (file, file.with_name(file.name.replace("configuration_", "modeling_")))
    constructor, model = (path.read_text(encoding="utf-8") if path.is_file() else "" for path in files)
    keys = set(re.findall(r'kwargs\.(?:pop|get)\("(\w+)"', constructor))
    # The same file may also hold the models of the sub-configurations, which read their own keys.
    parts = list(iter_configs(config))[1:]
    for key in re.findall(r'getattr\((?:self\.)?config, "(\w+)"', constructor + model):
        if not any(hasattr(part, key) for part in parts):
            keys.add(key)
    if type(config).__name__ == "DbrxAttentionConfig":  # the model needs it, but the class does not declare it
        keys.add("rope_theta")
    if config.is_encoder_decoder:
        keys.add("decoder_start_token_id")
    return keys | set(_ROPE_KEYS if hasattr(config, "rope_parameters") else ())


def add_byte_defaults(default: Any, changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``changes`` completed with a vocabulary of 256 bytes, for an architecture's ``default`` configuration."""
    is_encoder_decoder = changes.get("is_encoder_decoder", default.is_encoder_decoder)
    values = _BYTES_ENCODER_DECODER if is_encoder_decoder else _BYTES

    def complete(config: Any, given: Mapping[str, Any]) -> dict[str, Any]:
        return {key: value for key, value in values.items() if hasattr(config, key)} | dict(given)

    texts = [key for key in _TEXT_CONFIGS if key in default.sub_configs and getattr(default, key) is not None]
    return complete(default, changes) | {key: complete(getattr(default, key), changes.get(key) or {}) for key in texts}


def per_layer_lists(config: Any, layers: int) -> dict[str, list[str]]:
    """Return the lists of a configuration that have an entry per layer, shortened to ``layers`` entries.

    A model ignores surplus entries, but transformers refuses to save or reload a configuration that has them.
    """
    lists = {key: vars(config).get(key) for key in ("layer_types", "mlp_layer_types")}
    return {key: value[:layers] for key, value in lists.items() if isinstance(value, list)}


def copy_without_gpu_kernels(config: Any) -> Any:
    """Return a copy of a configuration in which the model's default kernels replace any of :data:`GPU_KERNELS`."""
    config = copy.deepcopy(config)
    for part, key, _ in _iter_gpu_kernels(config):
        setattr(part, f"_{key}", {"": None})  # a mapping leaves the sub-configurations' kernels as they are
    return config


def list_ignored(config: Any, *, trains: bool) -> list[str]:
    """Return notes on the values of a configuration that do not apply to a plan or, if ``trains``, to a run."""
    notes = [
        f"workload.config.{key}: {kernel!r} is simulated but not loaded; the model's default kernel computes the values"
        for _, key, kernel in (_iter_gpu_kernels(config) if trains else ())
    ]
    if any(getattr(part, "quantization_config", None) for part in iter_configs(config)):
        notes.append(
            "the model's quantization_config is ignored: memory, bytes and FLOPs are those of unquantized weights in "
            "the scenario's dtype and precision"
        )
    return list(dict.fromkeys(notes))


def _iter_gpu_kernels(config: Any) -> Iterator[tuple[Any, str, str]]:
    for part in iter_configs(config):
        for key in KERNEL_KEYS:
            if GPU_KERNELS.fullmatch(kernel := str(getattr(part, f"_{key}", None))):
                yield part, key, kernel


def iter_configs(config: Any) -> Iterator[Any]:
    """Yield a configuration and all its sub-configurations."""
    yield config
    for key in config.sub_configs:
        if (part := getattr(config, key, None)) is not None:
            yield from iter_configs(part)
