"""Numerics revisions: numbered changes to simdist that make the same run config (scenario) give different losses.

``environment.json`` stores the revision of a run's first step as ``numerics_revision``, and the steps at which it was
resumed under another as ``numerics_changes``. To add a revision, append to ``CORRECTIONS``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from simdist.files.folder_format import infer_format

_EXACT = (None, "fp32", "fp64")
_ROBUST = ("median", "trimmed_mean", "mean_around_median", "krum", "geometric_median", "centred_clipping", "nnm")
_COLUMN_NORMALIZED = ("dion", "adadion_v1", "adadion_v2", "adadion_v3")


class NumericsWarning(UserWarning):
    """Warning that stored results come from a simdist version that computes different losses for the same config."""


class Correction(NamedTuple):
    """A code change that alters losses: the revision that introduced it, and a test for the configs it can affect."""

    revision: int
    description: str
    affects: Callable[[Mapping[str, Any]], bool]


def _iter_sections(data: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    """Yield all nested mappings of a config, since optimizers also occur inside schedules and other optimizers."""
    for value in data.values():
        if isinstance(value, Mapping):
            yield value
            yield from _iter_sections(value)


def _get_setting(scenario: Mapping[str, Any], section: str, key: str = "name") -> Any:
    return values.get(key) if isinstance(values := scenario.get(section), Mapping) else None


def _get_shard_codec(scenario: Mapping[str, Any], payload: str) -> Any:
    """Return the configured codec for a kind of ``payload`` sent between shards, or None without sharding."""
    mesh = scenario.get("mesh")
    return _get_setting(scenario, "wire", payload) if isinstance(mesh, Mapping) and mesh.get("shards") != 1 else None


def _orthonormalizes_in_low_precision(scenario: Mapping[str, Any]) -> bool:
    for optimizer in _iter_sections(scenario):
        factor = optimizer.get("right_factor")
        if factor in (None, "colnorm", "qr_raw"):
            continue
        # Cholesky-QR sends Gram matrices. The codec of factors matters only where the matrix itself is gathered.
        gathers = factor == "exact_svd" or optimizer.get("orthonormalization") == "all_to_all"
        payloads = ["factors" if gathers else "statistics"]
        if optimizer.get("gram_passes") == "auto":
            payloads.append("factors")
        if scenario.get("dtype") == "bfloat16" or any(_get_shard_codec(scenario, p) not in _EXACT for p in payloads):
            return True
    return False


def _uses_svd(scenario: Mapping[str, Any]) -> bool:
    return scenario.get("dtype") != "float64" and any(
        section.get("kernel") == "svd" or section.get("name") == "numuon" for section in _iter_sections(scenario)
    )


def _sends_norms_in_narrow_range(scenario: Mapping[str, Any]) -> bool:
    return _get_shard_codec(scenario, "statistics") not in (*_EXACT, "bf16") and any(
        section.get("name") in _COLUMN_NORMALIZED
        or section.get("right_factor") == "colnorm"
        or (section.get("name") in ("normuon", "dion3") and section.get("rescale") == "exact")
        or (section.get("name"), section.get("variant")) == ("normuon", "paper")
        for section in _iter_sections(scenario)
    )


def _adapts_model(scenario: Mapping[str, Any]) -> bool:
    return _get_setting(scenario, "workload") == "transformers" or bool(_get_setting(scenario, "workload", "split"))


def _stacks_workers(scenario: Mapping[str, Any]) -> bool:
    engine = scenario.get("engine")
    return isinstance(engine, Mapping) and engine.get("block" if engine.get("name") == "ray" else "name") == "stacked"


def _pools_blocks(scenario: Mapping[str, Any]) -> bool:
    # The schedule `sparseloco` is skipped in favor of its `compression` section, which may name another method.
    return any(
        section.get("name") in ("demo", "sparseloco")
        and "compression" not in section
        and section.get("pool_blocks", True)
        for section in _iter_sections(scenario)
    )


def _constrains_to_subspace(scenario: Mapping[str, Any]) -> bool:
    return bool(_get_setting(scenario, "schedule") == "subspace")


def _may_have_buffers(scenario: Mapping[str, Any]) -> bool:
    return _get_setting(scenario, "workload") not in ("teacher", "digits", "decoder", "byte_gpt")


def _stacks_own_task(scenario: Mapping[str, Any]) -> bool:
    adapted = _get_setting(scenario, "workload") in ("module", "transformers")
    return _stacks_workers(scenario) and _may_have_buffers(scenario) and not adapted


def _aggregates_buffers(scenario: Mapping[str, Any]) -> bool:
    robust = any(section.get("name") in _ROBUST or section.get("aggregator") for section in _iter_sections(scenario))
    return robust and _may_have_buffers(scenario) and _get_setting(scenario, "schedule") != "every_step"


def _times_buffers(scenario: Mapping[str, Any]) -> bool:
    timed = _get_setting(scenario, "schedule") in ("async_server", "async_local_sgd", "gradient_coding")
    return timed and _may_have_buffers(scenario)


def _may_have_records(scenario: Mapping[str, Any]) -> bool:
    return _get_setting(scenario, "workload") == "transformers" and ":" in scenario["workload"].get("corpus", "")


def _trains_module(scenario: Mapping[str, Any]) -> bool:
    return bool(_get_setting(scenario, "workload") == "module")


def _sends_padding(mesh: Mapping[str, Any]) -> bool:
    return bool(mesh.get("send_padding", mesh.get("matrix_batches")))


def _encodes_padded_stacks(scenario: Mapping[str, Any]) -> bool:
    mesh = scenario.get("mesh")
    if not isinstance(mesh, Mapping) or mesh.get("replicas") == 1 or _sends_padding(mesh):
        return False
    is_lossy = _get_setting(scenario, "wire", "factors") not in _EXACT
    return any("auxiliary" in one and (is_lossy or one.get("factor_codec")) for one in _iter_sections(scenario))


def _encodes_padded_shards(scenario: Mapping[str, Any]) -> bool:
    # Casts round each element alike, wherever it is in a message.
    codecs = (_get_shard_codec(scenario, payload) for payload in ("factors", "statistics"))
    if all(codec in (*_EXACT, "bf16", "fp16") for codec in codecs):
        return False
    return not _sends_padding(scenario["mesh"]) and any("auxiliary" in one for one in _iter_sections(scenario))


def _sets_exchange_in_stages(scenario: Mapping[str, Any]) -> bool:
    mesh = scenario.get("mesh")
    if not isinstance(mesh, Mapping) or 1 in (mesh.get("replicas"), mesh.get("stages", 1)):
        return False
    return bool(mesh.get("one_hop") or mesh.get("send_padding", mesh.get("matrix_batches") == "owners"))


def _uses_muon_bp(scenario: Mapping[str, Any]) -> bool:
    return any(one.get("name") == "muon_bp" and one.get("form") == "owner" for one in _iter_sections(scenario))


def _restarts_aggregation(scenario: Mapping[str, Any]) -> bool:
    sections = list(_iter_sections(scenario))
    regroups = any(one.get("name") == "noloco" or one.get("membership") for one in sections)
    has_momentum = any(one.get("name") in (*_ROBUST, "majority_vote") and one.get("beta") for one in sections)
    return (regroups and has_momentum) or any(one.get("alternate") for one in sections)


def _widens_module_output(scenario: Mapping[str, Any]) -> bool:
    return _trains_module(scenario) and any(one.get("output_dtype") for one in _iter_sections(scenario))


def _stacks_byte_gpt_on_gpu(scenario: Mapping[str, Any]) -> bool:
    is_stacked = _stacks_workers(scenario) or bool(scenario.get("privacy"))
    is_on_gpu = (scenario.get("engine") or {}).get("device", "cpu") != "cpu"
    return is_stacked and is_on_gpu and _get_setting(scenario, "workload") == "byte_gpt"


CORRECTIONS = (
    Correction(2, "batch order, validation windows and the timing model changed", lambda scenario: True),
    Correction(3, "Orth-Dion keeps its rank in low precision", _orthonormalizes_in_low_precision),
    Correction(3, "SVD-based updates keep small singular values", _uses_svd),
    Correction(3, "norms sent as fp16 or quantized statistics stay in range", _sends_norms_in_narrow_range),
    Correction(3, "transformers models use their own loss, and fused weights split by layout", _adapts_model),
    Correction(3, "stacked workers use other kernels, which round differently", _stacks_workers),
    Correction(4, "SparseLoCo and DeMo keep their density in small blocks", _pools_blocks),
    Correction(4, "subspace compression leaves the last stage at full rank", _constrains_to_subspace),
    Correction(4, "robust aggregation covers model buffers", _aggregates_buffers),
    Correction(4, "model buffers take time to send, which can reorder a server's messages", _times_buffers),
    Correction(4, "stacked workers whose batches are views of a dataset share a pass", _stacks_own_task),
    Correction(5, "fine-tuning records are labeled by their turns, and their losses are per token", _may_have_records),
    Correction(5, "a module's validation loss is per label and includes a partial batch", _trains_module),
    Correction(6, "replicas encode their factors without the matrices that pad a stack", _encodes_padded_stacks),
    Correction(7, "mesh.one_hop and mesh.send_padding apply to pipeline stages", _sets_exchange_in_stages),
    Correction(7, "MuonBP's block steps skip padding, which can round differently on several threads", _uses_muon_bp),
    Correction(7, "regrouping keeps momenta, and alternating PowerSGD redraws a lost factor", _restarts_aggregation),
    Correction(7, "floating-point targets have the precision of the module's output", _widens_module_output),
    Correction(8, "shards encode their factors without the matrices that pad a stack", _encodes_padded_shards),
    Correction(8, "byte_gpt's batched passes use fused kernels on a GPU too", _stacks_byte_gpt_on_gpu),
    Correction(
        9, "a module's thawed layers train, and a head on a cached backbone starts alike on Ray", _trains_module
    ),
)
NUMERICS_REVISION = CORRECTIONS[-1].revision


def infer_initial_revision(environment: Mapping[str, Any]) -> int:
    """Return the version of simdist's numerics that a run began with, given its ``environment.json`` contents.

    Old folders do not store it; there it equals the folder's format version.
    """
    return int(environment.get("numerics_revision", infer_format(environment)))


def infer_revision(environment: Mapping[str, Any]) -> int:
    """Return the version of simdist's numerics that computed a run's latest steps, given its ``environment.json``."""
    changes = environment.get("numerics_changes")
    return int(changes[-1]["revision"]) if changes else infer_initial_revision(environment)


def list_corrections(scenario: Mapping[str, Any], since: int, until: int = NUMERICS_REVISION) -> list[str]:
    """Describe the code changes between revisions ``since`` and ``until`` that can alter this scenario's losses."""
    low, high = sorted((since, until))
    found = [one.description for one in CORRECTIONS if low < one.revision <= high and one.affects(scenario)]
    if high > max(low, NUMERICS_REVISION):
        found.append("a newer simdist made changes that this one does not know")
    return found


def record_revision(
    environment: Mapping[str, Any], scenario: Mapping[str, Any], after_step: int
) -> tuple[dict[str, Any], list[str]]:
    """Return a run's ``environment.json`` contents updated with the current version of simdist's numerics.

    Also return a list of warnings, which is empty unless the run used another version that gives different losses.

    Args:
        after_step: the step of the checkpoint, or 0 if the run starts from the beginning.
    """
    updated = dict(environment)
    warned = infer_revision(environment) == NUMERICS_REVISION
    changes = [one for one in updated.pop("numerics_changes", []) if one["after_step"] < after_step]
    previous = infer_revision({**updated, "numerics_changes": changes})
    corrections = list_corrections(scenario, previous)
    if corrections and after_step:
        changes.append({"after_step": after_step, "revision": NUMERICS_REVISION})
    if changes:
        updated |= {"numerics_revision": infer_initial_revision(environment), "numerics_changes": changes}
    else:
        updated["numerics_revision"] = NUMERICS_REVISION
    if warned or not corrections:
        return updated, []
    warning = (
        f"this run used numerics revision {previous} and continues with revision {NUMERICS_REVISION} "
        f"({'; '.join(corrections)}). Losses from step {after_step + 1} on can differ from an uninterrupted run's"
    )
    return updated, [warning]
