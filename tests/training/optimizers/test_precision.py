"""Spectral and low-rank methods at realistic sizes in low precision, against float64 (docs/catalogue.md)."""

from __future__ import annotations

import pytest
import torch

from simdist._src.training.optimizers import optimizers
from simdist._src.training.optimizers.spectral import SpectralOptimizer
from simdist._src.worker.linalg.truncated_svd import leading_pairs
from simdist.program.random import normal
from tests.training.optimizers.precision_runs import compute_update, make_gradient

HALVES = {"bf16": "bfloat16", "fp16": "float16"}
WIRES = ("params", "grads", "factors", "statistics", "vectors")
PRECISIONS = {
    "float32": {},
    "bfloat16": {"dtype": "bfloat16"},
    **{key: {"optimizer": {key: "bfloat16"}} for key in ("state_dtype", "ns_dtype")},
    # without loss scaling, which would skip the first of a few steps
    **{
        f"mixed {name}": {"precision": {"param_dtype": dtype, "reduce_dtype": dtype, "loss_scale": None}}
        for name, dtype in HALVES.items()
    },
    **{f"{key} {name}": {"wire": {key: name}} for key in WIRES for name in HALVES},
}
ORTH_DION = {
    "orth_dion": {},
    "one pass": {"gram_passes": 1},
    "auto passes": {"gram_passes": "auto"},
    "all_to_all": {"orthonormalization": "all_to_all"},
    "polar": {"right_factor": "polar"},
    "interp": {"right_factor": "interp", "tau": 0.5},
    "block_qr": {"right_factor": "block_qr", "block": 8},
    "qr_raw": {"right_factor": "qr_raw"},
    "exact_svd": {"right_factor": "exact_svd"},
    "rcqr": {"left_factor": "rcqr"},
    "cqr": {"left_factor": "cqr", "cqr_warmup": 0},
}
HSDP = {"replicas": 2, "shards": 2}


def list_methods(rank):
    ranked = ("dion", "ada_orth_dion", "adadion_v1", "adadion_v2", "adadion_v3", "ef21_muon")
    rules = {
        **{key: {"name": "orth_dion", "rank": rank, **more} for key, more in ORTH_DION.items()},
        **{name: {"name": name, "rank": rank} for name in ranked},
        **{name: {"name": name} for name in ("muon", "muon_bp", "normuon", "numuon", "swan")},
        # all rows, since rounding may legitimately change which rows are the largest
        **{name: {"name": name, "fraction": 1.0} for name in ("dion2", "dion3")},
        "muon svd": {"name": "muon", "kernel": "svd"},
        "numuon krylov": {"name": "numuon", "rank_schedule": {"start": 0.125}, "krylov": {}},
    }
    methods = {key: {"optimizer": rule} for key, rule in rules.items()}
    methods["ef21_muon"]["mesh"] = HSDP
    methods["orth_dion hsdp"] = {**methods["orth_dion"], "mesh": HSDP}
    compression = {"replicas": {"name": "powersgd", "rank": rank, "min_rate": 0.5}}
    return methods | {"powersgd": {"optimizer": {"name": "sgd"}, "compression": compression, "mesh": HSDP}}


def run_method(method, rank, spectrum, changes):
    settings = list_methods(rank)[method]
    optimizer = {"lr": 1.0, **settings["optimizer"], **changes.get("optimizer", {})}
    return compute_update(spectrum, **{**settings, **changes, "optimizer": optimizer})


def assert_matches_float64(method, rank, spectrum, precisions, tolerance=0.1, **settings):
    expected = run_method(method, rank, spectrum, {"dtype": "float64", **settings})
    fields = optimizers.get(list_methods(rank)[method]["optimizer"]["name"]).model_fields
    if method == "muon svd":
        fields = {key: field for key, field in fields.items() if key != "ns_dtype"}
    failures = {}
    for name in precisions:
        if not PRECISIONS[name].get("optimizer", {}).keys() <= fields.keys():
            continue
        update = run_method(method, rank, spectrum, PRECISIONS[name] | settings)
        error, size = float((update - expected).norm() / expected.norm()), float(update.norm() / expected.norm())
        # the signs of qr_raw are discontinuous in its input, so only its size is comparable
        if not ((error < tolerance or method == "qr_raw") and abs(size - 1) < 0.03):
            failures[name] = error, size
    assert not failures, str(failures)


def count_directions(update):
    return int((torch.linalg.svdvals(update) > 0.5).sum())


def test_every_spectral_optimizer_is_covered():
    spectral = {name for name in optimizers.names() if issubclass(optimizers.get(name), SpectralOptimizer)}
    assert spectral <= {method["optimizer"]["name"] for method in list_methods(16).values()}


def test_float64_reference_is_the_published_step():
    gradient = make_gradient()
    u = torch.linalg.qr(gradient.T @ normal((256, 64), 0, "V/w")).Q
    q, r = torch.linalg.qr(gradient @ u)
    torch.testing.assert_close(run_method("orth_dion", 64, {}, {"dtype": "float64"}), q * r.diagonal().sign() @ u.T)


@pytest.mark.slow
@pytest.mark.parametrize("method", [*ORTH_DION, "ada_orth_dion", "dion", "powersgd"])
def test_bfloat16_matches_float64(method):
    assert_matches_float64(method, 64, {}, ["bfloat16"])


@pytest.mark.slow
@pytest.mark.parametrize("method", ["orth_dion", "auto passes", "dion", "normuon", "dion3"])
@pytest.mark.parametrize("scale", [1e-3, 1e3])
def test_float16_statistics_do_not_overflow_or_underflow(method, scale):
    assert_matches_float64(method, 64, {"scale": scale}, ["statistics fp16"])


def test_bfloat16_gram_matrix_is_accurate_at_high_rank():
    assert_matches_float64("orth_dion", 128, {}, ["statistics bf16"], tolerance=0.01)


def test_one_pass_with_a_coarse_gram_matrix_stays_bounded():
    update = run_method("one pass", 64, {"decay": 2}, PRECISIONS["statistics bf16"])
    assert 0.9 < torch.linalg.matrix_norm(update, 2) < 1.5


@pytest.mark.slow
@pytest.mark.parametrize("method", ["orth_dion", "all_to_all", "exact_svd"])
@pytest.mark.parametrize(
    ("precision", "spectrum", "directions"),
    [
        ("float32", {"rank": 8}, 8),
        ("float32", {"decay": 3}, 64),
        ("bfloat16", {"rank": 8}, 8),
        ("bfloat16", {"decay": 2}, 64),
    ],
    ids=str,
)
def test_weak_directions_are_kept_and_absent_ones_are_not(method, precision, spectrum, directions):
    assert count_directions(run_method(method, 64, spectrum, PRECISIONS[precision])) == directions


def test_owners_do_not_take_the_rounding_of_a_sent_factor_for_directions():
    assert count_directions(run_method("all_to_all", 64, {"rank": 8}, PRECISIONS["factors bf16"])) == 8


@pytest.mark.parametrize("rank", [8, 256])
def test_truncated_svd_finds_the_rank_in_float32(rank):
    assert count_directions(leading_pairs(make_gradient(decay=2, rank=rank).float(), 256)) == rank


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("method", list_methods(16))
def test_every_method_matches_float64_in_every_precision(method):
    # Newton-Schulz in bfloat16 amplifies rounding in the null space of EF21's low-rank estimate
    tolerance = 0.25 if method == "ef21_muon" else 0.1
    # two steps, so that the stored state matters
    assert_matches_float64(method, 16, {"decay": 0.5}, PRECISIONS, tolerance, steps=2)


@pytest.mark.slow
@pytest.mark.cover(0)
@pytest.mark.parametrize("method", [*ORTH_DION, "orth_dion hsdp", "ada_orth_dion", "dion", "powersgd"])
def test_rank_128_updates_match_float64(method):
    assert_matches_float64(
        method,
        128,
        {"rows": 1024, "columns": 256, "decay": 0.5},
        ["bfloat16", "factors bf16", "statistics bf16", "statistics fp16"],
    )


@pytest.mark.cover(1, ids=["-(256|512)-", "powersgd"])
@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "columns", "rank", "decay", "precisions"),
    [
        ("orth_dion", 2048, 512, 2, ["float32", "statistics bf16"]),
        ("orth_dion", 256, 64, 1, ["bfloat16"]),
        ("orth_dion", 512, 512, 0.5, ["factors bf16", "statistics fp16"]),
        ("all_to_all", 256, 64, 3, ["float32"]),
        ("exact_svd", 512, 512, 2, ["float32"]),
        ("muon svd", 512, 512, 2, ["float32"]),
        ("powersgd", 2048, 128, 2, ["float32", "factors bf16"]),
    ],
    ids=str,
)
def test_updates_of_large_matrices_match_float64(method, columns, rank, decay, precisions):
    assert_matches_float64(method, rank, {"rows": 2048, "columns": columns, "decay": decay}, precisions)
