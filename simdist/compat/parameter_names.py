"""The names under which release 0.1.0 returned a run's final parameters.

It returned them as the workers store them, so each matrix of a split weight had its own name, such as
``attention.in_proj_weight.1``. A run now returns the model's state dict, in which those names can still be looked up.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import Any

from simdist.errors import warn_deprecated


class AliasedStateDict(dict[str, Any]):
    """A state dict that also finds former names. They are not listed, so a strict ``load_state_dict`` accepts it.

    Args:
        find_former: returns the tensor of a name that is not in ``state``, or None.
    """

    def __init__(self, state: Mapping[str, Any], find_former: Callable[[str], Any]) -> None:
        super().__init__(state)
        self._find_former = find_former

    def __missing__(self, name: str) -> Any:
        if not isinstance(name, str) or (value := self._find_former(name)) is None:
            raise KeyError(name)
        warn_deprecated(f"the parameter name {name!r}", "the model's own name and shape, as in its state dict")
        return value

    def __contains__(self, name: object) -> bool:
        return super().__contains__(name) or (isinstance(name, str) and self._find_former(name) is not None)

    def get(self, name: str, default: Any = None) -> Any:
        return self[name] if name in self else default  # noqa: SIM401 (this is `get`)

    def __reduce__(self) -> tuple[Any, ...]:
        # torch.load accepts only a few classes by default.
        return OrderedDict, (), None, None, iter(self.items())


def add_stored_names(state: dict[str, Any], stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``state``, in which the tensors that the workers ``stored`` under other names can also be looked up."""
    former = {name: x.cpu() for name, x in stored.items() if name not in state}
    return AliasedStateDict(state, former.get) if former else state
