"""Arguments, options and help of each command. Implementations are imported lazily to keep ``--help`` fast."""
