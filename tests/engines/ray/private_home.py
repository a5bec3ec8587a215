"""A temporary home directory for clusters that tests start with ``ray start``."""

from pathlib import Path


def make_private_home(parent: Path) -> str:
    """Return a value for ``HOME`` under which Ray does not query cloud metadata addresses.

    Ray only tries to detect its cloud provider if ``~/ray_bootstrap_config.yaml`` is missing.
    """
    home = parent / "home"
    home.mkdir(exist_ok=True)
    (home / "ray_bootstrap_config.yaml").write_text("{}")
    return str(home)
