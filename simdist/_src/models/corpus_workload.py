"""The settings that the language models share: which text or tokens they read, and in which order."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import AfterValidator

from simdist._src.base.settings import PositiveInt
from simdist._src.models.data.corpus import Corpus
from simdist._src.models.data.corpus_files import SplitMode
from simdist._src.models.data.corpus_formats import check_format
from simdist._src.models.data.corpus_loading import check_corpus_spec, check_files_spec, load_corpus
from simdist._src.models.data.holdout import Holdout
from simdist._src.models.data.index_sampler import Sampling
from simdist._src.models.data.record_layouts import FieldMapping
from simdist._src.models.data.token_families import Families
from simdist._src.models.partition import PartitionSetting
from simdist._src.models.workload import Workload


class CorpusWorkload(Workload):
    """Base class for the settings of a language model that trains on a corpus (docs/data.md).

    Attributes:
        corpus: Training data: ``stdlib`` or ``torch`` (their Python sources), ``kjv`` (King James Bible), ``fineweb``
            (up to ten billion GPT-2 tokens, downloaded as needed), ``file:PATH`` (a file, folder or glob pattern), or a
            URL. With ``???``, the scenario can be planned, and a run asks for the data.
        validation: The validation files, as ``file:PATH`` or a URL. If null, they are the files of ``corpus`` with
            names such as ``val.bin``, or else a tenth of the corpus is held out.
        format: Format of the files: ``auto``, ``text``, ``tokens``, ``uint16``, ``gzip``, an encoding, ...
        parts: Whether file names such as ``val.txt`` define the splits: ``auto`` (if unambiguous), ``named`` (always)
            or ``joined`` (never).
        families: ``one`` requires the token files of a split to be one family, such as a numbered series. ``all``
            reads all of them, as needed for one file per source.
        holdout: Which tenth of the user's text or tokens is held out: ``spread`` over all files, or the ``end``.
        field: Column that holds the text in Parquet, ``.jsonl`` or saved Hugging Face datasets.
        sampling: ``shuffled`` reads all the data once before it repeats any. ``replacement`` draws each sequence
            independently.
        validation_batches: Number of fixed validation batches of 8 sequences, evenly spaced over the held-out data.
            ``auto`` grows with the corpus, from about 30,000 to 2 million tokens.
        partition: How replicas divide the training data. ``iid`` divides it at random. ``file``, ``document`` and
            ``source`` (a record's origin) keep each such group together. ``dirichlet`` divides each source in random
            proportions. If null, every replica samples from all the data.
        repeat: Whether to suppress the notes that a run repeats its training data.
    """

    corpus: Annotated[str, AfterValidator(check_corpus_spec)] = "stdlib"
    validation: Annotated[str, AfterValidator(check_files_spec)] | None = None
    format: Annotated[str, AfterValidator(check_format)] = "auto"
    parts: SplitMode = "auto"
    families: Families = "one"
    holdout: Holdout = "spread"
    field: str = "text"
    sampling: Sampling = "shuffled"
    validation_batches: PositiveInt | Literal["auto"] = "auto"
    repeat: bool = False
    partition: PartitionSetting = None

    def _load_corpus(self, fields: FieldMapping | None, reads_records: bool = False) -> Corpus:
        return load_corpus(
            self.corpus,
            self.format,
            self.parts,
            self.field,
            self.partition,
            fields,
            validation=self.validation,
            families=self.families,
            holdout=self.holdout,
            reads_records=reads_records,
        )
