"""A user's ``nn.Module``: looked at, cut into units, called, and counted."""
