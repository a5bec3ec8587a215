"""The study that ``simdist plan --study`` writes: the settings that could be fastest, trained on a toy.

The toy supplies only token multipliers. All times are planned on the real model. ``analysis/search`` checks the choice
against a grid. A :class:`Recipe` replaces the toy by a larger model, on which the study tunes.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.base.settings.units import SECONDS_PER_DAY
from simdist._src.extras.planner.candidates import BASELINE, OWN_METHOD
from simdist._src.extras.planner.families import ADAMW, ENCODED, MUON, ORTH_DION, ModelShape, Setting
from simdist._src.extras.planner.family_search import FamilySearch
from simdist._src.extras.planner.model_scenarios import vary_scenario
from simdist._src.extras.planner.ranking import Ranking
from simdist._src.extras.planner.real_size import list_fixed_settings
from simdist._src.extras.planner.recipe import Recipe
from simdist._src.extras.planner.site_spans import AXES, measure_spans
from simdist._src.models.byte_gpt import ByteGPT
from simdist._src.reports.compare.planned_studies import FEW_ROUNDS
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.default_grids import build_default_grids
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.config_diff import flatten_config

MAX_CONTENDERS = 6
#: The toy has at most this many replicas or shards, which keeps it fast.
MAX_REPLICAS = 32
#: The least steps of budget 1.
MIN_STEPS = 1200
#: The study may move this many steps along a contender's ladder, in either direction.
REACH = 2
#: The plausible token multipliers, from the least of each optimizer, or else 1, to the most of any.
_LEAST_MULTIPLIERS = {"muon": 0.5, "orth_dion": 0.5}
_MOST_MULTIPLIER = 2.0
#: By family, the toy's tuned ``optimizer`` section and its other tuned keys. ``analysis/toy`` writes the file.
TOY_SETTINGS: dict[str, dict[str, Any]] = json.loads(Path(__file__).with_name("toy_settings.json").read_bytes())
#: The outer momentum at which the tuning of the user's method starts. The usual 0.9 needs more rounds.
_OWN_OUTER_MOMENTUM = 0.6
#: The rank at which a low-rank optimizer has its rate. An update's norm grows with the square root of its rank.
_TUNED_RANK = 1 / 4
_WORKLOAD = ByteGPT(width=64, heads=2, context=32, mlp="relu2")
_GLOBAL_BATCH = 8
FILE_COMMENT = """\
# Run this file with `simdist study FILE`. It trains the contenders of `simdist plan --compare` on a small model, and
# multiplies their planned times by the tokens that they need. Add `--set seeds=[0,1,2]` to measure the intervals.
"""


def get_least_multiplier(setting: Setting) -> float:
    """Return the lowest token multiplier that is plausible for a setting's optimizer."""
    return _LEAST_MULTIPLIERS.get(setting.family.optimizer["name"], 1.0)


def choose_contenders(
    fitted: Sequence[Setting], estimate: Callable[[Setting], float], one_site: float = math.inf
) -> list[Setting]:
    """Return the settings to train: AdamW, Muon and Orth-Dion as references, and then those that could be fastest.

    The study's length follows its longest interval. So only the fastest and the most promising setting keep a long
    one, and the others are shortened to it.

    Args:
        fitted: each family's setting for the link, the fastest first.
        estimate: returns a setting's time per token.
        one_site: the time per token of AdamW on one site alone.
    """

    def estimate_least(setting: Setting) -> float:
        return get_least_multiplier(setting) * estimate(setting)

    def shorten(setting: Setting) -> Setting:
        if setting.knobs.every <= longest:
            return setting
        return [candidate for candidate in setting.family.settings if candidate.knobs.every <= longest][-1]

    limit = min(one_site, estimate(ADAMW.settings[0]), _MOST_MULTIPLIER * estimate(fitted[0]))
    favorites = [fitted[0], min(fitted, key=estimate_least)]
    intervals = [candidate.knobs.every for candidate in favorites if estimate_least(candidate) <= limit]
    longest = max([MIN_STEPS // FEW_ROUNDS, *intervals])
    # The most promising setting is trained even if it cannot win here, to show on which link it would.
    promising, *others = sorted(map(shorten, fitted), key=estimate_least)
    references = [
        ADAMW.settings[0],
        MUON.settings[0],
        *(candidate for candidate in fitted if candidate.family is ORTH_DION),
    ]
    plausible = [candidate for candidate in (shorten(fitted[0]), *others) if estimate_least(candidate) <= limit]
    return [*dict.fromkeys([*references, promising, *plausible])][:MAX_CONTENDERS]


def list_ladder(setting: Setting, search: FamilySearch) -> list[Setting]:
    """Return a setting among its neighbors within :data:`REACH` that can be planned, the mildest first.

    The neighbors of a plain optimizer are all its encodings.
    """
    settings = search.list_settings(setting.family)
    index = settings.index(setting)
    ladder = settings[max(0, index - REACH) : index + REACH + 1]
    ladder += search.list_settings(ENCODED[setting.family]) if setting.family in ENCODED else []
    return [candidate for candidate in ladder if search.estimate_days(candidate) < math.inf]


def _get_width_and_rates(recipe: Recipe | None) -> tuple[int, Mapping[str, float]]:
    """Return the width of the study's model, and by optimizer the learning rate at which its tuning starts."""
    if recipe is None:
        plain = (ADAMW, MUON, ORTH_DION)
        return _WORKLOAD.width, {
            family.optimizer["name"]: TOY_SETTINGS[family.label]["optimizer"]["lr"] for family in plain
        }
    # Signum's step is elementwise, like AdamW's.
    return recipe.model.width, {"signum": recipe.rates["adamw"], **recipe.rates}


def describe_toy_method(setting: Setting, shape: ModelShape, recipe: Recipe | None = None) -> dict[str, Any]:
    """Return a setting's overrides of the toy, or of a recipe's model, for a real model of ``shape``."""
    width, rates = _get_width_and_rates(recipe)
    family = next((plain for plain, encoded in ENCODED.items() if encoded is setting.family), setting.family)
    tuned = deepcopy(TOY_SETTINGS[family.label])
    optimizer = tuned.pop("optimizer")
    if recipe:  # the toy's rates and momenta suit only its width and its small batch
        auxiliary = {"auxiliary": {"lr": rates["adamw"]}} if "auxiliary" in optimizer else {}
        optimizer = {"name": optimizer["name"], "lr": rates[family.optimizer["name"]], **auxiliary}
    overrides = setting.build_overrides(shape._replace(width=width, has_head=True))
    optimizer = overrides["optimizer"] | optimizer
    rate = optimizer["lr"] * math.sqrt(_TUNED_RANK / optimizer.get("rank_fraction", _TUNED_RANK))
    return overrides | tuned | {"optimizer": optimizer | {"lr": float(f"{rate:.3g}")}}


def build_study(
    ranking: Ranking,
    options: Sequence[str] = (),
    given: Mapping[str, Any] = {},
    tokens: float | None = None,
    recipe: Recipe | None = None,
) -> dict[str, Any]:
    """Return the study of a ranking's contenders as plain data. Each has at least :data:`FEW_ROUNDS` rounds.

    Args:
        options, given, tokens: see :class:`simdist._src.reports.compare.planned_studies.StudyPlan`.
        recipe: the model to train in place of the toy. No values are known for it, so every method is tuned.

    Raises:
        InputError: if no workers communicate over slow links, or no method fits in memory.
    """
    cluster = vary_scenario(ranking.scenario, BASELINE)
    if not (spans := measure_spans(cluster)):
        raise InputError(
            f"--study: got the mesh {cluster.mesh.shape} without workers that communicate over slow links; "
            "expected at least two sites, as with --sites 2 --link 1Gbit/s,30ms"
        )
    rows = {row.candidate.setting: row for row in ranking.rivals if row.candidate.setting}
    if not rows:
        raise InputError("--study: got no method that fits in memory; expected more GPUs or a smaller model")
    search = ranking.search
    alone = ranking.one_site if ranking.one_site in ranking.rivals else None
    settings = choose_contenders([*rows], search.estimate_days, alone.plan.count_days(1) if alone else math.inf)
    own = next((row for row in ranking.rivals if row.candidate.label == OWN_METHOD), None)
    if configured := [row for row in rows if row.family.label == ranking.own_label and row not in settings]:
        settings = [*settings[: MAX_CONTENDERS - 1], *configured]
    settings = settings[: MAX_CONTENDERS - bool(own)]
    intervals = [
        *(candidate.knobs.every for candidate in settings),
        getattr(ranking.scenario.schedule, "every", 1) if own else 1,
    ]
    neighbors = {setting: list_ladder(setting, search) for setting in settings}
    cycle = math.lcm(*(candidate.knobs.every for ladder in neighbors.values() for candidate in ladder))
    steps = math.ceil(max(recipe.steps if recipe else MIN_STEPS, FEW_ROUNDS * max(intervals)) / cycle) * cycle
    base = describe_toy(cluster, recipe) | {"steps": steps}
    toy = Scenario.from_dict(base)
    seconds = SECONDS_PER_DAY * ranking.baseline.global_batch
    methods, planned = {}, {}
    ladders: dict[str, list[dict[str, Any]]] = {}
    for setting in settings:
        methods[setting.name] = first = describe_toy_method(setting, search.shape, recipe)
        ladders[setting.name] = []
        for neighbor in neighbors[setting]:
            overrides = describe_toy_method(neighbor, search.shape, recipe)
            real = vary_scenario(cluster, search.build_candidate(neighbor).settings)
            values = _list_planned_values(real, vary_scenario(toy, overrides))
            # The answer keeps the outer optimizer that was measured.
            planned[neighbor.name] = {key: x for key, x in values.items() if not key.startswith("schedule.outer.")}
            changes = {key: overrides.get(key) for key in first | overrides if overrides.get(key) != first.get(key)}
            step = {"label": neighbor.name, "step_seconds": seconds * search.estimate_days(neighbor)}
            ladders[setting.name].append(
                step | {"least_multiplier": get_least_multiplier(neighbor), "changes": changes}
            )
    study = {"name": base["name"], "base": base, "methods": methods, "seeds": [0], "target": "baseline"}
    study["quick"] = {"seeds": [0]}  # fewer steps would leave too few rounds
    if own:
        methods[OWN_METHOD] = _describe_own_method(ranking.scenario, search.shape, recipe)
        small = vary_scenario(toy, methods[OWN_METHOD])
        planned[OWN_METHOD] = _list_planned_values(ranking.scenario, small) | {
            "optimizer.lr": ranking.scenario.optimizer.lr
        }
        ladders[OWN_METHOD] = [{"label": OWN_METHOD, "step_seconds": seconds * own.plan.count_days(1)}]
    if tuned := [label for label in methods if recipe or label == OWN_METHOD]:
        grids = {label: build_default_grids(override(toy, methods[label])) for label in tuned}
        study["tuning"] = {"methods": grids, "seeds": [100]}
    notes = [
        f"The toy has {MAX_REPLICAS} {axis}, so only methods that average exactly can win with the plan's {size}."
        for axis, size in (("replicas", cluster.mesh.replicas), ("shards", spans.get("shards", 1)))
        if size > MAX_REPLICAS
    ]
    real_size = {"options": [*options], "notes": notes, "tokens": tokens, "given": {**given}, "ladders": ladders}
    fastest = ranking.rivals[0].plan.count_days(1)
    pipelines = (row.plan for row in ranking.rivals if "mesh.stages" in row.candidate.settings and row is not alone)
    if any(pipeline.count_days(1) <= _MOST_MULTIPLIER * fastest for pipeline in pipelines):
        real_size["pipelines"] = [ADAMW.label, MUON.label]
    real_size["parameters"] = ranking.baseline.parameters
    return study | {"scaled_from": real_size | {"methods": planned, "cluster": cluster.to_dict()}}


def _describe_own_method(scenario: Scenario, shape: ModelShape, recipe: Recipe | None) -> dict[str, Any]:
    """Return the user's method for the toy, with its fixed ranks at the same fraction of the width."""
    data = scenario.to_dict()
    width, rates = _get_width_and_rates(recipe)
    # A user's class need not support the stacked engine.
    overrides = {key: data[key] for key in BASELINE} | {"engine.name": "inline"}
    overrides["optimizer.lr"] = rates.get(scenario.optimizer.name, scenario.optimizer.lr)
    if data["optimizer"].get("auxiliary"):
        overrides["optimizer.auxiliary.lr"] = rates["adamw"]
    if data["schedule"].get("outer", {}).get("momentum"):
        overrides["schedule.outer.momentum"] = _OWN_OUTER_MOMENTUM
    if scenario.schedule.sends_models:
        overrides["wire.params"] = scenario.codecs["params"]
    ranks = dict(text.split("=", 1) for text in list_fixed_settings(scenario))
    scale = width / shape.width
    return overrides | {key: max(1, round(scale * int(rank))) for key, rank in ranks.items() if rank.isdecimal()}


def _list_planned_values(real: Scenario, toy: Scenario) -> dict[str, Any]:
    """Return the settings of a method that have other values on the toy, or their section if its keys differ."""
    values: dict[str, Any] = {}
    for section in BASELINE:
        whole = {section: real.to_dict()[section]}
        large, small = flatten_config(whole), flatten_config({section: toy.to_dict()[section]})
        values |= {key: x for key, x in large.items() if x != small[key]} if large.keys() == small.keys() else whole
    return values


def describe_toy(large: Scenario, recipe: Recipe | None = None) -> dict[str, Any]:
    """Return AdamW on the toy or a recipe's model, with the plan's encodings and a mesh that crosses links alike."""
    spans = measure_spans(large)
    sizes = {
        "replicas": min(large.mesh.replicas, MAX_REPLICAS),
        "stages": large.mesh.stages if "stages" in spans else 1,
        "shards": min(spans.get("shards", 1), MAX_REPLICAS),
    }
    kept = {"one_hop", "gradient_sync", "matrix_batches", "send_padding"}
    codecs = large.codecs
    if "shards" in spans:
        kept |= {"sharding", *(["reshard_after_forward"] if isinstance(large.mesh.reshard_after_forward, bool) else [])}
    else:
        del codecs["params"]
    if "stages" not in spans:
        codecs = {kind: name for kind, name in codecs.items() if not kind.startswith("activation")}
    batch = max(1, (recipe.sequences if recipe else _GLOBAL_BATCH) // (sizes["replicas"] * sizes["shards"]))
    depth = max(sizes["stages"], recipe.model.depth if recipe else 1)
    workload = (recipe.model if recipe else _WORKLOAD).model_copy(update={"depth": depth, "batch": batch})
    accumulation = {}
    if large.accumulate_sync == "every" or spans.keys() - {"replicas"}:  # each micro-batch crosses the slow links
        accumulation = {"accumulate": min(large.accumulate, workload.batch), "accumulate_sync": large.accumulate_sync}
        workload = workload.model_copy(update={"batch": workload.batch // min(large.accumulate, workload.batch)})
    training = large.model_dump(mode="json", include={"clip_grad_norm", "clip_grad_scope"}, exclude_defaults=True)
    if large.privacy:
        training["privacy"] = large.to_dict()["privacy"]
    toy = {
        "name": "scaled-study",
        "steps": MIN_STEPS,
        "workload": {"name": workload.name, **workload.model_dump(exclude_unset=True)},
        "optimizer": {"name": "adamw", "lr": _get_width_and_rates(recipe)[1]["adamw"]},
        "lr_schedule": {"warmup": 20, "shape": "linear", "decay_fraction": 0.2, "final": 0.0},
        "engine": {"name": "inline" if sizes["stages"] > 1 or large.privacy else "stacked", "threads": 1},
        "mesh": sizes | large.mesh.model_dump(include=kept, exclude_defaults=True),
        **accumulation,
        **training,
        "wire": codecs,
        "network": {"topology": "sites", **_place_workers(large, sizes)},
        "evaluation": {"every": 0},
    }
    if recipe is None:
        return toy
    toy |= {
        "name": f"scaled-study-{recipe.size}",
        "lr_schedule": recipe.lr_schedule.model_dump(exclude_unset=True),
    }
    on_gpu = {"engine": {"device": "cuda"}, "precision": {"param_dtype": "bfloat16"}}
    return toy | on_gpu if recipe.device == "cuda" else toy


def _place_workers(large: Scenario, sizes: dict[str, int]) -> dict[str, Any]:
    """Return the network settings that put each small worker at the site of the large one that it stands for."""
    shape = [getattr(large.mesh, axis) for axis in AXES]
    islands = np.reshape(large.network.network(large.workers).islands, (*shape, -1))[..., 0]
    samples = (np.arange(sizes[axis]) * size // sizes[axis] for axis, size in zip(AXES, shape, strict=True))
    sites = islands[np.ix_(*samples)].ravel()
    counts = np.unique(sites, return_counts=True)[1].tolist()
    hosts = np.argsort(np.argsort(sites, kind="stable")).tolist()
    settings = {"site_size": counts[0]} if len({*counts}) == 1 else {"site_sizes": counts}
    return settings if hosts == sorted(hosts) else settings | {"placement": hosts}
