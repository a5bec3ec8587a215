"""The API for the code that each simulated worker runs: collectives on mesh axes, messages and compute.

This package does not depend on any engine, so the same program runs on all of them.
"""

from simdist._src.worker.program.mesh import Axis, Mesh, MeshShape
from simdist._src.worker.program.nonblocking import Handle
from simdist._src.worker.program.step_pattern import StepPattern
from simdist._src.worker.program.transfer_labels import Label
from simdist._src.worker.program.worker import Gradients, Worker, together

__all__ = ["Axis", "Gradients", "Handle", "Label", "Mesh", "MeshShape", "StepPattern", "Worker", "together"]
