"""Mocks of the network file systems that tests name, so that no test can send a request, whatever is installed."""

import fsspec


class UninstalledStore(fsspec.AbstractFileSystem):
    """Fails as ``s3://`` does without its package."""

    protocol = "s3"

    def __init__(self, *args, **kwargs):
        raise ImportError("Install s3fs to access S3")


class UnreachableStore(fsspec.AbstractFileSystem):
    """Fails as ``ftp://`` does without a server."""

    protocol = ("ftp", "sftp")

    def __init__(self, *args, **kwargs):
        raise ConnectionRefusedError("Connection refused")


def register_offline_stores():
    for protocol, store in {"s3": UninstalledStore, "ftp": UnreachableStore, "sftp": UnreachableStore}.items():
        fsspec.register_implementation(protocol, store, clobber=True)
