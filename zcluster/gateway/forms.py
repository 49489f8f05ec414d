"""Reading `multipart/form-data`. It is imported on first use, so that a gateway without the parser still starts."""

import math
from typing import Final, NamedTuple

from python_multipart.multipart import Field, File, FormParser, parse_options_header

from zcluster.base.media_types import parse_content_type
from zcluster.gateway.exchange import FORM
from zcluster.gateway.problems import Problem, invalid
from zcluster.services.http_calls import Part

PARTS_MAX: Final = 1_000


class Form(NamedTuple):
    """The parts of a form by name, with the fields `charsets` and `files` of an `Upload`."""

    parts: dict[str, list[Part]]
    charsets: dict[str, list[str]]
    files: set[str]


class _Form:
    """Collects what the parser reports."""

    def __init__(self) -> None:
        self.parts: list[tuple[str, Part]] = []
        self.charsets: dict[str, list[str]] = {}
        self.files: set[str] = set()
        self.is_complete = False
        self._count = 0

    def on_field(self, field: Field) -> None:
        self._count_part()
        value = field.value or b""
        try:
            part: Part = value.decode()
        except UnicodeDecodeError:  # a file without a name
            part = value
        self._add(field.field_name, part, field.content_type)

    def on_file(self, file: File) -> None:
        self._count_part()
        file.file_object.seek(0)
        content = file.file_object.read()
        if content or file.file_name:  # a browser sends a part with neither if no file was chosen
            self.files.add(self._add(file.field_name, content, file.content_type))
        file.close()

    def on_end(self) -> None:
        self.is_complete = True

    def _count_part(self) -> None:
        self._count += 1
        if self._count > PARTS_MAX:
            raise Problem(413, "TooLarge", f"a form may have at most {PARTS_MAX:,} parts")

    def _add(self, name: bytes | None, part: Part, content_type: str | None) -> str:
        key = (name or b"").decode()
        self.parts.append((key, part))
        self.charsets.setdefault(key, []).append(parse_content_type(content_type).charset)
        return key


def read_form(content_type: str, body: bytes) -> Form:
    """Return the parts of a form by name: bytes for a file, and otherwise text.

    Raises:
        Problem: The form is malformed or incomplete.
    """
    form = _Form()
    try:
        _, options = parse_options_header(content_type)
        settings = {"MAX_MEMORY_FILE_SIZE": math.inf, "UPLOAD_ERROR_ON_BAD_CTE": True}
        parser = FormParser(FORM, form.on_field, form.on_file, form.on_end, options.get(b"boundary"), config=settings)
        try:
            parser.write(body)
        finally:
            parser.parser = None  # the inner parser keeps the last part, and refers to the outer one in a cycle
    except ValueError as error:
        raise invalid(f"the body is not a valid form: {error}") from None
    if not form.is_complete:
        raise invalid("the form ends before its last boundary")
    fields: dict[str, list[Part]] = {}
    for name, part in form.parts:
        fields.setdefault(name, []).append(part)
    return Form(fields, form.charsets, form.files)
