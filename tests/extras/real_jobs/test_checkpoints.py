"""Every route of saving gives the updates of the uninterrupted run, or an error while it loads."""

import pytest
import torch

from tests.extras.real_jobs import checkpoint_checks
from tests.extras.real_jobs.checkpoint_checks import MESHES, RECIPES, ROUTES
from tests.extras.real_jobs.torchrun import run_torchrun

OF_RANK_0 = {"file of rank 0", "full", "broadcast"}
#: PyTorch distributes these files without a broadcast, which it cannot do for another rank's scalars.
DISTRIBUTED_FILES = {"converted", "full, consolidated"}


@pytest.fixture(scope="module", params=["quick", *(pytest.param(x, marks=pytest.mark.cover(0)) for x in RECIPES)])
def ranks(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("checkpoints")
    run_torchrun(4, checkpoint_checks.__file__, folder, request.param)
    return [torch.load(folder / f"{rank}.pt") for rank in range(4)]


def list_working_routes(recipe, move):
    """Return the routes that must resume, as the guide's table states them."""
    before, after = (MESHES[mesh] for mesh in move)
    if recipe == "torch":  # its first step creates its state, which has lists
        routes = {"file per rank", "distributed, cleared", "consolidated file"} if before == after else set()
        return routes | ({"file of rank 0"} if move == ("ddp", "ddp") else set())
    if before == after:
        routes = set(ROUTES) - (OF_RANK_0 if before[0] > 1 else {"file of rank 0"})
    elif recipe == "onebit_adam":  # each replica holds a slice of one error
        routes = set()
    elif before[0] == after[0] and recipe == "orth_dion":
        routes = set(ROUTES) - OF_RANK_0 - {"file per rank"}
    else:
        routes = DISTRIBUTED_FILES | {"consolidated file"} | ({"full"} if before[0] == 1 else set())
    if before[1] > 1:
        routes.discard("consolidated file")
    return routes - DISTRIBUTED_FILES if recipe == "powersgd" else routes


@pytest.mark.slow
def test_every_route_resumes_or_raises(ranks):
    assert ranks[0]
    for (recipe, move), (expected, found) in ranks[0].items():
        updates = {route: x for route, x in found.items() if not isinstance(x, str)}
        assert updates.keys() == list_working_routes(recipe, move), (recipe, move)
        is_same_mesh = MESHES[move[0]] == MESHES[move[1]]
        if recipe == "4-bit" and not is_same_mesh:
            # Other replicas round differently, so only the routes agree.
            expected = updates["converted"]
        for route, update in updates.items():
            tolerance = 0 if is_same_mesh else 1e-12
            torch.testing.assert_close(update, expected, rtol=0, atol=tolerance, msg=str((recipe, move, route)))
            assert all(torch.equal(other[recipe, move][1][route], update) for other in ranks[1:])
