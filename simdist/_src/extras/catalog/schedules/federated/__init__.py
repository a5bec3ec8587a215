"""Federated schedules, in which a server trains a model with a sample of its clients in each round.

The emulation's memory and wall time grow with the clients of one round. SCAFFOLD and FedSpeed also keep a tensor of the
model's size for each client that has trained. Clients restart their optimizer in each round, so DoG returns to its tiny
first step size, and FRUGAL to its first columns.
"""
