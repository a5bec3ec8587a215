"""The implementation, in ten packages. Each imports only those before it.

``base``, ``worker``, ``models``, ``training``, ``clock``, ``engines``, ``runs`` and ``reports`` are the core.
``extras`` and ``frontend`` build on it. docs/architecture.md describes them. These paths can change in any release, so
programs import the names in docs/api.md.
"""
