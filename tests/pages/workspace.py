"""The working directory for documentation examples: scenarios shortened to two steps, and sample user files."""

from __future__ import annotations

import re
from pathlib import Path

import networkx as nx

from tests.pages.blocks import ROOT, Block, blocks_of

#: Substitution that shortens runs to two steps; scenarios are otherwise unchanged.
CUT = (r"\b(steps=|steps\": )\d+", r"\g<1>2")
TEXT = "Shall I compare thee to a summer's day?\n" * 500
MODEL = """
from torch import nn, zeros

class Model(nn.Sequential):
    def example_inputs(self):
        return (zeros(4, 32),)

def make_model():
    return Model(nn.Linear(32, 64), nn.GELU(), nn.Linear(64, 8))
"""
OPTIMIZER = """
import torch

class MyOptimizer(torch.optim.SGD):
    pass
"""
CODEC = """
from typing import ClassVar
import torch
from simdist._src.worker.codecs import Cast

class Mine(Cast):
    name: ClassVar[str] = "mine"
    dtype: ClassVar[torch.dtype] = torch.float16
    levels: int = 2
"""
TOKENS = """
from simdist import Scenario
from simdist.optimizers import AdamW
from simdist.workloads import Decoder

def scenario():
    model = Decoder(width=16, depth=1, heads=2, hidden=32, vocabulary=50304, context=16, batch=2)
    return Scenario(name="mine", steps=2, workload=model, optimizer=AdamW(lr=0.01))
"""
#: Files that the documentation assumes the reader has.
BROUGHT = {
    "shakespeare.txt": TEXT,
    "gutenberg/1.txt": TEXT,
    "books/poems/1.txt": TEXT,
    "reviews.jsonl": '{"stars": 5, "review": "Shall I compare thee to a summer\'s day?"}\n' * 500,
    "dolly.jsonl": '{"instruction": "Who wrote it?", "context": "Sonnet 18", "response": "Shakespeare"}\n' * 100,
    "data/openwebtext/train.bin": "\1\0" * 4096,
    "wandb.csv": "Step,adamw - val/loss,muon - val/loss\n100,5,4\n200,4,3\n",
    "mine.py": TOKENS,
    "my_codecs.py": CODEC,
    "my_file.py": OPTIMIZER,
    "my_model.py": MODEL,
}
#: Measurements that the documentation assumes the reader has, and the recordings that stand in for them.
RECORDED = {"iperf3.txt": "iperf3_bidir.txt", "ping.txt": "ping.txt", "all_reduce.log": "nccl_2x1.txt"}
#: Maps the first key of a YAML block to the file to save it as and the settings that read that file.
SHOWN = {
    "at_size": ("at_size.yaml", []),
    "forward": ("profile.yaml", ["compute.profile=profile.yaml"]),
    "hosts": ("net.yaml", ["network={topology: file, path: net.yaml}", "mesh.shards=3"]),
    "sites": ("sites.yaml", []),
    "topk": ("codecs.yaml", ["wire.grads=topk", "compute.codec=codecs.yaml"]),
}


def key_of(block: Block) -> str:
    """Return the first key of a YAML block."""
    return block.text.partition(":")[0]


def populate(folder: Path, page: str) -> None:
    """Create the files that a page's code blocks depend on."""
    for file in (ROOT / "scenarios").rglob("*.py"):
        _write(folder / file.relative_to(ROOT), re.sub(*CUT, file.read_text(encoding="utf-8")))
    for name, text in BROUGHT.items():
        _write(folder / name, text)
    for name, recording in RECORDED.items():
        _write(folder / name, (ROOT / "tests/extras/calibration/data" / recording).read_text(encoding="utf-8"))
    for block in blocks_of(page):
        if block.language == "yaml":
            _write(folder / SHOWN[key_of(block)][0], block.text)
    network = nx.cycle_graph(30)
    nx.set_node_attributes(network, {node: {"Latitude": 50.0, "Longitude": 1.0 * node} for node in network})
    nx.write_graphml(network, folder / "Geant2012.graphml")


def _write(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text, encoding="utf-8")
