"""Loading and saving of language models and tokenizers from Hugging Face ``transformers``.

A model name is an architecture (``gpt2``), a model on huggingface.co (``distilbert/distilgpt2``) or a local folder or
configuration file (``./mine``). Only the second kind uses the network. Code shipped with a model is never executed.
"""

from __future__ import annotations

import copy
import hashlib
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch import nn

from simdist._src.base.errors import InputError, format_install_command, suggest
from simdist._src.base.settings import resolve_absolute_path
from simdist._src.models import config_overrides, config_snapshots
from simdist._src.models.data.corpus import Tokenize
from simdist._src.models.data.documents import CHUNK_CHARS, encode_documents, find_boundary_tokens, join_documents
from simdist._src.models.data.token_cache import cache_tokens
from simdist._src.models.data.token_files import Tokens
from simdist._src.models.gpu_kernels.substitution import use_gpu_kernels

#: The attribute of a configuration that undoes a tie which transformers forces. A stored run that lacks it stays tied.
SEPARATE_HEAD = "separate_head"
_TOKENIZER_REMEDY = (
    "expected workload.tokenizer: bytes, or a model or folder with a tokenizer, such as openai-community/gpt2"
)


def normalize_model_name(name: str) -> str:
    """Return the model name, with a folder path made absolute. Does not check that the model exists."""
    return resolve_absolute_path(name) if name.startswith(("/", "~", ".")) else name


def is_architecture(name: str) -> bool:
    """Return whether ``name`` is a bare model type such as ``gpt2``, as opposed to a Hub model or a local folder."""
    return "/" not in name


def is_on_hub(name: str) -> bool:
    """Return whether ``name`` is a model on huggingface.co, as opposed to an architecture or a local path."""
    return not (is_architecture(name) or Path(name).is_absolute())


def resolve_commit(name: str, revision: str) -> str | None:
    """Return the commit from which a model or tokenizer on huggingface.co loads, or None if it is out of reach."""
    if Path(name).exists():  # transformers prefers a folder of that name
        return None
    for file in ("config.json", "tokenizer_config.json", "tokenizer.json"):
        with suppress(Exception):  # huggingface_hub raises many types, and may be missing on a driver
            from huggingface_hub import hf_hub_download

            return Path(hf_hub_download(name, file, revision=revision)).parent.name  # snapshots/COMMIT/FILE
    return None


def hash_model_files(name: str, with_weights: bool) -> dict[str, str]:
    """Return the SHA-256 of a local model's configuration and perhaps its weights, by file name."""
    path = Path(name)
    patterns = ("config.json", *(("*.safetensors", "pytorch_model*.bin") if with_weights else ()))
    files = [path] if path.is_file() else [file for pattern in patterns for file in path.glob(pattern)]
    return {file.name: _hash_file(file, file.stat().st_ctime_ns) for file in files if path.is_absolute()}


@lru_cache(maxsize=256)  # every run of a sweep asks
def _hash_file(file: Path, changed_at: int) -> str:
    digest = hashlib.sha256()
    with file.open("rb") as stream:
        while chunk := stream.read(1 << 20):
            digest.update(chunk)
    return digest.hexdigest()


def load_config(name: str, revision: str, changes: Mapping[str, Any], *, on_bytes: bool) -> Any:
    """Load a model's configuration with overrides, as ``AutoConfig.for_model`` or ``from_pretrained`` does.

    Args:
        name: An architecture, which starts from its default configuration, or a Hub model or folder.
        revision: Revision of a model on huggingface.co.
        changes: Overrides, keyed by configuration attribute. A mapping updates a sub-configuration.
        on_bytes: Whether the model trains on raw bytes. An architecture then defaults to a vocabulary of 256 without
            special tokens.

    Raises:
        InputError: If transformers is not installed, the model is unknown or not a language model, or an override is
            invalid.
    """
    library = _import_transformers()
    saved = {} if is_architecture(name) else read_saved_config(name, revision)
    kind = name if is_architecture(name) else saved.get("model_type")
    if not isinstance(kind, str):
        raise InputError(
            f"workload.model: got {name!r}, which has no configuration with a model_type; expected the config.json of "
            "a transformers model, or a folder or a model on huggingface.co that has one"
        )
    if kind not in library.CONFIG_MAPPING and "auto_map" in saved:
        raise InputError(
            f"workload.model: got {name!r} of model type {kind!r}, which needs the code that comes with the model; "
            f"simdist never runs such code, so expected a model type of transformers {library.__version__}, or your "
            "own function that builds the model (FILE.py:FUNCTION)"
        )
    if kind not in library.CONFIG_MAPPING:
        type_hint = "" if kind == name else f" of model type {kind!r}"
        raise InputError(
            f"workload.model: got {name!r}{type_hint}, which is unknown to transformers {library.__version__}; "
            "expected an architecture, such as gpt2 or llama, a model on huggingface.co, such as "
            f"distilbert/distilgpt2, or a folder, such as ./mine.{suggest(str(kind), library.CONFIG_MAPPING)}"
        )
    loaded = None if is_architecture(name) else _read_config_files(library.AutoConfig.from_pretrained, name, revision)
    copied = copy.deepcopy(dict(changes))  # transformers modifies nested values
    try:
        if loaded is None:
            config = _configure_architecture(name, copied, on_bytes)
        else:
            config = _override_saved_config(name, loaded, saved, copied)
        # Reject now what transformers would refuse to save after training.
        getattr(config, "validate", lambda: None)()
    except InputError:
        raise
    except Exception as error:  # configuration validators may raise anything
        raise InputError(
            f"workload.config: got {changes}, which is invalid for {name!r}: {_one_line(error)}"
        ) from error
    return _check_trainable(name, config)


def load_stored_config(name: str, snapshot: Mapping[str, Any]) -> Any:
    """Return the configuration of a run's ``snapshot`` (:mod:`simdist._src.models.config_snapshots`).

    Raises:
        InputError: If the installed transformers cannot read it, or as :func:`load_config` does.
    """
    library = _import_transformers()
    try:
        config = config_snapshots.restore_snapshot(get_config_class(snapshot["model_type"]), snapshot)
    except Exception as error:  # configuration validators may raise anything
        raise InputError(
            f"workload.model: got {name!r}, whose configuration in the run's environment.json is invalid for "
            f"transformers {library.__version__}: {_one_line(error)}; expected the version that the run used"
        ) from error
    return _check_trainable(name, config)


def get_config_class(model_type: str) -> Any:
    """Return the configuration class of a model type. Raise KeyError if transformers has none."""
    return _import_transformers().CONFIG_MAPPING[model_type]


def _check_trainable(name: str, config: Any) -> Any:
    """Return ``config`` if its model generates text and runs only code that comes with transformers."""
    if _select_auto_class(config) is None:
        raise InputError(
            f"workload.model: got {name!r} of model type {config.model_type!r}, which does not generate text from "
            "text; expected a causal, encoder-decoder or multimodal language model, such as gpt2, t5 or llava (use "
            "workload.name: module for other models)"
        )
    for part in config_overrides.iter_configs(config):
        for key in config_overrides.KERNEL_KEYS:
            kernel = str(getattr(part, f"_{key}", None))
            # For some models, transformers replaces any name that contains "flash" by a kernel from huggingface.co.
            if ("/" in kernel or "flash" in kernel) and not config_overrides.GPU_KERNELS.fullmatch(kernel):
                raise InputError(
                    f"workload.config: got {key} {kernel!r}, which could run code from huggingface.co; expected one "
                    "that comes with transformers, such as sdpa, flash_attention_2 or grouped_mm"
                )
    return config


def get_max_positions(config: Any) -> int | None:
    """Return the longest sequence that a configuration supports, or None if it sets no limit."""
    limit = getattr(config.get_text_config(), "max_position_embeddings", None)
    return limit if isinstance(limit, int) and limit > 0 else None


def read_saved_config(name: str, revision: str) -> dict[str, Any]:
    """Return the contents of a model's configuration file, which are empty if a folder has none."""
    saved = _read_config_files(_import_transformers().PreTrainedConfig.get_config_dict, name, revision)[0]
    return saved if isinstance(saved, dict) else {}


def _read_config_files(loading: Callable[..., Any], name: str, revision: str) -> Any:
    """Call a loader of configurations. A model on huggingface.co is requested once, not for each of many plans."""
    if Path(name).is_absolute():
        return _load(loading, name, revision)
    return copy.deepcopy(_load_cached(loading, name, revision))


def _configure_architecture(name: str, changes: dict[str, Any], on_bytes: bool) -> Any:
    config_class = get_config_class(name)
    try:
        default = config_class()
    except Exception:  # a generic composite such as encoder-decoder has no defaults, and may raise anything
        default = config_class(**copy.deepcopy(changes))
    config_overrides.check_keys(default, changes, name, config_overrides.constructor_keys(default))
    # Resolve aliases, such as hidden_size for GPT-2's n_embd, so that the constructor derives other values from them.
    changes = {default.attribute_map.get(key, key): value for key, value in changes.items()}
    config = config_class(**(config_overrides.add_byte_defaults(default, changes) if on_bytes else changes))
    if config.is_encoder_decoder and getattr(config, "decoder_start_token_id", None) is None:
        config.decoder_start_token_id = config.get_text_config(decoder=True).pad_token_id  # T5's convention
    return config


def _override_saved_config(name: str, loaded: Any, saved: Mapping[str, Any], changes: dict[str, Any]) -> Any:
    config_overrides.check_keys(loaded, changes, name, saved)
    # Files from earlier versions of transformers have keys, such as rope_theta, that only the constructor reads.
    former = {key: value for key, value in changes.items() if key in saved and not hasattr(loaded, key)}
    values = copy.deepcopy({**saved, **former, "model_type": loaded.model_type})
    for key in changes.keys() & loaded.sub_configs.keys():
        if (part := getattr(loaded, key)) is not None and isinstance(changes[key], Mapping):
            # transformers rebuilds an overridden sub-configuration, which validates its per-layer lists.
            layers = changes[key].get("num_hidden_layers")
            lists = {} if layers is None else config_overrides.per_layer_lists(part, layers)
            changes[key] = {**lists, **changes[key]}
    config = type(loaded).from_dict(values, **changes)
    if hasattr(config, "num_hidden_layers"):
        config.update(config_overrides.per_layer_lists(config, config.num_hidden_layers))
    return config


def _select_auto_class(config: Any) -> Any:
    """Return the ``AutoModelFor...`` class that trains the model on text, or None if there is none."""
    library = _import_transformers()
    causal = (library.MODEL_FOR_CAUSAL_LM_MAPPING, library.AutoModelForCausalLM)
    seq2seq = (library.MODEL_FOR_SEQ_TO_SEQ_CAUSAL_LM_MAPPING, library.AutoModelForSeq2SeqLM)
    multimodal = (library.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING, library.AutoModelForImageTextToText)
    # The causal class of an encoder-decoder model such as BART is only its decoder.
    candidates = (seq2seq, causal, multimodal) if config.is_encoder_decoder else (causal, multimodal, seq2seq)
    return next((auto_class for mapping, auto_class in candidates if type(config) in mapping), None)


def create_model(name: str, config: Any) -> nn.Module:
    """Create a float32 model with the default initialization of transformers, drawn from torch's global RNG.

    Raises:
        InputError: If the configuration values are inconsistent.
    """
    try:
        model: nn.Module = _select_auto_class(config).from_config(
            config_overrides.copy_without_gpu_kernels(config), dtype=torch.float32, trust_remote_code=False
        )
    except Exception as error:  # model code may raise anything
        raise InputError(
            f"workload.config: cannot build {name!r} from this configuration: {_one_line(error)}; expected consistent "
            "values"
        ) from error
    if getattr(config, SEPARATE_HEAD, False):
        untie_head(model)
    return model.train()


def create_meta_model(name: str, config: Any) -> nn.Module:
    """Create a model on the meta device, with stand-ins for the kernels of a GPU job; see :func:`create_model`."""
    with torch.device("meta"):
        return use_gpu_kernels(create_model(name, config), config)


def ties_separate_head(name: str, revision: str, config: Any) -> bool:
    """Return whether a new model ties a head that the published one has apart, as transformers does for T5 1.1."""
    if is_architecture(name) or not getattr(config, "tie_word_embeddings", False):
        return False
    try:
        return read_saved_config(name, revision).get("tie_word_embeddings") is False
    except InputError:  # the folder of a stored run's model may be gone
        return False


def untie_head(model: Any) -> None:
    """Give a model's output head its own random weight, with the scale of the embedding that it was tied to."""
    head = model.get_output_embeddings()
    head.weight = nn.Parameter(torch.randn_like(head.weight) * head.weight.detach().std())


def load_pretrained(name: str, revision: str, config: Any) -> nn.Module:
    """Load a model with its pretrained weights, in float32.

    Raises:
        InputError: If the weights are missing or unreachable, or their shapes do not match the configuration.
    """
    loading = _select_auto_class(config).from_pretrained
    config = config_overrides.copy_without_gpu_kernels(config)
    model: nn.Module = _load(loading, name, revision, config=config, dtype=torch.float32)
    return model.train()


def load_tokenizer(name: str, revision: str, separates: bool) -> tuple[Tokenize, bool]:
    """Return a function that tokenizes documents with the model's tokenizer, and whether it marks their boundaries.

    Args:
        separates: Whether to put boundary tokens between the documents, if the tokenizer has any.

    Raises:
        InputError: If the model has no tokenizer. The function raises it if the tokenizer does not know the text.
    """
    tokenizer = open_tokenizer(name, revision)
    boundary = find_boundary_tokens(tokenizer) if separates else []

    def tokenize(texts: Sequence[str]) -> Tokens:
        documents = encode_documents(tokenizer, texts)
        total = sum(map(len, documents))
        unknown = sum(np.count_nonzero(tokens == tokenizer.unk_token_id) for tokens in documents)
        # GPT-2's unknown token is also its separator, which a text may contain.
        if 2 * unknown > total and not any(tokenizer.unk_token in text for text in texts):
            raise InputError(
                f"got the tokenizer of {name!r}, which turns {unknown / total:.0%} of the corpus into "
                f"{tokenizer.unk_token}; {_TOKENIZER_REMEDY}"
            )
        return join_documents(documents, boundary)

    version = f"{_import_transformers().__version__}/{CHUNK_CHARS}/{boundary}"
    return cache_tokens(tokenize, tokenizer, version), bool(boundary)


def open_tokenizer(name: str, revision: str) -> Any:
    """Return a model's tokenizer. Raise InputError if it has none."""
    try:
        tokenizer = _load(_import_transformers().AutoTokenizer.from_pretrained, name, revision)
    except InputError as error:
        reason = _one_line(error.__cause__ or error)
        raise InputError(f"got {name!r}, whose tokenizer cannot be loaded: {reason}; {_TOKENIZER_REMEDY}") from error
    # Without tokenizer files, transformers returns a placeholder that has only special tokens and perhaps a space.
    if len(tokenizer.get_vocab().keys() - {*tokenizer.all_special_tokens, *tokenizer.get_added_vocab()}) < 2:
        raise InputError(f"got {name!r}, which has no tokenizer; {_TOKENIZER_REMEDY}")
    return tokenizer


def save_byte_tokenizer(folder: Path) -> None:
    """Write a tokenizer whose token IDs are the UTF-8 bytes of the text to ``folder``."""
    create_byte_tokenizer().save_pretrained(folder)


def create_byte_tokenizer() -> Any:
    """Return a tokenizer whose token IDs are the UTF-8 bytes of the text."""
    import tokenizers
    from transformers.convert_slow_tokenizer import bytes_to_unicode

    vocabulary = {character: byte for byte, character in bytes_to_unicode().items()}
    backend = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, []))
    backend.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    backend.decoder = tokenizers.decoders.ByteLevel()
    return _import_transformers().PreTrainedTokenizerFast(tokenizer_object=backend)


def save_config(model: Any, folder: Path) -> None:
    """Write the configuration files that ``from_pretrained`` reads, if ``model`` is a model of transformers."""
    library = sys.modules.get("transformers.modeling_utils")
    if library is None or not isinstance(model, library.PreTrainedModel):
        return
    config = copy.deepcopy(model.config)
    config.architectures = [type(model).__name__]
    for part in config_overrides.iter_configs(config):
        part.dtype = model.dtype
    # Unlike save_pretrained, this does not reject values that the model was loaded and trained with.
    config.to_json_file(folder / "config.json")
    if model.can_generate():
        model.generation_config.to_json_file(folder / "generation_config.json")


def _load(loading: Callable[..., Any], name: str, revision: str, **more: Any) -> Any:
    """Call a ``from_pretrained``-style loader with remote code disabled, and re-raise failures as InputError."""
    try:
        return loading(name, revision=revision, trust_remote_code=False, **more)
    except Exception as error:  # OSError for missing files, but any type for corrupt ones
        raise InputError(f"got the model {name!r}, which {_explain_load_error(name, error)}") from error


_load_cached = lru_cache(maxsize=16)(_load)


def _explain_load_error(name: str, error: Exception) -> str:
    """Return why a model cannot be loaded and what to do, as the end of a sentence about the model."""
    if name.startswith("/"):
        return f"cannot be loaded: {_one_line(error)}; expected a folder or config.json written by save_pretrained"
    # transformers wraps the errors of huggingface_hub in OSError.
    cause = type(error.__cause__).__name__
    if cause == "GatedRepoError":
        return f"is gated; expected access to it: accept its terms at huggingface.co/{name} and run `hf auth login`"
    if cause == "RepositoryNotFoundError":
        return (
            "is neither a local path nor a public model on huggingface.co; expected owner/name as on the model's page, "
            "after `hf auth login` if it is private"
        )
    return (
        f"cannot be loaded: {_one_line(error)}; expected a model on huggingface.co that is reachable or already "
        f"cached; to work offline, run `hf download {name} --local-dir mine` on another machine and use ./mine as "
        "the model"
    )


def _one_line(error: BaseException) -> str:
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
