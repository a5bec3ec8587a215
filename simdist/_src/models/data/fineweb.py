"""FineWeb's sample of ten billion GPT-2 tokens (Penedo et al., arXiv 2406.17557), in the shards of modded-nanogpt.

``huggingface_hub`` downloads the shards and keeps them in its cache.
"""

from __future__ import annotations

from pathlib import Path

from simdist._src.base.errors import InputError, format_install_command
from simdist._src.models.data.token_files import Tokens, read_tokens

REPOSITORY = "kjj0/fineweb10B-gpt2"
#: The largest ID of GPT-2's tokenizer, which separates the documents.
MAX_TOKEN = 50_256
TRAINING_SHARDS = 103


class FineWebShards:
    """The shards that have been fetched, which are at first the validation shard and one for training.

    Attributes:
        paths: The files of the validation shard and of the training shards.
        arrays: Their tokens.

    Raises:
        InputError: If a shard is neither in the cache nor can be downloaded.
    """

    def __init__(self) -> None:
        self.paths = [_download("fineweb_val_000000.bin", "main")]
        self.arrays: list[Tokens] = [read_tokens(self.paths[0])]
        self.fetch(1)

    def fetch(self, tokens: int) -> None:
        """Add shards until they hold ``tokens`` training tokens, or there are no more."""
        # The cache has a folder for each commit. A cached file of a given commit needs no request.
        commit = self.paths[0].parent.name
        while sum(map(len, self.arrays[1:])) < tokens and len(self.paths) <= TRAINING_SHARDS:
            self.paths.append(_download(f"fineweb_train_{len(self.paths):06d}.bin", commit))
            self.arrays.append(read_tokens(self.paths[-1]))


def _download(name: str, revision: str) -> Path:
    try:
        from huggingface_hub import hf_hub_download
    except ModuleNotFoundError as error:
        raise InputError(
            f"got corpus 'fineweb', but the package {error.name} is not installed; expected the extra 'fineweb': "
            f"{format_install_command('fineweb')}"
        ) from error
    try:
        return Path(hf_hub_download(REPOSITORY, name, repo_type="dataset", revision=revision))
    except Exception as error:  # the hub, its HTTP client and the disk have no common type of error
        reason = str(error).strip().partition("\n")[0]
        raise InputError(
            f"got corpus 'fineweb', whose shard {name} could not be downloaded ({type(error).__name__}: {reason}); "
            f"expected access to huggingface.co/datasets/{REPOSITORY}, or a copy of its shards as file:PATH"
        ) from error
