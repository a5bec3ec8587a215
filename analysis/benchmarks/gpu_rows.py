"""The models, methods and meshes of the GPU benchmark."""

from __future__ import annotations

from typing import Any, NamedTuple

from analysis.benchmarks.sides.work import LR


class Model(NamedTuple):
    """The shape of a ``decoder`` and of its batch.

    Attributes:
        sequences: sequences per step, over all workers. Each worker gets at least one.
        micro: the most sequences in one pass of the plain loop.
    """

    width: int
    depth: int
    heads: int
    hidden: int
    vocabulary: int
    context: int
    sequences: int
    micro: int


MODELS = {
    "17M": Model(384, 6, 6, 1024, 8192, 512, 64, 64),
    "135M": Model(768, 12, 12, 2048, 32768, 1024, 32, 32),
    "324M": Model(768, 18, 12, 2048, 128256, 2048, 32, 8),
    "1.1M": Model(128, 4, 4, 352, 1024, 32, 64, 32),
    "tiny": Model(16, 3, 2, 32, 256, 8, 16, 8),
}
#: The steps of one round of Streaming Muon, and the timed steps of every method.
ROUND = 12
#: The sections of each method's scenario. Streaming Muon is the setting of ``simdist plan --compare``.
METHODS: dict[str, dict[str, Any]] = {
    "AdamW": {"optimizer": {"name": "adamw", "lr": LR}},
    "Muon": {"optimizer": {"name": "muon", "lr": LR}},
    "Orth-Dion": {"optimizer": {"name": "orth_dion", "lr": LR, "rank_fraction": 0.25, "form": "momentum"}},
    "Streaming Muon": {
        "optimizer": {"name": "muon", "lr": LR},
        "schedule": {"name": "streaming_diloco", "every": ROUND, "fragments": 4, "delay": ROUND // 4},
        "compression": {"replicas": {"name": "error_feedback", "codec": "minmax(bits=2)", "decay": 0.9}},
    },
}


class Row(NamedTuple):
    """One run of the benchmark.

    Attributes:
        model, method: keys of ``MODELS`` and ``METHODS``.
        actors: the number of Ray actors, or 0 for one process.
    """

    model: str
    method: str
    replicas: int
    shards: int
    actors: int = 0

    @property
    def title(self) -> str:
        actors = f", {self.actors} actors" if self.actors else ""
        return f"{self.model}, {self.method}, {self.replicas} x {self.shards}{actors}"

    @property
    def workers(self) -> int:
        return self.replicas * self.shards

    @property
    def is_local(self) -> bool:
        """Whether each replica trains its own weights."""
        return "schedule" in METHODS[self.method]

    @property
    def peer(self) -> Row:
        """The row that stands for all rows with the same plain loop."""
        return self._replace(actors=0) if self.is_local else Row(self.model, self.method, 1, self.workers)


ROWS = (
    *(Row("17M", method, 2, 4) for method in METHODS),
    Row("17M", "Orth-Dion", 8, 8),
    Row("17M", "Streaming Muon", 8, 8),
    *(Row("135M", method, 2, 4) for method in METHODS),
    Row("135M", "Orth-Dion", 1, 8),
    Row("135M", "Orth-Dion", 8, 8),
    Row("135M", "Orth-Dion", 2, 4, actors=2),
    Row("135M", "Orth-Dion", 2, 4, actors=8),
    Row("135M", "Streaming Muon", 2, 4, actors=2),
    Row("324M", "AdamW", 1, 8),
    Row("324M", "Orth-Dion", 1, 8),
    Row("324M", "Orth-Dion", 2, 4),
)
