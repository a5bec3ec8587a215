"""Noise that is correlated over steps."""

import numpy as np
from scipy.linalg import toeplitz

from simdist._src.extras.catalog.contrib.dp_ftrl import DPFTRLNoise
from simdist._src.runs.privacy_accounting import summarize_privacy
from tests.extras.catalog.contrib.problems import MODULE, assert_close, configure, make_job


def test_weights_invert_the_square_root_of_the_prefix_sums():
    weights = DPFTRLNoise(bands=6).weigh_steps()
    root = np.linalg.inv(np.tril(toeplitz(weights)))
    assert weights[:4] == (1, -1 / 2, -1 / 8, -1 / 16)
    np.testing.assert_allclose(root @ root, np.tri(6), atol=1e-12)


def test_noise_is_filtered_central_noise_without_an_epsilon():
    scenarios = [configure(MODULE, 4, 2, privacy={"noise": x}) for x in ("central", {"name": "dp_ftrl", "bands": 3})]
    central, correlated = map(make_job, scenarios)
    z = [0, 0, *(central.privacy.draw_noise(1, step, 5) for step in range(1, 5))]
    for step in range(1, 5):
        assert_close(correlated.privacy.draw_noise(1, step, 5), z[step + 1] - z[step] / 2 - z[step - 1] / 8)
    entry = summarize_privacy(scenarios[1], correlated)["privacy"]
    assert entry["epsilon"] is None
    assert "correlated" in entry["reason"]
