"""The built-in topologies, one per module. ``simdist.network`` registers and exports them."""
