"""Gradient compression and robust aggregation methods.

To add one, create a module in this package and list it below. It is imported when it is first used.
"""

from typing import TYPE_CHECKING

from simdist.aggregation.aggregation import Aggregation, Tensors, compressions
from simdist.aggregation.compression import Compression
from simdist.aggregation.context import ReductionContext
from simdist.settings.registry import export_lazily

if TYPE_CHECKING:
    from simdist.aggregation.attacks import SignFlip as SignFlip
    from simdist.aggregation.centred_clipping import CentredClipping as CentredClipping
    from simdist.aggregation.coordinatewise import MeanAroundMedian as MeanAroundMedian
    from simdist.aggregation.coordinatewise import Median as Median
    from simdist.aggregation.coordinatewise import TrimmedMean as TrimmedMean
    from simdist.aggregation.demo import DeMo as DeMo
    from simdist.aggregation.ef21 import EF21 as EF21
    from simdist.aggregation.error_feedback import ErrorFeedback as ErrorFeedback
    from simdist.aggregation.gathered_gradients import FullGradientAggregator as FullGradientAggregator
    from simdist.aggregation.gathered_gradients import Members as Members
    from simdist.aggregation.geometric_median import GeometricMedian as GeometricMedian
    from simdist.aggregation.grouped import Grouped as Grouped
    from simdist.aggregation.krum import Krum as Krum
    from simdist.aggregation.majority_vote import MajorityVote as MajorityVote
    from simdist.aggregation.nearest_neighbor_mixing import NearestNeighborMixing as NearestNeighborMixing
    from simdist.aggregation.powersgd import PowerSGD as PowerSGD
    from simdist.aggregation.sparseloco import SparseLoCo as SparseLoCo
    from simdist.aggregation.stacked_vectors import aggregate_vectors as aggregate_vectors
    from simdist.aggregation.touched_rows import TouchedRows as TouchedRows

__all__ = ["Aggregation", "Compression", "ReductionContext", "Tensors", "compressions"]

_METHODS = {
    "centred_clipping": "simdist.aggregation.centred_clipping:CentredClipping",
    "median": "simdist.aggregation.coordinatewise:Median",
    "trimmed_mean": "simdist.aggregation.coordinatewise:TrimmedMean",
    "mean_around_median": "simdist.aggregation.coordinatewise:MeanAroundMedian",
    "demo": "simdist.aggregation.demo:DeMo",
    "ef21": "simdist.aggregation.ef21:EF21",
    "error_feedback": "simdist.aggregation.error_feedback:ErrorFeedback",
    "geometric_median": "simdist.aggregation.geometric_median:GeometricMedian",
    "grouped": "simdist.aggregation.grouped:Grouped",
    "krum": "simdist.aggregation.krum:Krum",
    "majority_vote": "simdist.aggregation.majority_vote:MajorityVote",
    "nnm": "simdist.aggregation.nearest_neighbor_mixing:NearestNeighborMixing",
    "powersgd": "simdist.aggregation.powersgd:PowerSGD",
    "sparseloco": "simdist.aggregation.sparseloco:SparseLoCo",
    "touched_rows": "simdist.aggregation.touched_rows:TouchedRows",
}
_OTHER_EXPORTS = (
    "simdist.aggregation.attacks:SignFlip",
    "simdist.aggregation.gathered_gradients:FullGradientAggregator",
    "simdist.aggregation.gathered_gradients:Members",
    "simdist.aggregation.stacked_vectors:aggregate_vectors",
)

compressions.declare_lazily(_METHODS)
export_lazily(__name__, [*_METHODS.values(), *_OTHER_EXPORTS])
