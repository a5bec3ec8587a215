"""Generated data, tokenizers and weights for the launched repositories. Only their sizes affect a launch."""

from __future__ import annotations

import importlib
import json
import math
import pickle
import re
from pathlib import Path

import numpy as np
import pandas as pd
import torch
from PIL import Image

#: GPT-2's end of text, and the mean length of FineWeb's documents in its tokens.
_END_OF_TEXT = 50256
_DOCUMENT_TOKENS = 700
_TOKENS = 2**25


def _draw_tokens() -> np.ndarray:
    generator = np.random.default_rng(0)
    tokens = generator.integers(_END_OF_TEXT, size=_TOKENS, dtype=np.uint16)
    tokens[generator.random(_TOKENS) < 1 / _DOCUMENT_TOKENS] = _END_OF_TEXT
    return tokens


def _write(file: Path, content: bytes) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content)


def prepare_speedrun(folder: Path) -> None:
    """Write the script at the start of a log of modded-nanogpt as ``record.py``, with FineWeb's file format."""
    log = min(folder.glob("*.txt")).read_text(encoding="utf-8")
    script = next(part for part in re.split(r"(?m)^={80,}\n", log) if part)
    # One record validates on hundreds of batches, and another has quotes in an f-string that need Python 3.12.
    script = script.replace("val_tokens : int = 10403840", "val_tokens : int = 163840")
    script = script.replace('("filename", "Unknown")', "('filename', 'Unknown')")
    _write(folder / "record.py", script.encode())
    header = np.zeros(256, np.int32)
    header[:3] = 20240520, 1, _TOKENS
    for name in ("train_000001", "val_000000"):
        _write(folder / f"data/fineweb10B/fineweb_{name}.bin", header.tobytes() + _draw_tokens().tobytes())


def prepare_nanogpt(folder: Path) -> None:
    """Write OpenWebText's two files."""
    for name in ("train", "val"):
        _write(folder / f"data/openwebtext/{name}.bin", _draw_tokens().tobytes())


def prepare_nanochat(folder: Path) -> None:
    """Write a tokenizer of the default size and two shards of text to ``base``."""
    size = 2**15
    words = [bytes([byte]) for byte in range(256)] + [number.to_bytes(2, "big") for number in range(size - 257)]
    ranks = {word: rank for rank, word in enumerate(words)}
    build = importlib.import_module("tiktoken").Encoding
    encoding = build("generated", pat_str=r"\S+|\s", mergeable_ranks=ranks, special_tokens={"<|bos|>": size - 1})
    _write(folder / "base/tokenizer/tokenizer.pkl", pickle.dumps(encoding))
    torch.save(torch.ones(size, dtype=torch.int32), folder / "base/tokenizer/token_bytes.pt")
    (shards := folder / "base/base_data_climbmix").mkdir()
    for number in range(2):
        text = pd.DataFrame({"text": ["a " * (_DOCUMENT_TOKENS // 2)] * 2048})
        text.to_parquet(shards / f"shard_{number:05}.parquet", row_group_size=128)


def prepare_picotron(folder: Path) -> None:
    """Write the configuration of the README's first example, and SmolLM-1.7B's shapes as a file without data."""
    width = 2048
    depth = 15
    model = {"model_type": "llama", "hidden_size": width, "intermediate_size": 4 * width, "vocab_size": 49152}
    tokenizer = {"version": "1.0", "pre_tokenizer": {"type": "Whitespace"}, "added_tokens": []}
    words = {"type": "WordLevel", "vocab": {"a": 0}, "unk_token": "a"}
    config = json.loads((folder / "template/base_config.json").read_text(encoding="utf-8"))
    config["distributed"] |= {"dp_size": 8}
    config["model"] |= {"name": "model", "num_hidden_layers": depth, "num_attention_heads": 32}
    config["model"] |= {"num_key_value_heads": 32}
    config["training"] |= {"micro_batch_size": 4, "gradient_accumulation_steps": 32, "num_samples": None}
    config["dataset"] |= {"name": "text"}
    files = {
        "config.json": config,
        "model/config.json": model,
        "hf_model/model/config.json": model,
        "model/tokenizer.json": {**tokenizer, "model": words},
        "model/tokenizer_config.json": {"tokenizer_class": "PreTrainedTokenizerFast"},
    }
    for name, content in files.items():
        _write(folder / name, json.dumps(content).encode())
    _write(folder / "text/train.jsonl", (json.dumps({"text": "a " * 20000}) + "\n").encode() * 64)
    block = {f"self_attn.{name}_proj": [width, width] for name in "qkvo"}
    block |= {"mlp.gate_proj": [4 * width, width], "mlp.up_proj": [4 * width, width]}
    block |= {"mlp.down_proj": [width, 4 * width], "input_layernorm": [width], "post_attention_layernorm": [width]}
    shapes = {f"layers.{index}.{name}": shape for index in range(depth) for name, shape in block.items()}
    shapes |= {"embed_tokens": [49152, width], "norm": [width]}
    weights = {f"model.{name}.weight": shape for name, shape in shapes.items()}
    write_empty_weights(folder / "hf_model_safetensors/model.safetensors", weights)


def write_empty_weights(file: Path, shapes: dict[str, list[int]]) -> None:
    """Write bfloat16 zeros of the given shapes as a sparse safetensors file."""
    header = {}
    end = 0
    for name, shape in shapes.items():
        size = 2 * math.prod(shape)
        header[name] = {"dtype": "BF16", "shape": shape, "data_offsets": [end, end + size]}
        end += size
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    _write(file, len(text).to_bytes(8, "little") + text)
    with file.open("r+b") as stream:
        stream.truncate(8 + len(text) + end)


def prepare_dit(folder: Path) -> None:
    """Write a class of images, and the shapes of Stable Diffusion's autoencoder where the script looks for it."""
    (images := folder / "images/class").mkdir(parents=True)
    for number in range(1024):
        Image.new("RGB", (256, 256)).save(images / f"{number}.png")
    blocks = {"down_block_types": ["DownEncoderBlock2D"] * 4, "up_block_types": ["UpDecoderBlock2D"] * 4}
    build = importlib.import_module("diffusers").AutoencoderKL
    autoencoder = build(**blocks, block_out_channels=[128, 256, 512, 512], layers_per_block=2, sample_size=256)
    autoencoder.save_pretrained(folder / "stabilityai/sd-vae-ft-ema")
