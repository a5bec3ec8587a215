"""The interface that worker programs are written against: requests, mesh axes and the worker handle.

This package does not depend on any engine, so the same program runs on all of them.
"""

from simdist.program.mesh import Axis, Mesh, MeshShape
from simdist.program.transfer_labels import Label
from simdist.program.worker import Gradients, Worker, together

__all__ = ["Axis", "Gradients", "Label", "Mesh", "MeshShape", "Worker", "together"]
