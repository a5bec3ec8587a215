"""The scenarios of the device tests, as changes to BASE. They come from the registries, so they include new methods."""

from copy import deepcopy
from functools import reduce
from itertools import chain, zip_longest
from operator import getitem
from types import UnionType
from typing import Literal, Union, get_args, get_origin

from simdist._src.extras.catalog.aggregation.attacks import attacks
from simdist._src.training.aggregation.aggregation import compressions
from simdist._src.training.optimizers.base import optimizers
from simdist._src.training.schedules import schedules
from simdist._src.worker.codecs.codec import codecs
from tests.extras.catalog.schedules.federated.lora import LORA_WORKLOAD

#: Runs are resumed from the checkpoint of this step, by which every method has state.
SAVED_STEP = 2

BASE = {
    "steps": SAVED_STEP + 1,
    "workload": {"name": "teacher", "matrices": 1},
    "mesh": {"replicas": 2, "shards": 2},
    "optimizer": {"name": "sgd", "lr": 0.01, "momentum": 0.9},
    "diagnostics": {"every": SAVED_STEP + 1},
    "checkpoint": {"every": SAVED_STEP},
}
REPLICAS = {"mesh": {"replicas": 4}}
_DECODER = {"name": "byte_gpt", "width": 8, "depth": 2, "heads": 2, "hidden": 8, "context": 4, "batch": 1}
#: Two stages of a decoder, which every pipeline schedule supports.
STAGES = {
    "workload": {**_DECODER, "validation_batches": 1},
    "mesh": {"replicas": 2, "stages": 2},
    "accumulate": 2,
}

#: Settings that a method requires, or without which so small a run would not reach its main path.
_SETTINGS = {
    "a_little": {"z": 1},
    "adadion_v3": {"rank": 4, "rank_min": 2},
    "dadao": {"strong_convexity": 0.05},
    "dion": {"rank": 4},
    "dog": {"initial_distance": 0.5, "averaging": 8},
    "ef21_muon": {"rank": 4},
    "frugal": {"period": 2},
    "fsgld": {"clients": 2},
    "muon_bp": {"period": 2},
    "onebit_adam": {"warmup_steps": 1},
    "orth_dion": {"rank": 4},
    "powersgd": {"rank": 1},
    "proxskip": {"probability": 0.5},
    "psps": {"initial_samples": 1},
    "streaming_diloco": {"every": 1, "fragments": 2},
    "subspace": {"rank": 2},
    "wafl": {"iterations": 1, "step_size": 0.1},
}


#: Other sections that a schedule requires.
_SCHEDULE_NEEDS = {
    "dadao": {"optimizer": {"name": "sgd", "lr": 0.25}},
    "fedsvd": {"workload": LORA_WORKLOAD},
    "fsgld": {"optimizer": {"name": "sgd", "lr": 0.01}, "mesh": {"replicas": 2}},
    "proxskip": {"optimizer": {"name": "sgd", "lr": 0.01}},
    "split_learning": {"workload": {"name": "teacher", "matrices": 2}},
}


def _configure(name, **settings):
    return {"name": name, **settings, **_SETTINGS.get(name, {})}


def _schedule_case(name):
    periodic = "every" in schedules.get(name).model_fields
    case = {"schedule": _configure(name, **({"every": 1} if periodic else {}))}
    case |= _SCHEDULE_NEEDS.get(name, {})
    if schedules.get(name).__module__.startswith("simdist._src.training.schedules.pipeline."):
        return {**case, **STAGES, "steps": 8}
    if schedules.get(name).uniform:
        return case
    # With a slow worker, the checkpoint has messages in flight and workers in the middle of a step.
    return {**REPLICAS, **case, "steps": 8, "compute": {"device": "cpu-core", "speeds": {1: 0.3}}}


def _list_built_in(registry):
    """Return the names of simdist's own methods, without those that other test modules have registered."""
    return sorted(name for name, cls in registry.items() if cls.__module__.startswith("simdist."))


OPTIMIZERS = {f"optimizer {name}": {"optimizer": _configure(name, lr=0.01)} for name in _list_built_in(optimizers)}
CODECS = {f"codec {name}": {"wire": {"grads": name}} for name in _list_built_in(codecs)}
SCHEDULES = {f"schedule {name}": _schedule_case(name) for name in _list_built_in(schedules)}

#: The state of these has no template in a new run, and mixes device tensors with a step counter on the host.
TORCH_OPTIMIZERS = {
    "optimizer torch.optim:AdamW": {"optimizer": {"name": "torch.optim:AdamW", "lr": 0.01}},
    "outer optimizer torch.optim:SGD": {
        "schedule": _configure("diloco", every=1, outer={"name": "torch.optim:SGD", "lr": 0.7, "momentum": 0.9})
    },
}

METHODS = {
    **OPTIMIZERS,
    **TORCH_OPTIMIZERS,
    **CODECS,
    **SCHEDULES,
    **{
        f"compression {name}": {"compression": {"replicas": _configure(name)}, **REPLICAS}
        for name in _list_built_in(compressions)
    },
    **{f"attack {name}": {"attack": _configure(name), **REPLICAS} for name in _list_built_in(attacks)},
    "accumulation, clipping and averaging": {
        "accumulate": 2,
        "clip_grad_norm": 0.1,
        "evaluation": {"every": 1, "ema": 0.9},
    },
    "mixed precision": {"precision": {"param_dtype": "bfloat16"}},
}


def _list_choices(annotation):
    """Return the values of a setting that is a flag or a choice of literals."""
    if annotation is bool:
        return [False, True]
    if get_origin(annotation) is Literal:
        return list(get_args(annotation))
    is_union = get_origin(annotation) in (Union, UnionType)
    return [choice for member in get_args(annotation) for choice in _list_choices(member)] if is_union else []


def _vary_choices(kind, registry, *path):
    """Yield a case for each choice of a method's setting other than its default. ``path`` leads to the method."""
    for name in _list_built_in(registry):
        for key, field in registry.get(name).model_fields.items():
            for choice in _list_choices(field.annotation):
                if choice != field.default and key != "name":
                    case = deepcopy(METHODS[f"{kind} {name}"])
                    section = reduce(getitem, path[:-1], case)
                    method = section[path[-1]]
                    section[path[-1]] = {**(method if isinstance(method, dict) else {"name": name}), key: choice}
                    yield f"{kind} {name} {key}={choice}", case


CHOICES = dict(
    chain(
        _vary_choices("optimizer", optimizers, "optimizer"),
        _vary_choices("codec", codecs, "wire", "grads"),
        _vary_choices("schedule", schedules, "schedule"),
        _vary_choices("compression", compressions, "compression", "replicas"),
        _vary_choices("attack", attacks, "attack"),
    )
)

#: To save time, each run on Ray covers both an optimizer and a codec.
RAY_METHODS = {
    **{
        ", ".join(filter(None, names)): {**OPTIMIZERS.get(names[0], {}), **CODECS.get(names[1], {})}
        for names in zip_longest(OPTIMIZERS, CODECS)
    },
    **SCHEDULES,
}


def is_uniform(changes):
    """Return whether a case's workers run in lockstep, as stacking them requires."""
    return schedules.get(changes.get("schedule", {}).get("name", "every_step")).uniform
