"""The Python API, the command line, and the checks of users' methods."""
