"""The settings of ``simdist launch``, which take the place of a scenario. This module does not import PyTorch."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

from pydantic import Field, field_validator, model_validator

from simdist._src.base.files.folder_format import dump_settings
from simdist._src.base.settings import Coerced, NonNegativeInt, PositiveInt, Settings
from simdist._src.engines.settings import EngineSettings
from simdist._src.runs.scenario.loss_settings import LossSettings
from simdist._src.runs.scenario.names import FolderName, Label
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.timing_config import (
    OVERLAP,
    Conditions,
    MeshSettings,
    OverlapSetting,
    check_overlap_source,
)
from simdist._src.runs.scenario.validation_errors import validate_settings
from simdist._src.runs.storage.step_columns import RESERVED_COLUMNS

#: The operations that ``--wire`` can encode.
ENCODED_OPS = ("all_reduce", "all_gather", "reduce_scatter", "all_to_all", "broadcast", "send")


class ScriptSettings(Settings):
    """The ``torch.distributed`` script that ``simdist launch`` runs, and how it is observed.

    Attributes:
        script: path of the Python file, or the name of a module.
        args: the script's command-line arguments.
        module: whether ``script`` names a module, as with ``python -m``.
        directory: the script's working directory.
        workers_per_node: the value of ``LOCAL_WORLD_SIZE``; null puts all ranks on one node. It affects only the
            environment variables, and the ``network`` decides which ranks share a link. ``--nnodes`` sets both.
        wire: the codec for each operation that is to be encoded: all_reduce, all_gather, reduce_scatter, all_to_all,
            broadcast or send. It applies to floating-point tensors, and not to reductions other than sums and means.
        wire_min_elements: tensors with fewer elements per rank, such as losses and norms, are never encoded.
        loss_pattern: a regular expression that finds losses in the script's output. Its first group is the training
            loss, unless it has named groups such as ``loss`` and ``val_loss``.
        cuda_available: what ``torch.cuda.is_available()`` tells the script, which runs on the CPU either way. With
            false, tensors report the CPU, and a script that has a CPU fallback takes it.
        compute: where compute time comes from: ``flops`` counts them and divides by the speed of ``compute.device``;
            ``measured`` takes the CPU time of each rank's main thread, which is not reproducible.
        spawn: whether the script may start its own ranks, as with ``torch.multiprocessing.spawn``. It then runs alone
            until it does so or calls ``init_process_group`` itself. Null looks for such calls in the script's file.
        max_steps: the number of steps after which the script is ended, as by ``sys.exit()``. Null lets it finish.
        shapes_only: whether the script runs on tensors without data, and on as few ranks as stand for all.
        fast_forward: with ``shapes_only``, whether equal forward and backward passes are replayed instead of run.
        ranks: with ``shapes_only``, further ranks to run, or ``all``.
        tokens_per_step: the script's global batch, for a curve in ``losses`` that counts tokens.
    """

    script: str
    args: tuple[str, ...] = ()
    module: bool = False
    directory: str = "."
    workers_per_node: PositiveInt | None = None
    wire: dict[str, str] = Field(default_factory=dict)
    wire_min_elements: NonNegativeInt = 256
    loss_pattern: str | None = None
    cuda_available: bool = True
    compute: Literal["flops", "measured"] = "flops"
    spawn: bool | None = None
    max_steps: PositiveInt | None = None
    shapes_only: bool = False
    fast_forward: bool = True
    ranks: tuple[NonNegativeInt, ...] | Literal["all"] = ()
    tokens_per_step: PositiveInt | None = None

    @field_validator("args", mode="before")
    @classmethod
    def _check_args(cls, value: object) -> object:
        """Reject other types without quoting the value, which may be a secret."""
        if not isinstance(value, list | tuple):
            raise ValueError(f"got a {type(value).__name__}; expected a list of strings")
        for index, word in enumerate(value):
            if not isinstance(word, str):
                raise ValueError(f"got a value of type {type(word).__name__} at index {index}; expected it in quotes")
        return value

    @field_validator("wire")
    @classmethod
    def _check_wire(cls, value: dict[str, str]) -> dict[str, str]:
        for op in value:
            if op not in ENCODED_OPS:
                raise ValueError(f"got the operation {op!r}; expected one of {', '.join(ENCODED_OPS)}")
        for op, codec in value.items():
            if _has_variable_length(codec) and op != "send":
                raise ValueError(
                    f"got {codec!r} for {op}, but its size depends on the data and a script's collectives have fixed "
                    "sizes; expected a codec such as 'topk', or this one for 'send' only"
                )
        return value

    @field_validator("loss_pattern")
    @classmethod
    def _check_pattern(cls, value: str | None) -> str | None:
        if value is None:
            return value
        try:
            pattern = re.compile(value)
        except re.error as error:
            raise ValueError(f"got {value!r} ({error}); expected a regular expression") from None
        if not pattern.groups:
            raise ValueError(f"got {value!r}; expected a group around the number, as in 'loss ([\\w.+-]+)'")
        if reserved := sorted(RESERVED_COLUMNS & pattern.groupindex.keys()):
            raise ValueError(f"got the group {reserved[0]!r}, a column that simdist fills; expected another name")
        return value


class LaunchSettings(Conditions):
    """The configuration of a launched script, as stored in its ``scenario.yaml``. ``mesh.replicas`` counts its ranks.

    Attributes:
        name: name of the run and of its folder under ``runs/``.
        label: name of the method in tables and figures.
        seed: seeds each rank's global random generators differently, until the script seeds them itself.
        launch: the script and how it is observed.
        overlap: the policy for overlapping communication with computation.
        engine: where the ranks run: ``inline`` on this machine, or on ``ray``.
        losses: with ``launch.shapes_only``, a measured loss curve over which the script's steps are repeated.
    """

    name: FolderName = "launch"
    label: Label | None = None
    seed: NonNegativeInt = 0
    launch: ScriptSettings
    overlap: OverlapSetting = Field(default_factory=lambda: OVERLAP.instantiate("streams"))
    engine: EngineSettings = Field(default_factory=EngineSettings)
    losses: Coerced[LossSettings] | None = None

    @model_validator(mode="after")
    def _check_shapes_only(self) -> LaunchSettings:
        script = self.launch
        if script.tokens_per_step and not self.losses:
            raise ValueError(f"launch.tokens_per_step: got {script.tokens_per_step}; expected it only with --losses")
        if not script.shapes_only:
            for key, given in (("losses", self.losses and self.losses.file), ("launch.ranks", script.ranks)):
                if given:
                    raise ValueError(f"{key}: got {given!r}, but all ranks train for real; expected --shapes-only")
            return self
        if script.ranks != "all" and max(script.ranks, default=0) >= self.workers:
            raise ValueError(f"launch.ranks: got {max(script.ranks)}; expected ranks below {self.workers}, or 'all'")
        codec = script.wire.get("send")
        conflicts = (
            ("launch.compute", script.compute, script.compute != "flops", "'flops'"),
            ("launch.loss_pattern", script.loss_pattern, script.loss_pattern is not None, "a curve from --losses"),
            ("launch.wire.send", codec, codec and _has_variable_length(codec), "a codec with a fixed size"),
            ("engine.name", self.engine.name, self.engine.name == "ray", "'inline'"),
            ("engine.threads", self.engine.threads, (self.engine.threads or 1) > 1, "1"),
        )
        for key, value, is_wrong, expected in conflicts:
            if is_wrong:
                raise ValueError(f"{key}: got {value!r}, but --shapes-only computes no values; expected {expected}")
        return self

    @model_validator(mode="after")
    def _check_sections(self) -> LaunchSettings:
        check_overlap_source(self.overlap, launched=True)
        if self.mesh.model_copy(update={"workers": None}) != MeshSettings(replicas=self.mesh.replicas):
            raise ValueError(
                "mesh: got more than replicas; expected only the number of ranks: the script forms its mesh"
            )
        if self.workers % (per_node := self.launch.workers_per_node or 1):
            raise ValueError(
                f"launch.workers_per_node: got {per_node}; expected a divisor of the {self.workers} workers"
            )
        self.engine.check_actor_count(self.workers, f"{self.workers} workers")
        engine: dict[str, Any] = self.engine.model_dump(exclude_defaults=True, exclude=_ENGINE_KEYS)
        if self.engine.block == "inline":
            del engine["block"]
        for key, value in ({"name": "stacked"} if self.engine.name == "stacked" else engine).items():
            raise ValueError(
                f"engine.{key}: got {value!r}, which does not apply to a launched script; expected the name "
                "'inline' or 'ray', and at most threads, actors, workers_per_actor and ports"
            )
        return self

    def to_yaml(self) -> str:
        """Return the contents of ``scenario.yaml``."""
        data = self.to_dict()
        return dump_settings({key: data[key] for key in ("name", "label", "seed", "launch", *data)})


_ENGINE_KEYS = {"name", "threads", "actors", "workers_per_actor", "ports"}


def _has_variable_length(codec: str) -> bool:
    from simdist._src.worker.codecs import VariableLengthCodec  # Imported lazily: it loads torch.
    from simdist._src.worker.codecs.config import get_cached_codec

    return isinstance(get_cached_codec(codec), VariableLengthCodec)


def configure_launch(section: Mapping[str, Any], workers: int, changes: Mapping[str, Any]) -> LaunchSettings:
    """Return the settings that run a script from the current directory, with overrides by dotted key.

    Args:
        section: the fields of :class:`ScriptSettings`.

    Raises:
        InputError: if a key is unknown or a value is invalid.
    """
    script = section["script"] if section.get("module") else Path(section["script"]).stem
    name = re.sub(r"[^\w.+-]+", "-", script).strip(".-") or "launch"
    if section.get("loss_pattern") and any(key.partition(".")[0] == "losses" for key in changes):
        changes, section = {**changes, "losses.pattern": section["loss_pattern"]}, {**section, "loss_pattern": None}
    data = {"name": name, "launch": {"directory": str(Path.cwd()), **section}, "mesh": {"replicas": workers}}
    return override(validate_settings(LaunchSettings, data), changes)
