"""Studies: tune each method with the same budget, then compare the methods on fresh seeds and across networks."""
