"""Load published training runs from YAML and convert them to scenarios."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import date
from pathlib import Path
from typing import Any, NamedTuple

from simdist._src.base.files.yaml_io import parse_yaml
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.runs.scenario import Scenario

HERE = Path(__file__).parent


class Run(NamedTuple):
    """One published run.

    Attributes:
        run: label that distinguishes it within its table.
        published: ``tokens`` per second per GPU, ``seconds`` or ``milliseconds`` per step, or ``tflops`` per GPU.
        settings: ``simdist plan`` overrides for ``model``.
        memory: peak allocated GiB per GPU, or None if not published.
        reserved: peak GiB reserved by torch's allocator, or None if not published.
        not_priced: why simdist cannot predict the step time, or None if it can.
    """

    run: str
    model: str
    published: Mapping[str, float]
    settings: Mapping[str, Any]
    memory: float | None
    reserved: float | None
    not_priced: str | None

    def scenario(self, scale: float | None = None) -> Scenario:
        """Return the scenario to plan, with the given ``compute.scale``."""
        reached = {} if scale is None else {"compute.scale": scale}
        # Unless a source describes another schedule, it trained with FSDP.
        overlap = {} if {"overlap", "overlap.policy"} & self.settings.keys() else {"overlap.policy": "fsdp"}
        (found,) = build_plan_scenarios(self.model, {**overlap, **self.settings, **reached}, {}).values()
        return found


class Table(NamedTuple):
    """Runs that were published together.

    Attributes:
        source: repository, path and commit, or a URL.
        stated: the configuration as the source describes it.
        assumed: assumptions for settings that the source omits.
        parameters: the model's parameter count, if published.
        counted: FLOPs per GPU and step, by the formula behind the source's ``tflops``.
        runs: the runs, of which the first calibrates the MFU.
        software: the ``compute.software`` that the source's code or text shows, if any.
        attention_kernel: its ``compute.attention_kernel``, if that is not the usual one of its software.
    """

    title: str
    source: str
    date: date
    stated: str
    assumed: Sequence[str]
    parameters: int | None
    counted: float | None
    runs: Sequence[Run]
    software: str | None = None
    attention_kernel: str | None = None

    @property
    def repository(self) -> str:
        """The ``owner/name`` of the source, which tables from the same authors share."""
        return "/".join(self.source.partition(",")[0].removeprefix("https://github.com/").split("/")[:2])


UNITS = ("tokens", "seconds", "milliseconds", "tflops")


def tables() -> Iterator[Table]:
    """Yield the tables of all files."""
    for file in sorted(HERE.glob("*.yaml")):
        for data in parse_yaml(file.read_text("utf-8"), file.name):
            yield table_of(data)


def table_of(data: Mapping[str, Any]) -> Table:
    """Parse one table. Its rows inherit the table's settings."""
    runs = [
        Run(
            str(row["run"]),
            row.get("model", data["model"]),
            {unit: float(row[unit]) for unit in UNITS if unit in row},
            {**data.get("settings", {}), **row.get("settings", {})},
            row.get("memory"),
            row.get("reserved"),
            row.get("not_priced"),
        )
        for row in data["rows"]
    ]
    day = data["date"] if isinstance(data["date"], date) else date.fromisoformat(data["date"])
    facts = (data.get("parameters"), data.get("counted"))
    labels = (data.get("software"), data.get("attention_kernel"))
    return Table(data["table"], data["source"], day, data["stated"], data["assumed"], *facts, runs, *labels)
