"""Time simulation from operation descriptors, without tensors: devices, overlap, collectives and clocks."""
