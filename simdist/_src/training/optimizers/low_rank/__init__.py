"""Building blocks of the low-rank optimizers (Dion family): factors, error feedback and rank control."""
