"""Reading `multipart/form-data`. It is imported on first use, so that a gateway without the parser still starts."""

from __future__ import annotations

import math
from typing import Final

from python_multipart.multipart import Field, File, FormParser, parse_options_header

from zcluster.gateway.exchange import FORM
from zcluster.gateway.problems import Problem, invalid
from zcluster.services.http_calls import Part

PARTS_MAX: Final = 1_000


class _Form:
    """Collects what the parser reports."""

    def __init__(self) -> None:
        self.parts: list[tuple[str, Part]] = []
        self.is_complete = False

    def on_field(self, field: Field) -> None:
        value = field.value or b""
        try:
            part: Part = value.decode()
        except UnicodeDecodeError:  # a file without a name
            part = value
        self._add(field.field_name, part)

    def on_file(self, file: File) -> None:
        file.file_object.seek(0)
        content = file.file_object.read()
        if content or file.file_name:  # a browser sends a part with neither if no file was chosen
            self._add(file.field_name, content)
        file.close()

    def on_end(self) -> None:
        self.is_complete = True

    def _add(self, name: bytes | None, part: Part) -> None:
        if len(self.parts) == PARTS_MAX:
            raise Problem(413, "TooLarge", f"a form may have at most {PARTS_MAX:,} parts")
        self.parts.append(((name or b"").decode(), part))


def read_form(content_type: str, body: bytes) -> dict[str, list[Part]]:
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
    return fields
