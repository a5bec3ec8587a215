"""A study's methods on a real model and cluster, and a ranking's rows with token multipliers."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from itertools import permutations
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError, suggest
from simdist._src.base.files.import_trust import UntrustedCodeError, block_scenario_imports
from simdist._src.base.settings.units import format_count
from simdist._src.extras.planner.candidates import BASELINE, OWN_METHOD, describe_pipeline
from simdist._src.extras.planner.families import ADAMW, FAMILIES
from simdist._src.extras.planner.model_argument import is_bare_model
from simdist._src.extras.planner.model_replacement import build_plan_points
from simdist._src.extras.planner.model_scenarios import vary_scenario
from simdist._src.extras.planner.one_site_run import is_wide_cast
from simdist._src.extras.planner.ranking import Ranking
from simdist._src.extras.planner.real_size import StudiedRun, add_larger_batch, compare_plans
from simdist._src.extras.planner.site_spans import carry_layout, read_spans
from simdist._src.extras.studies.planned_answer import build_planned_cluster
from simdist._src.reports.compare.comparison import Comparison, compare
from simdist._src.reports.compare.conditions import BATCH, MODEL, TUNING, is_declared
from simdist._src.reports.compare.multiplier import TokenMultiplier
from simdist._src.reports.compare.planned_studies import StudyPlan, describe_few_rounds, read_study_plan
from simdist._src.reports.compare.real_size import RealSizeComparison
from simdist._src.reports.compare.run_conditions import count_batches
from simdist._src.reports.compare.rung_multipliers import measure_rung_multipliers, select_rung, select_smallest
from simdist._src.reports.compare.token_multipliers import (
    choose_reference,
    get_baseline,
    measure_token_multipliers,
)
from simdist._src.reports.compare.warnings import list_caveats, list_compute_caveats
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.site_specs import parse_link
from simdist._src.runs.sites import SiteLayout
from simdist._src.runs.storage.config_diff import flatten_config
from simdist._src.runs.storage.grouping import NATIVE_CODECS, select_method_settings
from simdist._src.runs.storage.labels import join_labels, join_words, quote_label
from simdist._src.runs.storage.run_reader import Run
from simdist._src.runs.user_state import preserve_user_state

#: The settings that a method keeps at real size. The model and cluster supply the others.
METHOD_KEYS = (*BASELINE, "clip_grad_norm", "clip_grad_scope", "privacy", "wire")
#: Further settings in which a study's methods may differ, because the plans or the multipliers account for them.
_ACCOUNTED_KEYS = ("steps", "accumulate", "workload.batch", "lr_schedule", "mesh.stages")
#: The link between sites if none is given. Its rate is the middle of the bandwidths that are shown.
DEFAULT_LINK = {"network.bandwidth": "1Gbit/s", "network.latency": "30ms"}


def check_model(model: str) -> None:
    """Raise InputError if ``model`` is a scenario, whose methods a study's would silently replace."""
    if not is_bare_model(model):
        raise InputError(
            f"--model: got the scenario {model!r}; expected a preset, a Hugging Face model or FILE.py:FUNCTION"
        )


def list_report_options(model: str, options: Iterable[tuple[str, object]], changes: Sequence[str]) -> list[str]:
    """Return the arguments with which a report plans a plan's model and cluster; none if ``model`` is a scenario.

    Args:
        options: each flag of the cluster, with its value or None.
        changes: the plan's ``KEY=VALUE`` overrides, of which a study's methods carry some themselves.

    >>> list_report_options("gpt2-124m", [("--sites", 2), ("--link", None)], ["accumulate=2", "optimizer.lr=1"])
    ['--model', 'gpt2-124m', '--sites', '2', '--set', 'accumulate=2']
    """
    kept = [("--set", text) for text in changes if not is_declared([text.partition("=")[0]], METHOD_KEYS)]
    pairs = [("--model", model), *options, *kept] if is_bare_model(model) else []
    return [word for flag, value in pairs if value is not None for word in (flag, str(value))]


def select_cluster_settings(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return a plan's overrides without those that a study's methods carry themselves."""
    return {key: value for key, value in given.items() if not is_declared([key], METHOD_KEYS)}


def complete_link(layout: SiteLayout, given: Collection[str]) -> SiteLayout:
    """Return a layout of several sites with the parts of :data:`DEFAULT_LINK` that the user has not specified."""
    if max(layout.sites or 1, len(layout.specs)) == 1 and layout.link is None:
        return layout
    known = {*given, *parse_link(layout.link)}
    if known & {"network.bandwidths", "network.trace", "network.trace.path"}:
        known.add("network.bandwidth")
    parts = [layout.link, *(text for key, text in DEFAULT_LINK.items() if key not in known)]
    return replace(layout, link=",".join(filter(None, parts)) or None)


@preserve_user_state()
def compare_folders_at_size(
    folders: Sequence[Path],
    model: str | StudyPlan,
    settings: Mapping[str, Any],
    layout: SiteLayout,
    tokens: float | None,
    target: float | str | None,
    by: Sequence[str] | None,
    trusted: bool,
) -> RealSizeComparison:
    """Return the comparison of ``simdist report --model``; see :meth:`simdist.Study.at_size`."""
    if isinstance(model, StudyPlan):
        cluster = build_planned_cluster(model, settings, layout, trusted)
        given = {**model.given, **settings}
        return compare_at_size(compare(folders, target, by), cluster, given, tokens or model.tokens, trusted)
    check_model(model)
    layout = complete_link(layout, settings)
    [cluster] = layout.split_batches(build_plan_points(model, settings, {}, layout), settings).values()
    return compare_at_size(compare(folders, target, by), cluster, settings, tokens, trusted)


def compare_at_size(
    study: Comparison,
    cluster: Scenario,
    given: Mapping[str, Any],
    tokens: float | None = None,
    trusted: bool = False,
    maps_links: bool = False,
) -> RealSizeComparison:
    """Plan each plotted method of a study with its own settings, and weigh its time by its token multiplier.

    Args:
        cluster: the real model and cluster.
        given: the overrides of ``cluster`` that the user has set.
        tokens: the baseline's training tokens at real size.
        trusted: whether to import the classes that the runs name. Their models and data are never loaded.
        maps_links: whether to simulate other links instead of a larger batch.

    Raises:
        InputError: if the multipliers cannot be measured, ``given`` would change a method, a method needs code that
            is not trusted, or none can be planned.
    """
    lossy = [f"wire.{kind}" for kind, name in cluster.codecs.items() if kind != "params" and not is_wide_cast(name)]
    if changed := [key for key in flatten_config(given) if is_declared([key], [*BASELINE, "privacy", *lossy])]:
        raise InputError(
            f"{changed[0]}: got a setting of the methods, whose multipliers hold only for the study's own; expected "
            "settings of the model and cluster: change the method in the study, and run that again"
        )
    rung = select_rung(study, cluster.mesh.replicas)
    multipliers = measure_token_multipliers(rung)
    runs = rung.first_runs
    batches = {label: batch or 1.0 for label, (batch, _) in count_batches(runs).items()}
    smallest = min(batches.values())
    methods = {
        label: carry_settings(run.scenario, cluster, batches[label] / smallest, given) for label, run in runs.items()
    }
    _keep_compared_dtypes(methods, runs)
    study_plan = read_study_plan(runs.values()) or StudyPlan()
    for label in methods.keys() & study_plan.methods.keys():
        methods[label] |= study_plan.methods[label]
    stages = describe_pipeline(cluster)
    aliases = {f"{label}, pipeline": label for label in study_plan.pipelines if stages and label in methods}
    methods |= {alias: methods[label] | stages for alias, label in aliases.items()}
    own = {"model": cluster.to_dict()["workload"], **given}
    guard = nullcontext if trusted else partial(_require_trust, own)
    with guard():  # fail before anything is planned
        for changes in methods.values():
            with suppress(InputError):
                vary_scenario(cluster, changes)
    with guard():
        studied = _list_studied(rung)
        comparison = compare_plans(
            cluster, methods, multipliers, given, tokens, aliases, studied=studied, maps_links=maps_links
        )
        if not maps_links:
            comparison = add_larger_batch(comparison, cluster, methods, given)
    # A rank that was scaled along with the model is covered by the compression ratio.
    fixed = {
        label: [text for text in texts if not is_declared([text.partition("=")[0]], study_plan.methods.get(label, ()))]
        for label, texts in comparison.fixed_settings.items()
    }
    fixed = {label: texts for label, texts in fixed.items() if texts}
    carried = (*METHOD_KEYS, *_ACCOUNTED_KEYS, *(key for changes in methods.values() for key in changes))
    baseline = select_method_settings(get_baseline(rung).runs[0].scenario)
    differing = {label: _list_differing(baseline, select_method_settings(run.scenario)) for label, run in runs.items()}
    dropped = {label: [key for key in keys if not is_declared([key], carried)] for label, keys in differing.items()}
    comparison = replace(comparison, fixed_settings=fixed, dropped_settings=dropped)
    notes = []
    for label, run in runs.items():
        planned = methods[label]["accumulate"] / carry_settings(run.scenario, cluster, 1, given)["accumulate"]
        if not math.isclose(planned, batches[label] / smallest):
            notes.append(
                f"{quote_label(label)} was trained at {batches[label] / smallest:.3g}× the smallest global batch, but "
                f"is planned at {planned:.3g}×, in whole micro-batches. A larger --set accumulate=N comes closer."
            )
    if unknown := [label for label, run in runs.items() if read_spans(run.scenario) is None]:
        notes.append(
            f"The network of {join_labels(unknown, limit=3)} needs code or a file that reports do not load, so only "
            "the outermost axis of the mesh is planned across the sites."
        )
    return _add_study(comparison, study, {label: label for label in runs}, cluster, notes)


def _list_studied(study: Comparison) -> dict[str, StudiedRun]:
    _, tokens = choose_reference(study)
    runs = study.first_runs
    return {label: StudiedRun(runs[label], batch, tokens) for label, (batch, _) in count_batches(runs).items() if batch}


def _keep_compared_dtypes(methods: Mapping[str, dict[str, Any]], runs: Mapping[str, Run]) -> None:
    """Give a method its dtype of the study, if the plan's bf16 would erase its difference from another method."""
    for label, other in permutations(runs, 2):
        scenario = runs[label].scenario
        keys = _list_differing(select_method_settings(scenario), select_method_settings(runs[other].scenario))
        if all(key.startswith("wire.") for key in keys if not is_declared([key], _ACCOUNTED_KEYS)):
            precision = scenario.get("precision") or {}
            dtype = scenario.get("dtype", "float32")
            params = precision.get("param_dtype") or dtype
            grads = precision.get("reduce_dtype") or dtype
            for key, sent in (("wire.params", params), ("wire.grads", grads), ("wire.factors", dtype)):
                if methods[other].get(key) in ("bf16", "fp16"):
                    methods[label].setdefault(key, NATIVE_CODECS[sent])


@contextmanager
def _require_trust(asked: Mapping[str, Any]) -> Iterator[None]:
    """Block the code that only the runs name, and raise UntrustedCodeError if there is any."""
    with block_scenario_imports(asked) as gate:
        yield
    if gate.blocked:
        raise UntrustedCodeError(
            f"got methods whose plans would run {join_words(gate.blocked)}; expected --trust (in Python, trust=True): "
            "review the code, and add the flag if you trust it"
        )


def carry_settings(
    scenario: Mapping[str, Any], cluster: Scenario, batch_factor: float, given: Collection[str] = ()
) -> dict[str, Any]:
    """Return the overrides that give ``cluster`` a scenario's method and layout, at a multiple of its batch."""
    settings = {key: scenario[key] for key in METHOD_KEYS if scenario.get(key) is not None}
    settings |= {f"wire.{kind}": codec for kind, codec in settings.pop("wire", {}).items() if codec is not None}
    if settings.get("wire.params") not in (None, *NATIVE_CODECS.values()) and cluster.computes_in != cluster.dtype:
        settings["precision.param_dtype"] = cluster.computes_in  # which the cluster's own wire.params may have implied
    settings |= carry_layout(scenario, cluster, given)
    has_two_replicas = settings.get("mesh.replicas", cluster.mesh.replicas) == 2
    if scenario.get("mesh", {}).get("one_hop") and has_two_replicas and not {"mesh", "mesh.one_hop"} & {*given}:
        settings["mesh.one_hop"] = True
    return settings | {"accumulate": round(batch_factor * settings.get("accumulate", cluster.accumulate))}


def weigh_ranking(
    ranking: Ranking,
    study: Comparison | None,
    values: Mapping[str, float],
    given: Collection[str] = (),
    tokens: float | None = None,
) -> RealSizeComparison:
    """Compare the rows of a ranking that have a multiplier.

    Args:
        study: gives a row the multiplier of the method with its label, or else of that with its settings.
        values: the user's multipliers by row, which take precedence. Without a study, they refer to AdamW.

    Raises:
        InputError: if a value is not positive, its label is no row, or no row has a method of the study.
    """
    adamw = ADAMW.label
    rows = {row.candidate.label: row for row in ranking.methods if row is not ranking.one_site}
    aliases = {label: adamw for label, row in rows.items() if row.candidate.exact and label != adamw}
    methods = {label: dict(row.candidate.settings) for label, row in rows.items()}
    if OWN_METHOD in methods:
        methods[OWN_METHOD] = {key: getattr(ranking.scenario, key) for key in BASELINE} | methods[OWN_METHOD]
    multipliers = {adamw: TokenMultiplier(1.0, is_baseline=True)}
    matches: dict[str, str] = {}
    studied = {}
    notes = []
    if study is not None:
        rung = select_rung(study, ranking.scenario.mesh.replicas)
        measured = measure_token_multipliers(rung)
        for label in (label for label in rows if label not in aliases and label not in values):
            scenario = ranking.scenario if label == OWN_METHOD else rows[label].plan.scenario
            differing = {name: _compare_methods(run, scenario) for name, run in rung.first_runs.items()}
            equal = [name for name, keys in differing.items() if not keys]
            if name := next((name for name in (rows[label].candidate.name, label, *equal) if name in differing), None):
                matches[label] = name
                if differing[name]:
                    keys = join_words(differing[name], limit=4)
                    notes.append(f"The multiplier of {quote_label(label)} was measured with another {keys}.")
        if not matches:
            raise InputError(
                f"--multiplier: got a study of {join_labels(measured)}; expected methods with the labels or settings "
                f"of some rows: {', '.join(rows)}. `simdist report STUDY --model NAME` plans the study's own methods"
            )
        by_name = _list_studied(rung)
        studied = {label: by_name[name] for label, name in matches.items()}
        baseline = get_baseline(rung).label
        multipliers = {label: measured[name] for label, name in matches.items()}
        if baseline not in matches.values():
            multipliers[f"{baseline} of the study"] = measured[baseline]
    _check_values(values, [label for label in rows if label not in aliases and (study is not None or label != adamw)])
    multipliers |= {label: TokenMultiplier(float(value)) for label, value in values.items()}
    rated = {label: settings for label, settings in methods.items() if aliases.get(label, label) in multipliers}
    if unrated := [label for label in rows if label not in rated]:
        notes.append(f"Without a multiplier, and so not compared: {'; '.join(unrated)}.")
    comparison = compare_plans(
        ranking.scenario, rated, multipliers, given, tokens, aliases, frees_sharding=True, studied=studied
    )
    if study is None:
        return replace(comparison, notes=[*notes, *comparison.notes])
    return _add_study(comparison, study, matches, ranking.scenario, notes)


def _check_values(values: Mapping[str, float], known: Sequence[str]) -> None:
    for label, value in values.items():
        if label not in known:
            raise InputError(f"--multiplier: got {label!r}; expected one of {'; '.join(known)}.{suggest(label, known)}")
        if not (isinstance(value, int | float) and 0 < value < math.inf):
            raise InputError(f"--multiplier: got {value!r} for {label}; expected a positive number, such as 0.8")


def _compare_methods(run: Run, scenario: Scenario) -> list[str]:
    """Return the untuned settings in which two methods differ. Casts, which a plan chooses, do not count."""
    both = [select_method_settings(config) for config in (run.scenario, scenario.to_dict())]
    casts = (None, "fp32", "bf16", "fp16")
    return [
        key
        for key in _list_differing(*both)
        if is_declared([key], METHOD_KEYS) and not all(config.get(key) in casts for config in both)
    ]


def _list_differing(*settings: Mapping[str, Any]) -> list[str]:
    keys = dict.fromkeys(key for config in settings for key in config)
    return [key for key in keys if any(config.get(key) != settings[0].get(key) for config in settings)]


def _add_study(
    comparison: RealSizeComparison,
    ladder: Comparison,
    names: Mapping[str, str],
    cluster: Scenario,
    notes: Sequence[str],
) -> RealSizeComparison:
    """Add where the multipliers come from, and the caveats on them, given the study's name of each planned method."""
    study = select_rung(ladder, cluster.mesh.replicas)
    target, tokens = choose_reference(study)
    baseline = get_baseline(study).runs[0]
    parameters = baseline.summary.get("parameters")
    amount = f"{format_count(tokens)} {baseline.summary.get('batch_unit', 'examples')}"
    size = f" with {format_count(parameters)} parameters" if parameters else ""
    size += f", on the rung {study.rung.label}" if study.rung else ""
    source = f"to the study's {target.goal}, {target.rule}, for which the baseline took {amount}{size}"
    on_losses = (MODEL, BATCH, TUNING)
    notes = [
        *notes,
        *(difference.describe() for difference in study.data.differences if difference.condition in on_losses),
    ]
    if mid_run := [label for label in names if comparison.multipliers[label].source == "curves"]:
        notes.append(
            f"The multipliers of {join_labels(mid_run, limit=3)} are read from loss curves in the middle of runs, "
            "before their schedules end. Give the study budgets, such as [0.5, 1, 2], to use finished runs."
        )
    if not parameters:
        notes.append("The runs do not record their number of parameters, so the intervals omit the step to this size.")
    on_times = list_compute_caveats(study.shown_runs)  # the study's own times are not used
    caveats = [
        caveat for caveat in list_caveats(study.methods, study.shown, target, study.tunings) if caveat not in on_times
    ]
    notes += [*study.notices(), *caveats, *comparison.notes]
    setup = {**comparison.setup, "Multipliers": source}
    found = select_smallest(measure_rung_multipliers(ladder), study.rung) if study.rung else {}
    labels = {**names, comparison.baseline: get_baseline(study).label}
    smaller = {label: found[name] for label, name in labels.items() if name in found}
    omissions = [*_describe_misses(study, names, comparison.multipliers), *comparison.omissions]
    return replace(comparison, setup=setup, smaller=smaller, omissions=omissions, notes=[*dict.fromkeys(notes)])


def _describe_misses(
    study: Comparison, names: Mapping[str, str], multipliers: Mapping[str, TokenMultiplier]
) -> list[str]:
    """Return sentences on the methods that diverged or missed the target, and on those that cannot be evaluated."""
    methods = [method for method in study.methods if method.label in names.values()]
    reaching = [name for label, name in names.items() if math.isfinite(multipliers[label].value)]
    diverged = [
        method.label for method in methods if method.label not in reaching and any(run.diverged for run in method.runs)
    ]
    missed = [method.label for method in methods if method.label not in (*reaching, *diverged)]
    reasons = {"diverged in the study": diverged, "did not reach the study's target": missed}
    sentences = [f"Not ranked: {join_labels(labels)} {reason}." for reason, labels in reasons.items() if labels]
    study_plan = read_study_plan(study.shown_runs) or StudyPlan()
    return [*sentences, *describe_few_rounds(methods, reaching), *study_plan.notes]


def read_multipliers(sources: Sequence[str]) -> tuple[list[Path], dict[str, float]]:
    """Split the values of ``--multiplier`` into a study's folders and ``LABEL=X`` pairs.

    Raises:
        InputError: if a value is neither.
    """
    folders = [Path(text) for text in sources if Path(text).is_dir()]
    values = {}
    for text in (text for text in sources if Path(text) not in folders):
        label, _, number = text.rpartition("=")
        try:
            values[label.strip()] = float(number)
        except ValueError:
            raise InputError(
                f"--multiplier: got {text!r}; expected a study's folder, or LABEL=X as in Muon=0.8"
            ) from None
    labels = [family.label for family in FAMILIES]
    _check_values(values, [*labels, OWN_METHOD])  # before the ranking, which takes a while
    return folders, values
