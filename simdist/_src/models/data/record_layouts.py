"""The layouts of records, and the setting ``workload.fields``, which maps their roles to a file's field names.

A name may be nested, as in ``answers.text.0``, except for the role ``text``. ``input`` follows the prompt after a blank
line. An unmapped role reads the field of its own name, unless it is mapped to false.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal, NamedTuple, TypeAlias

from pydantic import AfterValidator, BeforeValidator, ValidationInfo

from simdist._src.base.errors import InputError, join_first, suggest
from simdist._src.base.files.key_matching import Location, find_key, locate_field
from simdist._src.models.data.corpus_formats import DEFAULT_TEXT_FIELD

#: Maps a role to the name of the field that has it, or to False if the field with the role's own name does not.
FieldMapping: TypeAlias = Mapping[str, str | Literal[False]]


class Layout(NamedTuple):
    """The roles that make a row a record, and those that it may also have."""

    required: tuple[str, ...]
    optional: tuple[str, ...] = ()


MASK_ROLES = ("completion_mask", "assistant_masks", "attention_mask")
TOKEN_ROLES = ("labels", *MASK_ROLES, "position_ids", "seq_lengths")
_CHAT_ROLES = ("system", "history", "tools")
_PAIR_ROLES = ("input", *_CHAT_ROLES)
#: The layouts that are recognized without a mapping, in order of preference.
_STANDARD_LAYOUTS = (
    Layout(("input_ids",), TOKEN_ROLES),
    Layout(("messages",), _CHAT_ROLES),
    Layout(("conversations",), _CHAT_ROLES),
    Layout(("prompt", "completion"), _PAIR_ROLES),
    Layout(("prompt", "response"), _PAIR_ROLES),
    Layout(("instruction", "output"), _PAIR_ROLES),
)
#: With a mapping, any name for the prompt goes with any name for the completion.
_RECORD_LAYOUTS = (
    *_STANDARD_LAYOUTS,
    Layout(("prompt", "output"), _PAIR_ROLES),
    Layout(("instruction", "completion"), _PAIR_ROLES),
    Layout(("instruction", "response"), _PAIR_ROLES),
)
_LAYOUTS = (Layout((DEFAULT_TEXT_FIELD,)), *_RECORD_LAYOUTS)
_REQUIRED_ROLES = tuple(dict.fromkeys(role for layout in _LAYOUTS for role in layout.required))
_ROLES = (*_REQUIRED_ROLES, *_PAIR_ROLES, *TOKEN_ROLES)
LAYOUT_SUMMARY = "prompt + completion (+ input, system, history), instruction + output, messages, input_ids"


class RoleValue(NamedTuple):
    """Where a row has a role, and its value there."""

    location: Location
    value: Any


class RoleValues(NamedTuple):
    """The values of a row by role. ``required`` is in the layout's order, and ``optional`` omits nulls.

    ``ignores_mapping`` is true for a row that has a standard layout instead of the required fields that are mapped.
    """

    required: dict[str, RoleValue]
    optional: dict[str, RoleValue]
    ignores_mapping: bool


class LayoutMatcher:
    """Assigns roles to the fields of rows.

    A mapped field has only the role that it is mapped to. A role that is not mapped goes to the field of its own name.

    Args:
        field: ``workload.field``, which may name a field with messages or tokens.
        fields: ``workload.fields``.

    Attributes:
        mapped: The field name for each role that ``fields`` assigns.
        seen: The mapped roles whose field has occurred in a row.
    """

    def __init__(self, field: str, fields: FieldMapping | None = None) -> None:
        self._fields = fields or {}
        self.mapped = {role: name for role, name in self._fields.items() if name}
        self.seen: set[str] = set()
        self._layouts = _select_layouts(fields) if fields else _STANDARD_LAYOUTS
        if field != DEFAULT_TEXT_FIELD:
            self._layouts = (Layout((field,), (*_CHAT_ROLES, *TOKEN_ROLES)),)

    def match(self, row: Mapping[str, Any], where: str) -> RoleValues | None:
        """Return the values of the first layout that fits a row, or None.

        Raises:
            InputError: If the row lacks a required field that is mapped, or two roles are mapped to one field.
        """
        found = self._locate_mapped(row, where)
        taken = {field.location[0] for field in found.values()}
        free = {key: x for key, x in row.items() if key not in taken and x is not None}
        values = {role: located for role, located in found.items() if located.value is not None}
        needed = [role for role in self.mapped if role in _REQUIRED_ROLES]
        missing = [role for role in needed if role not in found]
        # A corpus may also have rows in a standard layout, for example in its validation file.
        ignores_mapping = bool(needed) and missing == needed
        for layout in _STANDARD_LAYOUTS if ignores_mapping else self._layouts:
            required = {}
            for role in layout.required:
                if role in values:
                    required[role] = values[role]
                elif (ignores_mapping or role not in needed) and (key := find_key(role, free)):
                    required[role] = RoleValue((key,), free[key])
                else:
                    break
            else:
                unmapped = (role for role in layout.optional if role not in self._fields and role not in required)
                optional = {role: RoleValue((role,), free[role]) for role in unmapped if role in free}
                optional |= {role: value for role, value in values.items() if role not in required}
                return RoleValues(required, optional, ignores_mapping)
        if missing:
            raise self.create_missing_error(missing[0], list(row), where)
        return None

    def _locate_mapped(self, row: Mapping[str, Any], where: str) -> dict[str, RoleValue]:
        found = {role: RoleValue(*at) for role, name in self.mapped.items() if (at := locate_field(name, row))}
        self.seen.update(found)
        if len({field.location for field in found.values()}) < len(found):  # the names differ only in letter case
            raise InputError(f"{where}: got one field for two roles of workload.fields {self.mapped}; expected two")
        return found

    def create_missing_error(self, role: str, names: list[str], where: str) -> InputError:
        """Return the error for a mapped role whose field is not among ``names``."""
        name = self.mapped[role]
        hint = suggest(name, [other for other in names if other not in self.mapped.values()])
        if name in _ROLES and find_key(role, names):
            hint = f" The role comes first, as in {{{name}: {role}}}."
        return InputError(
            f"{where}: got no field {name!r} for workload.fields.{role}; expected one of {join_first(names, 20)}.{hint}"
        )


def holds_messages(value: Any) -> bool:
    """Return whether a value is a chat message, or a list that starts with one."""
    first = value[0] if isinstance(value, list) and value else value
    return isinstance(first, dict) and bool(first.keys() & {"role", "from"})


def maps_records(fields: FieldMapping | None) -> bool:
    """Return whether ``workload.fields`` declares the rows to be fine-tuning records and not text."""
    return bool(fields) and DEFAULT_TEXT_FIELD not in (fields or ())


def check_text_mapping(fields: FieldMapping | None) -> FieldMapping | None:
    """Return ``fields``, or raise InputError if it maps records, which a workload on plain text cannot train on."""
    if maps_records(fields):
        raise InputError(
            f"got the roles {', '.join(fields or ())} for a workload that reads plain text; expected only the role "
            "text, or workload.name: transformers, which trains on fine-tuning records"
        )
    return fields


def _select_layouts(fields: FieldMapping) -> tuple[Layout, ...]:
    return tuple(layout for layout in _LAYOUTS if fields.keys() <= {*layout.required, *layout.optional})


def _parse_mapping(value: Any) -> Any:
    """Validate the roles and put them in a fixed order. A null entry, which ``--set`` can write, is removed."""
    if value is None:
        return None
    if not isinstance(value, Mapping):
        raise ValueError(
            f"got {value!r}; expected a mapping from roles to field names, such as {{prompt: question, completion: "
            "answer}"
        )
    for role, name in value.items():
        if role not in _ROLES:
            hint = suggest(str(role), _ROLES)
            if name in _ROLES:
                hint = f" The role comes first, as in {{{name}: {role}}}."
            raise ValueError(f"got the unknown role {role!r}; expected one of {', '.join(_ROLES)}.{hint}")
        is_unset = name is None or (name is False and role not in _REQUIRED_ROLES)
        if not is_unset and (type(name) not in (str, int) or name == ""):
            raise ValueError(f"got {name!r} for the role {role}; expected the name of one field")
    # The columns of a table without headings are numbered.
    mapping = {role: value[role] is not False and str(value[role]) for role in _ROLES if value.get(role) is not None}
    for name in filter(None, mapping.values()):
        if len(roles := [role for role in mapping if mapping[role] == name]) > 1:
            raise ValueError(f"got the field {name!r} for the roles {' and '.join(roles)}; expected one role per field")
    if not _select_layouts(mapping):
        raise ValueError(f"got the roles {', '.join(mapping)}; expected those of one layout: {LAYOUT_SUMMARY} or text")
    return mapping or None


def _check_corpus_settings(fields: FieldMapping | None, info: ValidationInfo) -> FieldMapping | None:
    """Reject a mapping that contradicts ``corpus`` or ``field``, which a workload must declare before it."""
    if fields and ":" not in info.data.get("corpus", ":"):
        raise ValueError(f"got a mapping with the built-in corpus {info.data['corpus']!r}; expected a corpus file:PATH")
    if fields and info.data.get("field", DEFAULT_TEXT_FIELD) != DEFAULT_TEXT_FIELD:
        raise ValueError(f"got a mapping and workload.field {info.data['field']!r}; expected only one of them")
    return fields


FieldsSetting: TypeAlias = Annotated[
    dict[str, str | Literal[False]] | None, BeforeValidator(_parse_mapping), AfterValidator(_check_corpus_settings)
]
#: The same for a workload that reads only plain text.
TextFieldsSetting: TypeAlias = Annotated[FieldsSetting, AfterValidator(check_text_mapping)]
