"""Collective algorithms (:class:`Plan`) and *profiles*: rules, such as NCCL's, that pick one per collective.

Importing this package registers the built-in ones. To add one, create a module and import it here.
"""

from inspect import isabstract

from pydantic import ValidationError

from simdist._src.base.errors import InputError
from simdist._src.base.settings import describe_first_error
from simdist._src.base.settings.registry import parse_call
from simdist._src.clock.communication.algorithms.auto import Auto
from simdist._src.clock.communication.algorithms.base import OPS, Collectives, GroupShape, Plan, collectives
from simdist._src.clock.communication.algorithms.bidirectional_ring import BidirectionalRing
from simdist._src.clock.communication.algorithms.binomial_tree import BinomialTree
from simdist._src.clock.communication.algorithms.bruck import Bruck
from simdist._src.clock.communication.algorithms.direct import Direct
from simdist._src.clock.communication.algorithms.double_binary_tree import DoubleBinaryTree
from simdist._src.clock.communication.algorithms.gloo import Gloo
from simdist._src.clock.communication.algorithms.halving_doubling import HalvingDoubling
from simdist._src.clock.communication.algorithms.mpi import Mpi
from simdist._src.clock.communication.algorithms.nccl import Nccl
from simdist._src.clock.communication.algorithms.pairwise import Pairwise
from simdist._src.clock.communication.algorithms.parameter_server import ParameterServer
from simdist._src.clock.communication.algorithms.recursive_doubling import RecursiveDoubling
from simdist._src.clock.communication.algorithms.ring import Ring
from simdist._src.clock.communication.algorithms.scatter_all_gather import ScatterAllGather
from simdist._src.clock.communication.algorithms.transfers import Moves, Phase, Round, Rounds, chunk_sizes
from simdist._src.clock.communication.algorithms.two_level import TwoLevel

__all__ = [
    "OPS",
    "Auto",
    "BidirectionalRing",
    "BinomialTree",
    "Bruck",
    "Collectives",
    "Direct",
    "DoubleBinaryTree",
    "Gloo",
    "GroupShape",
    "HalvingDoubling",
    "Moves",
    "Mpi",
    "Nccl",
    "Pairwise",
    "ParameterServer",
    "Phase",
    "Plan",
    "RecursiveDoubling",
    "Ring",
    "Round",
    "Rounds",
    "ScatterAllGather",
    "TwoLevel",
    "chunk_sizes",
    "collectives",
    "collectives_named",
]


def collectives_named(text: str) -> Collectives:
    """Build the collective algorithm, or the rule for selecting one, that a ``network.collectives`` value names.

    Args:
        text: a name or import path with optional settings in parentheses, such as ``ring``, ``gloo``,
            ``double_binary_tree(chunk=1MiB)`` or ``path/to/file.py:MyPlan``.

    Raises:
        InputError: if the name or a setting is unknown, or the path is not a concrete :class:`Collectives` subclass.
    """
    name, settings = parse_call("collectives", text)
    cls = collectives.get(name)
    if not (isinstance(cls, type) and issubclass(cls, Collectives)) or isabstract(cls):
        raise InputError(
            f"got collectives {text!r}, which is {cls!r}; expected a subclass of "
            "simdist.communication.algorithms.Plan or Collectives that implements all abstract methods"
        )
    try:
        return cls(**settings)
    except ValidationError as error:
        raise InputError(f"got collectives {text!r}: {describe_first_error(error, cls)}") from None
