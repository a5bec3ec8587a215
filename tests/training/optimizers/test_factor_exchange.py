"""Factors in a codec: a dense reference, the error-feedback identity, the hook, and the setting ``form``."""

import pytest
import torch

from simdist._src.runs.scenario.overrides import override
from simdist.optimizers import AdaDionV3, AdaOrthDion, Dion, OrthDion
from simdist.program import MeshShape
from simdist.program.random import normal
from tests.runs.recipes import make_scenario
from tests.training.optimizers import harness

MATRIX = harness.Parameter("w", (13, 10), "matrix")
GRADIENT = harness.random_gradient([MATRIX])
SETTINGS = {"lr": 0.1, "rank": 2, "form": "momentum"}


def train(rule, mesh, steps=4):
    return harness.train(harness.Coroutines(), mesh, rule, [MATRIX], GRADIENT, steps).results


def orthonormalize(x):
    q, r = torch.linalg.qr(x)
    return q * r.diagonal().sign()


class RoundedFactors(OrthDion):
    async def exchange_factor(self, stack, part, factor, channel):
        sent = factor.bfloat16().double()
        return await channel.axis.mean(sent), sent


@pytest.mark.cover("pairs")
@pytest.mark.parametrize("feedback", [True, False])
@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize("is_hook", [False, True])
def test_two_replicas_match_a_dense_implementation(feedback, shards, is_hook):
    x = harness.first_value(MATRIX)
    basis = orthonormalize(normal((13, 2), 0, "V/w"))
    residuals = torch.zeros(2, 13, 10, dtype=torch.float64)
    for step in range(4):
        gradients = torch.stack([GRADIENT("w", step, worker) for worker in range(2 * shards)])
        momenta = residuals + gradients.unflatten(0, (2, shards)).mean(1)
        u = orthonormalize((momenta.mT @ basis).bfloat16().double().mean(0))
        sent = (momenta @ u).bfloat16().double()
        basis = orthonormalize(sent.mean(0))
        x = x - 0.1 * 1.3**0.5 * basis @ u.T
        residuals = momenta - 0.5 * (sent if feedback else momenta @ u) @ u.T
    settings = {**SETTINGS, "factor_feedback": feedback}
    rule = RoundedFactors(**settings) if is_hook else OrthDion(**settings, factor_codec="bf16")
    for trained in train(rule, MeshShape(2, shards)):
        torch.testing.assert_close(trained.parameters["w"], x, atol=1e-10, rtol=0)


@pytest.mark.parametrize(
    "codec",
    ["bf16", "int4(bucket=8)", "sign", "topk(k=10)", "fp8_e4m3", "qsdp", "randk(k=9, values=fp64)", "threshold"],
)
@pytest.mark.parametrize("mesh", [MeshShape(2, 1), MeshShape(3, 2)], ids=["whole", "sharded"])
@pytest.mark.slow
@pytest.mark.cover(6, ids=["sharded", "bf16", "int4"])
def test_residual_holds_all_that_was_not_delivered(codec, mesh):
    if codec == "threshold":  # the test driver needs equal sizes in all groups
        mesh = MeshShape(mesh.replicas, 1)
    delivered = [0] * mesh.workers

    class Recording(OrthDion):
        async def adapt(self, stack, worker, seen, state):
            delivered[worker.index] += 0.5 * seen.w @ seen.u.mT
            return state

    results = train(Recording(**SETTINGS, factor_codec=codec), mesh)
    totals = torch.stack([one.states[0].buffer + sent for one, sent in zip(results, delivered, strict=True)])
    total = torch.cat([*totals.unflatten(0, (mesh.replicas, mesh.shards)).mean(0)], -2)
    expected = torch.zeros_like(total)
    expected[0, :13] = sum(harness.mean_gradient(GRADIENT, mesh)("w", step) for step in range(4))
    torch.testing.assert_close(total, expected, atol=1e-12, rtol=0)
    assert all(torch.equal(one.parameters["w"], results[0].parameters["w"]) for one in results)
    assert not results[-1].shards[0][1:].any()
    assert not results[-1].shards[0][0, 13 // mesh.shards :].any()


@pytest.mark.parametrize("codec", ["int4(rounding=nearest)", "sign", "topk(fraction=0.5)"])
def test_large_matrix_does_not_affect_another_of_its_stack(codec):
    def gradient(name, step, worker):
        return GRADIENT("w", step, worker) * (1 if name == "w" else 1e6)

    rule = OrthDion(**SETTINGS, factor_codec=codec)
    pair = [MATRIX, harness.Parameter("large", MATRIX.shape, "matrix")]
    got = harness.train(harness.Coroutines(), MeshShape(3, 1), rule, pair, gradient, 4).results[0]
    torch.testing.assert_close(got.parameters["w"], train(rule, MeshShape(3, 1))[0].parameters["w"])


@pytest.mark.slow
def test_residuals_stay_closer_than_when_the_mean_is_subtracted():
    def measure_drift(**settings):
        first, second = train(OrthDion(**SETTINGS, **settings), MeshShape(2, 1), 80)
        return (first.states[0].buffer - second.states[0].buffer).norm()

    assert measure_drift(factor_codec="int4") < measure_drift() / 2


@pytest.mark.parametrize("kind", [Dion, AdaOrthDion, AdaDionV3])
def test_lossless_codec_changes_no_low_rank_optimizer(kind):
    settings = {"lr": 0.1, "rank": 2, "cleared": "own", **({} if kind is Dion else {"replica_sync": "factors"})}
    expected, got = (train(kind(**settings, factor_codec=codec), MeshShape(3, 1))[0] for codec in (None, "fp64"))
    torch.testing.assert_close(got.parameters, expected.parameters, atol=1e-10, rtol=0)


def test_form_selects_defaults_that_explicit_settings_override():
    def describe(scenario):
        return scenario.optimizer.error_feedback, scenario.optimizer.beta, scenario.optimizer.scale

    momentum = make_scenario({"optimizer.form": "momentum"})
    assert describe(momentum) == ("code", 0.5, "spectral")
    assert describe(make_scenario({"optimizer.beta": 1, "optimizer.form": "momentum"})) == ("code", 1, "spectral")
    assert describe(override(momentum, {"optimizer.scale": "none"})) == ("code", 0.5, "none")
    assert override(momentum, {"optimizer.form": "paper"}).to_yaml() == make_scenario({}).to_yaml()
