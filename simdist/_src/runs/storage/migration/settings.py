"""The steps that bring stored settings to the current format, as plain data and without importing a user's code.

The settings are those of a scenario, a launch, a retiming, a sweep or a study. A step keeps what determines training.
It does not keep a former timing model, so new simulations of a stored run use the current one.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.files.folder_format import FORMAT_KEY, FORMAT_VERSION
from simdist._src.base.settings.registry import format_call, has_import_path, parse_call
from simdist._src.clock.timing.compute.profiles import read_profile
from simdist._src.runs.storage.migration.added_keys import add_missing_keys

#: Keys of ``compute`` that every release has stored, and that a hand-written file does not list together.
_STORED_COMPUTE_KEYS = frozenset({"device", "mfu", "mbu", "peak_flops", "speeds", "profile", "stragglers"})
#: The value that formats 1 to 7 stored for ``compute.mfu`` if the user gave none.
_UNSET_MFU = 0.4
_VALIDATION_BATCH = 8
#: Codecs that round each element alike, wherever it is in a message.
_CASTS = (None, "fp64", "fp32", "bf16", "fp16")
#: Format 2 trained only the decoder of the models with such a name, and later formats mark their runs.
_ENCODER_DECODERS = re.compile("bart|blenderbot|marian|opus-mt|mvp|pegasus|prophetnet", re.IGNORECASE)
_FORMER_CORPUS_SETTINGS = {"sampling": "replacement", "validation": None, "families": "all", "holdout": "end"}
#: The settings that format 9 added, by keys that a workload has always stored. A user's subclass has another name.
_FORMER_DATA_SETTINGS: tuple[tuple[set[str], dict[str, Any]], ...] = (
    ({"corpus", "validation_batches", "heads", "mlp"}, _FORMER_CORPUS_SETTINGS),
    ({"corpus", "validation_batches", "pretrained", "roles"}, _FORMER_CORPUS_SETTINGS | {"separate_documents": False}),
    ({"dataset", "validation_batches", "validation_fraction", "roles"}, {"sampling": "replacement"}),
    ({"hidden", "depth", "validation_batches", "repeat", "images"}, {"sampling": "replacement"}),
)
_H100_LIKE_DEVICES = ("h100", "h200", "cpu-core")
_REMOVED_KEYS = {"compute": ("fit",), "network": ("ideal_owners", "host_bandwidth")}


def get_section(settings: Mapping[str, Any], key: str) -> dict[str, Any]:
    """Return a section to edit in place. One that is absent or invalid is left for validation to report."""
    section = settings.get(key)
    return section if isinstance(section, dict) else {}


def keep_first_methods(settings: dict[str, Any]) -> None:
    """Keep the validation data, corpus splits and compressed matrices of format 1."""
    workload = get_section(settings, "workload")
    batches = workload.get("validation_batches")
    batch = workload.get("batch")
    if workload.get("name") in ("byte_gpt", "decoder", "digits", "module"):
        # Until `repeat` was added, validation used the training batch size.
        if "repeat" not in workload and isinstance(batches, int) and isinstance(batch, int):
            workload["validation_batches"] = -(-batches * batch // _VALIDATION_BATCH)
        if str(workload.get("corpus")).startswith("file:"):
            workload.setdefault("parts", "joined")
    optimizer = get_section(settings, "optimizer")
    if optimizer.get("name") == "normuon" and optimizer.get("kernel") == "svd":
        optimizer["coefficients"] = "jordan"  # this kernel uses none, and accepts no others
    for axis in ("replicas", "shards"):
        method = get_section(get_section(settings, "compression"), axis)
        if method.get("name") == "powersgd" and method.get("alternate") and "min_rate" in method:
            method["min_rate"] *= 2


def keep_model_layout(settings: dict[str, Any]) -> None:
    """Keep fused weights split into consecutive rows, and an encoder-decoder model without its encoder."""
    workload = get_section(settings, "workload")
    for pattern, count in get_section(workload, "split").items():
        if isinstance(count, int):
            workload["split"][pattern] = {"sizes": None, "count": count, "dim": 0, "interleaved": False}
    if workload.get("name") == "transformers" and _ENCODER_DECODERS.search(Path(str(workload.get("model"))).name):
        workload["config"] = {**get_section(workload, "config"), "is_encoder_decoder": False}


def keep_equal_batch_weights(settings: dict[str, Any]) -> None:
    """Keep the mean over micro-batches, which format 4 replaced by the mean over the labels of records."""
    workload = get_section(settings, "workload")
    if workload.get("name") == "transformers" and ":" in str(workload.get("corpus")):
        workload.setdefault("average_tokens", False)


def keep_encoded_padding(settings: dict[str, Any]) -> None:
    """Keep sending the matrices that pad a stack, if they change how a codec rounds the others."""
    wire = get_section(settings, "wire")
    is_encoded = any(wire.get(payload) not in _CASTS for payload in ("factors", "statistics"))
    if is_encoded or get_section(settings, "optimizer").get("factor_codec"):
        get_section(settings, "mesh").setdefault("send_padding", True)


def list_every_key(settings: dict[str, Any]) -> None:
    """Replace the keys and values that format 8 no longer has, and add those that were left out."""
    network = get_section(settings, "network")
    if network.get("host_bandwidth") is not None:
        network["host_bandwidth_shared"] = network["host_bandwidth"]
    if "bandwidth" in str(network.get("collectives")):
        with suppress(InputError):  # validation reports it
            name, arguments = parse_call("collectives", network["collectives"])
            if name == "nccl" and arguments.pop("bandwidth", False):
                network["collectives"] = format_call(name, arguments)
    if (trace := get_section(network, "trace")) and trace.get("link") is None:
        trace["link"] = "*"  # null now selects only the slow links
    compute = get_section(settings, "compute")
    if compute.get("software") == "fused" and compute.get("fit", 1) in (1, 2):
        compute["software"] = "unknown"  # in those fits, `fused` was the name of the default
    if compute.get("software") is not None and compute.get("mfu", _UNSET_MFU) != _UNSET_MFU:
        compute["uses_mfu"] = True
    mesh = get_section(settings, "mesh")
    if mesh.get("send_padding") == "shards":
        mesh["send_padding"] = mesh.get("replicas") == 1 or None
    drop_removed_keys(settings)
    add_missing_keys(settings)


def keep_auxiliary_optimizers(data: Any) -> None:
    """Keep what auxiliary optimizers did. Settings with betas ran as AdamW under any name, and decayed no vectors."""
    if not isinstance(data, dict):
        return
    for section in data.values():
        keep_auxiliary_optimizers(section)
    auxiliary = get_section(data, "auxiliary")
    if {"name", "betas", "eps"} <= auxiliary.keys() and ":" not in str(auxiliary["name"]):
        auxiliary["name"] = "adamw"
    if "weight_decay" in auxiliary and data.get("name") != "adadion_v3":  # whose narrow matrices it did decay
        auxiliary["weight_decay"] = 0.0


def complete_sam_base(settings: dict[str, Any]) -> None:
    """List the settings of SAM's ``base`` whose defaults have not changed, if it is a built-in optimizer."""
    optimizer = get_section(settings, "optimizer")
    if auxiliary := get_section(get_section(optimizer, "base"), "auxiliary"):
        auxiliary.setdefault("lr", 0.001)
    if optimizer.get("name") == "sam" and not has_import_path(optimizer):  # reading a run imports no user's code
        from simdist._src.training.optimizers.sam import SAM

        with suppress(ValueError):  # the validation of the scenario reports it
            optimizer["base"] = SAM.model_validate(optimizer).base


def name_profiled_device(settings: dict[str, Any]) -> None:
    """Name the CPU as the device of a run that had a CPU's measured times, which used to apply to any device."""
    compute = get_section(settings, "compute")
    if not isinstance(path := compute.get("profile"), str):
        return
    with suppress(InputError):  # a command that needs the file reports it
        if read_profile(path).is_from_cpu:
            compute |= {"device": "cpu-core", "software": None}


def keep_nccl_gpu(settings: dict[str, Any]) -> None:
    """Keep NCCL's model of an H100 on other devices, where it was the default."""
    network = get_section(settings, "network")
    compute = get_section(settings, "compute")
    if compute.get("device", "h100") in _H100_LIKE_DEVICES and not compute.get("groups"):
        return
    with suppress(InputError):  # validation reports it
        name, arguments = parse_call("collectives", str(network.get("collectives")))
        if name == "nccl" and "gpu" not in arguments:
            network["collectives"] = format_call(name, {**arguments, "gpu": "h100"})


def keep_data_order(settings: dict[str, Any]) -> None:
    """Keep sampling with replacement, all files of a corpus, validation on its end, and unmarked documents."""
    workload = get_section(settings, "workload")
    for marks, former in _FORMER_DATA_SETTINGS:
        if workload.keys() >= marks:
            workload.update(former | workload)
    if "holdout" in workload and ":" not in str(workload.get("corpus")):  # these two apply only to the user's files
        workload |= {"families": "one", "holdout": "spread"}


def keep_eager_passes(settings: dict[str, Any]) -> None:
    """Keep the passes uncompiled, which null also means on a CPU."""
    if "device" in (engine := get_section(settings, "engine")):
        engine.setdefault("compile", False if engine["device"] == "cuda" else None)


def drop_removed_keys(data: Any) -> None:
    """Delete removed keys in place, also where they are dotted overrides, as in the methods of a sweep."""
    if isinstance(data, list):
        for item in data:
            drop_removed_keys(item)
    elif isinstance(data, dict):
        for section, keys in _REMOVED_KEYS.items():
            for key in keys:
                get_section(data, section).pop(key, None)
                data.pop(f"{section}.{key}", None)
        drop_removed_keys([*data.values()])


def infer_settings_format(settings: Mapping[str, Any]) -> int:
    """Return the format of a file of settings. It is the current one for a hand-written file.

    Formats 1 to 7 did not store their version, so their keys tell them apart. Formats 5 to 7 count as 7.
    """
    if isinstance(version := settings.get(FORMAT_KEY), int):
        return version
    scenario = get_section(settings, "base") or settings
    compute = get_section(scenario, "compute")
    if not compute.keys() >= _STORED_COMPUTE_KEYS:
        return FORMAT_VERSION
    for key, version in (("fit", 7), ("uses_mfu", 8), ("software", 4)):
        if key in compute:
            return version
    checkpoint = get_section(scenario, "checkpoint")
    if "keep" not in checkpoint or "save_model" in checkpoint:
        return 3
    return 2 if "attack" in scenario or "matrix_batches" in get_section(scenario, "mesh") else 1


def upgrade_overrides(sweep: dict[str, Any], version: int) -> None:
    """Upgrade what a sweep or study overrides. Its sections may be partial, so only the first format's get keys."""
    drop_removed_keys(sweep)
    for key, values in get_section(sweep, "over").items() if version == 1 else ():
        for value in values if isinstance(values, list) else ():
            section, _, inner = key.partition(".")
            scenario = {section: {inner: value} if inner else value}
            keep_first_methods(scenario)
            list_every_key(scenario)


def upgrade_former_meshes(record: dict[str, Any]) -> None:
    """Upgrade the whole or partial sections that a run had before it was resumed on another mesh."""
    for change in record.get("mesh_changes", ()):
        drop_removed_keys(change["sections"])
        list_every_key({"mesh": get_section(change["sections"], "mesh")})
