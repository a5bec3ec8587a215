"""The state of replicas that join and leave."""

from simdist._src.training.schedules.local.elastic_state import regroup_compression

__all__ = ["regroup_compression"]
