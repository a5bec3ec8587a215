"""Scripts for Hugging Face Trainer, accelerate and Lightning get their own steps, and the bytes of the closed form."""

import pytest

import simdist
from tests.extras.launcher.scripts import frameworks
from tests.extras.launcher.test_scripts import sum_bytes

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("warm_host")]

#: The variables that docs/launch_reference.md gives in place of accelerate's configuration file.
FSDP = {"ACCELERATE_USE_FSDP": "true", "FSDP_VERSION": "2", "ACCELERATE_MIXED_PRECISION": "bf16"}
ELEMENTS = frameworks.WIDTH**2


@pytest.mark.external
@pytest.mark.parametrize(
    ("framework", "variables", "reduced"),
    [
        *((name, {}, 2 * 4 * ELEMENTS) for name in ("trainer", "lightning")),
        ("accelerate", {}, 2 * 4 * ELEMENTS),
        ("accelerate", FSDP, 2 * ELEMENTS),
    ],
)
def test_steps_and_bytes(framework, variables, reduced, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    run = simdist.launch(frameworks.__file__, [framework], workers=2)
    sent = [sum_bytes(run.ledger, step=step, purpose="grad_reduce") for step in run.steps.step]
    assert sent == [reduced] * frameworks.STEPS
    assert ("param_gather" in set(run.ledger.purpose)) == bool(variables)
    assert run.summary["steady_steps"]["period"] == 1
