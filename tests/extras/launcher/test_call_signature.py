"""A module's call is replayed only if no hook of a submodule has to run."""

import pytest
from torch import nn

from simdist._src.extras.launcher.rank.call_signature import NotRepeatableError, describe_call


@pytest.mark.parametrize("kind", ["forward", "forward_pre", "full_backward", "full_backward_pre"])
def test_only_a_submodules_hook_prevents_a_replay(kind):
    model = nn.Sequential(nn.Linear(2, 2))
    getattr(model, f"register_{kind}_hook")(print)
    describe_call(model, (), {})
    getattr(model[0], f"register_{kind}_hook")(print)
    with pytest.raises(NotRepeatableError):
        describe_call(model, (), {})
