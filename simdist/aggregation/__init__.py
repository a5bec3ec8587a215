"""Gradient compression and robust aggregation methods.

To add one, create a module in this package and list it below. It is imported when it is first used.
"""

from typing import TYPE_CHECKING

from simdist.aggregation.aggregation import Aggregation, Tensors, compressions
from simdist.aggregation.attacks import SignFlip
from simdist.aggregation.compression import Compression
from simdist.aggregation.context import ReductionContext
from simdist.registry import export_lazily

if TYPE_CHECKING:
    from simdist.aggregation.centred_clipping import CentredClipping
    from simdist.aggregation.coordinatewise import MeanAroundMedian, Median, TrimmedMean
    from simdist.aggregation.demo import DeMo
    from simdist.aggregation.ef21 import EF21
    from simdist.aggregation.error_feedback import ErrorFeedback
    from simdist.aggregation.gathered_gradients import FullGradientAggregator, Members
    from simdist.aggregation.geometric_median import GeometricMedian
    from simdist.aggregation.grouped import Grouped
    from simdist.aggregation.krum import Krum
    from simdist.aggregation.majority_vote import MajorityVote
    from simdist.aggregation.nearest_neighbor_mixing import NearestNeighborMixing
    from simdist.aggregation.powersgd import PowerSGD
    from simdist.aggregation.sparseloco import SparseLoCo
    from simdist.aggregation.stacked_vectors import aggregate_vectors
    from simdist.aggregation.touched_rows import TouchedRows

__all__ = [
    "EF21",
    "Aggregation",
    "CentredClipping",
    "Compression",
    "DeMo",
    "ErrorFeedback",
    "FullGradientAggregator",
    "GeometricMedian",
    "Grouped",
    "Krum",
    "MajorityVote",
    "MeanAroundMedian",
    "Median",
    "Members",
    "NearestNeighborMixing",
    "PowerSGD",
    "ReductionContext",
    "SignFlip",
    "SparseLoCo",
    "Tensors",
    "TouchedRows",
    "TrimmedMean",
    "aggregate_vectors",
    "compressions",
]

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
    "simdist.aggregation.gathered_gradients:FullGradientAggregator",
    "simdist.aggregation.gathered_gradients:Members",
    "simdist.aggregation.stacked_vectors:aggregate_vectors",
)

compressions.declare_lazily(_METHODS)
export_lazily(__name__, [*_METHODS.values(), *_OTHER_EXPORTS])
