"""The training loop for event-driven runs, whose workers issue different operations (as in gossip or async SGD)."""
