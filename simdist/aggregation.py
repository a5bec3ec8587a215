"""Gradient compression and robust aggregation."""

from typing import TYPE_CHECKING

from simdist._src.base.settings.registry import export_lazily
from simdist._src.training.aggregation import BUILT_IN, Aggregation, Compression, ReductionContext, Tensors

if TYPE_CHECKING:
    from simdist._src.extras.catalog.aggregation.attacks import SignFlip as SignFlip
    from simdist._src.extras.catalog.aggregation.centred_clipping import CentredClipping as CentredClipping
    from simdist._src.extras.catalog.aggregation.demo import DeMo as DeMo
    from simdist._src.extras.catalog.aggregation.ef21 import EF21 as EF21
    from simdist._src.extras.catalog.aggregation.geometric_median import GeometricMedian as GeometricMedian
    from simdist._src.extras.catalog.aggregation.grouped import Grouped as Grouped
    from simdist._src.extras.catalog.aggregation.krum import Krum as Krum
    from simdist._src.extras.catalog.aggregation.majority_vote import MajorityVote as MajorityVote
    from simdist._src.extras.catalog.aggregation.nearest_neighbor_mixing import (
        NearestNeighborMixing as NearestNeighborMixing,
    )
    from simdist._src.extras.catalog.aggregation.sparseloco import SparseLoCo as SparseLoCo
    from simdist._src.extras.catalog.aggregation.stacked_vectors import aggregate_vectors as aggregate_vectors
    from simdist._src.training.aggregation.coordinatewise import MeanAroundMedian as MeanAroundMedian
    from simdist._src.training.aggregation.coordinatewise import Median as Median
    from simdist._src.training.aggregation.coordinatewise import TrimmedMean as TrimmedMean
    from simdist._src.training.aggregation.error_feedback import ErrorFeedback as ErrorFeedback
    from simdist._src.training.aggregation.gathered_gradients import FullGradientAggregator as FullGradientAggregator
    from simdist._src.training.aggregation.gathered_gradients import Members as Members
    from simdist._src.training.aggregation.powersgd import PowerSGD as PowerSGD
    from simdist._src.training.aggregation.touched_rows import TouchedRows as TouchedRows

__all__ = ["Aggregation", "Compression", "ReductionContext", "Tensors"]

_OTHER_EXPORTS = (
    "simdist._src.extras.catalog.aggregation.attacks:SignFlip",
    "simdist._src.extras.catalog.aggregation.stacked_vectors:aggregate_vectors",
    "simdist._src.training.aggregation.gathered_gradients:FullGradientAggregator",
    "simdist._src.training.aggregation.gathered_gradients:Members",
)

export_lazily(__name__, [*BUILT_IN.values(), *_OTHER_EXPORTS])
