"""The simulation of recorded operations on a network, which plans, retiming and searches share."""
