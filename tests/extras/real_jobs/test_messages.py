"""On two and three replicas, a job sends its scenario's messages, and offers the model that the scenario scores."""

import numpy as np
import pytest
import torch

import simdist
from tests.extras.real_jobs import message_checks
from tests.extras.real_jobs.message_checks import METHODS, STEPS, list_catalog, make_scenario
from tests.extras.real_jobs.torchrun import run_torchrun


def run_ranks(folder, selection):
    run_torchrun(3, message_checks.__file__, folder, selection)
    return [torch.load(folder / f"{rank}.pt") for rank in range(3)]


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    return run_ranks(tmp_path_factory.mktemp("messages"), "methods")


def compare_with_scenario(found, scenario, folder):
    run = simdist.run(scenario, folder, progress=False)
    torch.testing.assert_close(found["params"], dict(run.parameters), rtol=0, atol=1e-9)
    ledger = run.ledger.query("axis == 'replicas' and purpose in ['grad_reduce', 'optimizer', 'outer_sync']")
    sent = ledger.groupby("step").sent_bytes_total.sum().reindex(range(1, STEPS + 1), fill_value=0)
    assert found["sent"] == (sent / scenario.mesh.replicas).round().tolist()
    assert found["rounds"] == np.diff(run.steps.simulated_seconds.dropna(), prepend=0).round().tolist()
    assert found["unfused"] == 0


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("replicas", [2, 3])
@pytest.mark.parametrize("name", METHODS)
def test_updates_bytes_and_longest_chain_are_the_scenarios(ranks, name, replicas, tmp_path):
    compare_with_scenario(ranks[0][name, replicas], make_scenario(METHODS[name], replicas), tmp_path)


@pytest.mark.slow
@pytest.mark.cover(0)
@pytest.mark.filterwarnings("ignore::UserWarning")  # some compressors were published with another optimizer
def test_the_whole_catalog_sends_its_scenarios_messages(tmp_path):
    catalog = list_catalog()
    for (name, replicas), found in run_ranks(tmp_path, "catalog")[0].items():
        print(name, replicas)
        compare_with_scenario(found, make_scenario(catalog[name], replicas), tmp_path / f"{name} {replicas}")


@pytest.mark.slow
def test_the_model_is_the_mean_in_the_context_and_after_the_last_step(ranks):
    mean = torch.stack([found["own"] for found in ranks]).mean(0)
    for rank, found in enumerate(ranks):
        assert found["own"][-1] == rank
        torch.testing.assert_close([found["mean"], found["final"]], [mean, mean], rtol=0, atol=1e-12)
        assert found["restored"].equal(found["own"])
        assert found["resumed"].equal(found["own"])
        assert "average_replicas" in found["step in context"]


@pytest.mark.slow
def test_a_wrapper_like_fabrics_saves_each_replicas_weights(ranks):
    for found in ranks:
        assert found["resumed from wrapper"].equal(found["own"])
        assert found["bytes of wrapper"]["replicas"] > 0


@pytest.mark.slow
def test_an_overflow_before_the_first_update_does_not_advance_the_schedule(ranks):
    assert [found["schedule after overflow"] for found in ranks] == [[0, 1]] * 3


@pytest.mark.slow
def test_saving_warns_only_while_the_replicas_differ(ranks):
    assert ranks[0]["warned"] == [True, False, True, False, False]


@pytest.mark.slow
def test_ddp_is_silent_in_local_steps_until_another_optimizer_takes_over(ranks):
    assert [found["local collectives"] for found in ranks] == [[], [], []]
    assert ranks[0]["after handover"].equal(ranks[2]["after handover"])


@pytest.mark.slow
def test_a_state_is_gathered_in_pieces_and_without_equal_weights(ranks):
    assert ranks[0]["largest buffer"] < ranks[0]["own"].nbytes
    keys = ranks[0]["of three"]["state"][0]
    assert [key for key in keys if key.endswith("@replica2")] == ["mean@replica2", "square@replica2", "step@replica2"]


@pytest.mark.slow
def test_the_number_of_replicas_changes_at_the_end_of_a_round(ranks):
    assert "3 replicas" in ranks[1]["fewer within a round"]
    for rank, found in enumerate(ranks):
        for index, saved in found["of three"]["state"].items():
            loaded = found["of three again"]["state"][index]
            assert loaded[f"square@replica{rank}"].equal(saved[f"square@replica{rank % 2}"])
            assert all(loaded[key].equal(saved[key]) for key in ("anchor", "outer_momentum", "local_steps"))
