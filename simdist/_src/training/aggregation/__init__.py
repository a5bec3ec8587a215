"""Gradient compression and robust aggregation methods.

To add one, create a module in this package and list it below. It is imported when it is first used.
"""

from simdist._src.training.aggregation.aggregation import Aggregation, Tensors, compressions
from simdist._src.training.aggregation.compression import Compression
from simdist._src.training.aggregation.context import ReductionContext

__all__ = ["Aggregation", "Compression", "ReductionContext", "Tensors", "compressions"]

#: The import path of each built-in entry, by its name in a scenario.
BUILT_IN = {
    "centred_clipping": "simdist._src.extras.catalog.aggregation.centred_clipping:CentredClipping",
    "median": "simdist._src.training.aggregation.coordinatewise:Median",
    "trimmed_mean": "simdist._src.training.aggregation.coordinatewise:TrimmedMean",
    "mean_around_median": "simdist._src.training.aggregation.coordinatewise:MeanAroundMedian",
    "demo": "simdist._src.extras.catalog.aggregation.demo:DeMo",
    "ef21": "simdist._src.extras.catalog.aggregation.ef21:EF21",
    "error_feedback": "simdist._src.training.aggregation.error_feedback:ErrorFeedback",
    "geometric_median": "simdist._src.extras.catalog.aggregation.geometric_median:GeometricMedian",
    "grouped": "simdist._src.extras.catalog.aggregation.grouped:Grouped",
    "krum": "simdist._src.extras.catalog.aggregation.krum:Krum",
    "majority_vote": "simdist._src.extras.catalog.aggregation.majority_vote:MajorityVote",
    "nnm": "simdist._src.extras.catalog.aggregation.nearest_neighbor_mixing:NearestNeighborMixing",
    "powersgd": "simdist._src.training.aggregation.powersgd:PowerSGD",
    "sparseloco": "simdist._src.extras.catalog.aggregation.sparseloco:SparseLoCo",
    "touched_rows": "simdist._src.training.aggregation.touched_rows:TouchedRows",
}

compressions.declare_lazily(BUILT_IN)
