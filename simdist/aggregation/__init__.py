"""Gradient compression and robust aggregation methods. To register a new one, import its module here."""

from simdist.aggregation.aggregation import Aggregation, Tensors, compressions
from simdist.aggregation.attacks import SignFlip
from simdist.aggregation.centred_clipping import CentredClipping
from simdist.aggregation.compression import Compression
from simdist.aggregation.context import ReductionContext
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
