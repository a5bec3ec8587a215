"""Settings that divide a workload's training data into disjoint data shards."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal, Self, TypeAlias

from pydantic import BeforeValidator, model_validator

from simdist._src.base.settings import Coerced, NonNegativeInt, PositiveFloat, PositiveInt, Settings

DEFAULT_ALPHA = 0.5

#: Names under which records and datasets commonly store an example's origin or label, in order of preference.
SOURCE_FIELDS = ("source", "domain", "client_id", "client", "writer_id", "user_id", "subset", "language", "lang")
LABEL_FIELDS = ("labels", "label", "targets", "target", "y", "fine_label", "class", "category", "topic")
FILE_FIELDS = ("file", "filename", "file_name", "path")
DOCUMENT_FIELDS = ("document", "document_id", "doc", "doc_id")
#: Keys of an example that say where it comes from, and are therefore not inputs unless the module asks for them.
METADATA_FIELDS = (*SOURCE_FIELDS, *FILE_FIELDS, *DOCUMENT_FIELDS)

_SYNONYMS = {"class": "label", "doc": "document", "random": "iid"}
_FIELD_SYNONYMS = ("by", "over", "column", "partition_by")


class Partition(Settings):
    """Division of the training data into disjoint data shards, by default one per replica (docs/data.md).

    Attributes:
        name: ``iid`` (at random, in equal parts); ``file``, ``document``, ``source`` or ``label`` (each one goes whole
            to one shard); or ``dirichlet`` (each label or source is divided in proportions drawn from Dir(alpha)).
        alpha: Concentration of ``dirichlet``, 0.5 if null. Near 0, each label goes to one shard; large values approach
            ``iid``.
        field: Where to find the label or source: a column of records (``meta.source`` if nested), ``file`` or
            ``folder``; for a dataset, an attribute, or a key or position in its examples. If null, it is detected.
        separator: Text or token ID that ends a document, for ``document``. If null, documents are records, else files,
            else paragraphs.
        shards: Number of data shards. If null, one per training replica, or one per worker if there is one replica.
        seed: Seed of the division. If null, the run's seed.
    """

    name: Literal["iid", "file", "document", "source", "label", "dirichlet"]
    alpha: PositiveFloat | None = None
    field: str | int | None = None
    separator: str | int | None = None
    shards: PositiveInt | None = None
    seed: NonNegativeInt | None = None

    @model_validator(mode="before")
    @classmethod
    def _normalize(cls, value: Any) -> Any:
        if not isinstance(value, Mapping):
            return value
        fields = dict(value)
        for key in _FIELD_SYNONYMS:
            if key in fields:
                fields["field"] = fields.pop(key)
        if isinstance(name := fields.get("name", "dirichlet" if "alpha" in fields else None), str):
            name = name.lower().replace("-", "_").replace(" ", "_").removeprefix("by_")
            fields["name"] = _SYNONYMS.get(name, name.removesuffix("s"))
        if fields.get("name") == "dirichlet" and fields.get("alpha") is None:
            fields["alpha"] = DEFAULT_ALPHA
        return fields

    @model_validator(mode="after")
    def _check_options(self) -> Self:
        for key, name in (("alpha", "dirichlet"), ("separator", "document")):
            if (value := getattr(self, key)) is not None and self.name != name:
                raise ValueError(f"got {key} {value!r} with {self.name}; expected name: {name}, or no {key}")
        if self.separator == "" or (self.separator is not None and self.field is not None):
            raise ValueError(f"got separator {self.separator!r}; expected a text or token ID, and no field")
        return self

    def count_shards(self, replicas: int, workers_per_replica: int) -> int:
        """Return the number of data shards for a mesh with ``replicas`` training replicas."""
        return self.shards or (replicas if replicas > 1 else workers_per_replica)


def _expand_name(value: Any) -> Any:
    value = {"name": value} if isinstance(value, str) else value
    return None if isinstance(value, Mapping) and value.get("name") in ("none", "shared") else value


#: The type of a workload's ``partition`` field, which also accepts a name or a mapping.
PartitionSetting: TypeAlias = Annotated[Coerced[Partition | None], BeforeValidator(_expand_name)]
