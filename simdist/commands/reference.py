"""docs/reference.md, made of the settings' own classes: ``make reference`` writes it, and a test holds it to them."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from simdist.codecs import codecs
from simdist.commands.list_command import WRITTEN, written_anew
from simdist.named_config import Kind
from simdist.registry import summary_of
from simdist.results.formats.markdown import markdown
from simdist.scenario import ATTACK, COMPRESSION, NETWORK, OPTIMIZER, OVERLAP, SCHEDULE, WORKLOAD, Scenario
from simdist.scenario.schema_docs import Key, keys_of
from simdist.timing.compute.settings import STRAGGLERS

#: what is chosen by name: title, where it stands in a scenario, kind
CHOSEN: tuple[tuple[str, str, Kind], ...] = (
    ("Workloads", "workload", WORKLOAD),
    ("Optimizers", "optimizer", OPTIMIZER),
    ("Schedules", "schedule", SCHEDULE),
    ("Networks", "network", NETWORK),
    ("Overlap", "overlap", OVERLAP),
    ("Gradient compression and robust rules", "compression.replicas` or `compression.shards", COMPRESSION),
    ("Attacks", "attack", ATTACK),
    ("Stragglers", "compute.stragglers", STRAGGLERS),
)
HEAD = """# Every key of a scenario

<!-- made by `make reference`; what stands here is written in the docstrings of the settings -->
`--set KEY=VALUE` changes any of them, a Python scenario has them as arguments, and `scenario.yaml` as they stand here.
A number names a place in a list, from 0: `--set optimizer.betas.0=0.8`.
Rates are bits a second (`100Mbit/s`), sizes bytes (`4MiB`), times seconds (`5ms`); plain numbers mean these units.
`simdist list keys` and `simdist list NAME` show the same in a terminal.
"""
#: keys, and when they have nothing to act on
IDLE = {
    "optimizer.weight_decay": "no parameter has the role `matrix`, or `weight_decay_groups` names all that have",
    "optimizer.auxiliary.weight_decay": "always: name such parameters in `weight_decay_groups`",
    "wire.factors": "neither optimizer, compression nor schedule sends anything of its own, as with plain AdamW",
    "compression.replicas": "there is one replica; and for matrices of which Dion and its like send factors",
    "compression.shards": "there is one shard",
    "mesh.reshard_after_forward": "there is one shard",
    "accumulate_sync": "`accumulate` is 1",
    "evaluation.of": "replicas do not differ, as under `every_step`",
    "schedule.outer": "the run is shorter than `schedule.every`",
    "network.bandwidth": "all workers are in one island, region or server",
    "compute.contention": "`overlap.policy` is `none`; and beside messages between two workers",
    "engine.chunk": "workers are not stacked, or the model's are differentiated one by one",
}


def reference() -> str:
    """Return the page."""
    idle = _markdown(("key", "does nothing when"), [(f"`{key}`", when) for key, when in IDLE.items()])
    common = [_table(keys_of(Scenario)), "\n## When a key does nothing\n", idle]
    return "\n".join([HEAD, *common, *_kinds(), "## Codecs\n", *_codecs()])


def _kinds() -> Iterator[str]:
    """Yield a chapter for each kind of thing: the keys that all have, then each one's own."""
    for title, where, kind in CHOSEN:
        yield f"\n## {title}\n\n`{where}`, chosen by its key `{kind.key}`.\n"
        common = keys_of(kind.base)
        if common:
            yield _table(common)
        for name, thing in kind.filled().items():
            yield f"\n### `{name}`\n\n{summary_of(thing)}\n"
            own = [key for key in keys_of(thing) if key not in common]
            if own:
                yield _table(own)


def _codecs() -> Iterator[str]:
    yield "Named where a payload's format is asked for, with settings in parentheses: `wire.grads: int8(bucket=256)`.\n"
    rows = []
    for name, thing in codecs.items():
        settings = "; ".join(f"`{key.name}={key.default}` ({key.kind}): {key.meaning}" for key in keys_of(thing))
        rows.append((f"`{name}`", summary_of(thing), settings))
    yield _markdown(("codec", "is", "settings"), rows) + "\n"


def _table(keys: Iterable[Key]) -> str:
    rows = [(f"`{key.name}`", key.kind, key.default, key.meaning) for key in keys]
    return _markdown(("key", "takes", "default", "is"), rows)


def _markdown(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Lay out a table of texts, all to the left."""
    return markdown(header, rows, align="l" * len(header), literal=False)


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(reference(), encoding="utf-8")
    WRITTEN.write_text(written_anew(), encoding="utf-8")
