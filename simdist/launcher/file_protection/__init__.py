"""Protection of the user's files from a script that runs with ``--shapes-only``, and so writes placeholders."""
