"""The covariance of the noise over replicas, and Poisson sampling."""

import itertools
from dataclasses import replace

import numpy as np
import pytest
import torch
from scipy.optimize import minimize

from simdist._src.models.data.shards import DataShards
from simdist._src.runs.scenario import NOISE
from simdist._src.training.parallelism.privacy.mechanism import GaussianMechanism
from simdist._src.training.parallelism.privacy.noise import UNMIXED_WEIGHT, NoisePeers
from simdist._src.training.parallelism.privacy.sampling import PoissonSampler
from simdist._src.training.schedules.decentralized.graphs import GraphSettings, mixing_matrix
from simdist.errors import InputError

GIVEN = [[3.0, -1.0, 0.0, 0.0], [-1.0, 2.0, 0.5, 0.0], [0.0, 0.5, 1.0, 0.0], [0.0, 0.0, 0.0, 4.0]]
NOISES = ["independent", "decor", {"name": "covariance", "matrix": GIVEN}, "corn_dsgd"]


def weigh(noise, mixing):
    return NOISE.instantiate(noise).weigh_streams(NoisePeers(len(mixing), 1, lambda: [mixing]))


def to_covariance(streams):
    rows = [[sum(weight * b.get(key, 0.0) for key, weight in a.items()) for b in streams] for a in streams]
    return torch.tensor(rows, dtype=torch.float64)


def mix(graph, replicas=4):
    return mixing_matrix(GraphSettings(graph=graph), replicas)


@pytest.mark.slow
@pytest.mark.parametrize("noise", NOISES, ids=str)
def test_drawn_noise_has_the_covariance_and_the_privacy_of_independent_noise(noise):
    streams = weigh(noise, mix("star"))
    covariance = to_covariance(streams)
    assert covariance.inverse().diagonal().max() == pytest.approx(1)
    # Replica 0 is a server, and each replica has two workers.
    mechanism = GaussianMechanism(clip=0.5, noise_multiplier=4.0, streams=streams, workers=range(2, 10), seed=0)
    draws = [mechanism.draw_noise(worker, 1, 20_000) for worker in range(2, 10)] + [mechanism.draw_noise(2, 2, 20_000)]
    expected = torch.block_diag(torch.kron(covariance, torch.eye(2)), covariance[:1, :1])
    # Whitening makes the comparison as sharp in the directions that cancel as in the others.
    white = torch.linalg.solve_triangular(torch.linalg.cholesky(expected), torch.stack(draws) / 2, upper=False)
    torch.testing.assert_close(white.cov(), torch.eye(9, dtype=torch.float64), rtol=0, atol=0.04)


def test_a_given_covariance_keeps_its_shape():
    covariance, given = to_covariance(weigh(NOISES[2], mix("ring"))), torch.tensor(GIVEN, dtype=torch.float64)
    torch.testing.assert_close(covariance / covariance[0, 0], given / given[0, 0])


def test_decor_adds_the_laplacian_and_cancels_in_the_mean():
    streams = weigh({"name": "decor", "ratio": 3}, mix("ring", 5))
    identity, own = torch.eye(5, dtype=torch.float64), streams[0][0]
    laplacian = 2 * identity - identity.roll(1, 0) - identity.roll(-1, 0)
    torch.testing.assert_close(to_covariance(streams), own**2 * (identity + 9 * laplacian))
    assert float(to_covariance(streams).sum()) == pytest.approx(5 * own**2)


@pytest.mark.slow
@pytest.mark.parametrize("graph", ["ring", "star", "exponential", "complete"])
def test_optimized_covariances_leave_less_noise_after_mixing(graph):
    mixing = mix(graph, 8)
    corn, decor, independent = (
        (mixing @ to_covariance(weigh(noise, mixing)) @ mixing.T).trace()
        for noise in ("corn_dsgd", "decor", "independent")
    )
    assert corn <= decor * 1.001 < independent
    if graph == "complete":  # central DP leaves a variance of 1 / 64 on each of the 8 replicas
        assert 1 / 8 < corn < 1.1 / 8


def test_corn_dsgd_agrees_with_a_general_solver():
    mixing = mixing_matrix(GraphSettings(edges=[[0, 1], [1, 2], [2, 3], [1, 3], [3, 4]]), 5)
    objective = mixing.T @ mixing + UNMIXED_WEIGHT * torch.eye(5)

    def evaluate(entries):
        # Rows of unit length parametrize every inverse covariance whose diagonal is 1.
        leaf = torch.tensor(entries, requires_grad=True)
        rows = torch.nn.functional.normalize(leaf.view(5, 5))
        value = torch.linalg.solve(rows @ rows.T, objective).trace()
        return value.item(), torch.autograd.grad(value, leaf)[0].numpy()

    best = minimize(evaluate, np.eye(5).ravel(), jac=True, method="BFGS").fun
    assert float((objective @ to_covariance(weigh("corn_dsgd", mixing))).trace()) == pytest.approx(best, rel=1e-5)


@pytest.mark.parametrize("matrix", [[[1, 0]], [[1, 0.5], [0, 1]], [[1, -1], [-1, 1]]], ids=str)
def test_invalid_covariances_are_rejected(matrix):
    with pytest.raises(ValueError, match="matrix"):
        NOISE.instantiate({"name": "covariance", "matrix": matrix})


def test_noise_must_fit_the_replicas():
    with pytest.raises(InputError, match=r"privacy\.noise\.matrix: got 4"):
        weigh(NOISES[2], mix("ring", 3))
    with pytest.raises(InputError, match=r"privacy\.noise: got 'decor'"):
        weigh("decor", torch.ones(1, 1, dtype=torch.float64))


def make_sampler(lengths, workers, batch, replica_workers=1, accumulate=1):
    empty = np.zeros(0, np.int64)
    data = DataShards(np.array(lengths), "examples", 1, batch, 0, None, empty, empty, lambda: None)
    return PoissonSampler(replace(data, workers=workers), replica_workers, accumulate)


@pytest.mark.slow
@pytest.mark.parametrize("data_shard", [None, 1])
def test_examples_are_sampled_independently_at_their_rate(data_shard):
    sampler, steps = make_sampler([6, 12, 24], range(2, 4), 3, replica_workers=2), 1000
    counts, sizes = np.zeros((steps, 42)), np.zeros((steps, 2))
    for step, slot in itertools.product(range(steps), (2, 3)):
        selected = sampler.select(slot, step, data_shard)
        np.add.at(counts[step], selected, 1)
        sizes[step, slot - 2] = len(selected)
    rates = np.repeat([1 / 3, 1 / 6, 1 / 12] if data_shard is None else [0, 1 / 2, 0], [6, 12, 24])
    assert sampler.compute_rate(1, assigned=data_shard is not None) == pytest.approx(rates[6])
    assert counts.max() == 1
    np.testing.assert_allclose(counts.mean(0), rates, atol=0.06)
    # Batches of a fixed size would have no variance.
    assert counts.sum(1).var() == pytest.approx((rates * (1 - rates)).sum(), rel=0.15)
    np.testing.assert_allclose(sizes.mean(0), 3, atol=0.2)


def test_the_sample_of_a_step_does_not_depend_on_the_mesh():
    one, many = make_sampler([20, 30], range(1), 12), make_sampler([20, 30], range(3), 2, accumulate=2)
    assert sorted(one.select(0, 1)) == sorted(np.concatenate([many.select(slot, 1) for slot in range(6)]))


def test_a_worker_samples_only_its_own_data_shard():
    sampler = make_sampler([5, 50], range(2), 8)
    assert sorted(sampler.select(0, 1)) == [0, 1, 2, 3, 4]
    assert min(sampler.select(1, 1)) >= 5
