"""Backward-compatibility wrappers that let code written for earlier simdist releases pass its old arguments."""

from __future__ import annotations

from functools import wraps
from typing import Any


def accept_keyword(cls: type, method: str, old: str, new: str) -> None:
    """Patch ``cls.method`` to accept the keyword ``old`` as an alias of its argument ``new``."""
    import inspect  # slow to import, and `import simdist` loads this module

    function = vars(cls).get(method)
    if not inspect.isfunction(function) or new not in inspect.signature(function).parameters:
        return

    @wraps(function)
    def translated(*args: Any, **kwargs: Any) -> Any:
        if old in kwargs:
            kwargs[new] = kwargs.pop(old)
        return function(*args, **kwargs)

    setattr(cls, method, translated)


def _name_arguments(names: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
    return dict(zip(names.split(), args, strict=False)) | kwargs


def init_stack(init: Any, self: Any, *args: Any, **kwargs: Any) -> None:
    """Convert deprecated ``Stack(names, shape, rows, count, mesh, decay)`` arguments and call the real ``init``."""
    if len(args) + len(kwargs) == 6:
        args, kwargs = (), vars(self.of(*args, **kwargs))
    init(self, *args, **kwargs)


def init_assignment(init: Any, self: Any, *args: Any, **kwargs: Any) -> None:
    """Call ``init``, the constructor of an optimizer's parameter group (``Assignment``), accepting its old signature.

    ``Assignment(stack, rule)`` becomes ``Assignment(stack.names, stack.shape, stack, rule)``.
    """
    if len(args) + len(kwargs) == 2:
        kwargs = _name_arguments("stack rule", args, kwargs)
        args = (kwargs["stack"].names, kwargs["stack"].shape)
    init(self, *args, **kwargs)


def init_job(init: Any, self: Any, *args: Any, **kwargs: Any) -> None:
    """Convert ``Job(...)`` arguments from their deprecated order and call ``init``, the real ``Job.__init__``.

    The removed arguments ``gradient_rule`` and ``privacy`` are added to the job's gradient ``transforms``.
    """
    if len(args) > 7 and isinstance(args[7], bool):
        args, kwargs = (
            args[:7],
            _name_arguments("vectors_apart evaluate_every measure_every compressions", args[7:], kwargs),
        )
    args, kwargs = args[:31], _name_arguments("gradient_rule shard_dims shard_rules privacy", args[31:], kwargs)
    given = {name: kwargs.pop(name) for name in ("gradient_rule", "privacy") if name in kwargs}
    init(self, *args, **kwargs)
    for name, new in given.items():
        others = tuple(one for one in self.transforms if one is not getattr(self, name))
        object.__setattr__(self, "transforms", others if new is None else (*others, new))


def init_unit_layout(init: Any, self: Any, *args: Any, **kwargs: Any) -> None:
    """Call ``init``, the real ``UnitLayout.__init__``, filling in the fields that old seven-argument calls lack."""
    if len(args) + len(kwargs) == 7:
        from simdist.compute_types import FULL_RECOMPUTE

        kwargs = _name_arguments("name pieces groups buffers forward_flops backward_flops regather", args, kwargs)
        args = ()
        kwargs = {"differentiated": True, "root": False, "again": FULL_RECOMPUTE, **kwargs}
    init(self, *args, **kwargs)


def init_unit(init: Any, self: Any, *args: Any, activations: Any = None, **kwargs: Any) -> None:
    """Call ``init``, the real ``Unit.__init__``, and keep the deprecated argument ``activations`` as an attribute."""
    if len(args) == 6 and not isinstance(args[5], int):
        args, activations = args[:-1], args[-1]
    init(self, *args, **kwargs)
    if activations is not None:
        object.__setattr__(self, "activations", activations)


def init_pass(init: Any, self: Any, *args: Any, **kwargs: Any) -> None:
    """Convert deprecated ``RecordedPass(gathers, compute, reductions)`` arguments and call the real ``init``."""
    if len(args) == 3 and isinstance(args[2], list):
        args = (*args[:2], False, args[2])
    init(self, *args, **kwargs)
