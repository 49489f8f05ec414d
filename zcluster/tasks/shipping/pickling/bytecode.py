"""x"""

from __future__ import annotations

import marshal
import types
from collections.abc import Iterator
from typing import Final


class CodeInfo:
    """What a code object, with those inside it, mentions.

    Attributes:
        reads: the globals that it loads or stores.
        names: the names of globals and attributes.
    """

    def __init__(self, code: types.CodeType) -> None:
        self.code = code
        self.bytes = marshal.dumps(code)
        self.reads: dict[str, None] = {}
        self.loads: set[str] = set()
        self.stores: set[str] = set()
        self.strings: list[str] = []
        self.imports: set[str] = set()
        self.names: set[str] = set()
        self._scan(code)

    def _scan(self, code: types.CodeType) -> None:
        import dis

        self.names.update(code.co_names)
        for instruction in dis.get_instructions(code):
            operation, name = instruction.opname, instruction.argval
            if operation in ("LOAD_GLOBAL", "LOAD_NAME", "DELETE_GLOBAL", "LOAD_FROM_DICT_OR_GLOBALS"):
                self.reads[name] = None
                self.loads.add(name)
            elif operation == "STORE_GLOBAL":
                self.reads[name] = None
                self.stores.add(name)
            elif operation == "IMPORT_NAME":
                self.imports.add(name)
        for constant in code.co_consts:
            if isinstance(constant, types.CodeType):
                self._scan(constant)
            elif isinstance(constant, str | tuple):
                self.strings += [
                    one for one in (constant if type(constant) is tuple else [constant]) if type(one) is str
                ]


_codes: dict[int, CodeInfo] = {}
CODES_MAX: Final = 10_000


def analyze(code: types.CodeType) -> CodeInfo:
    """`Code` of it, made once."""
    found = _codes.get(id(code))
    if found is None or found.code is not code:
        if len(_codes) >= CODES_MAX:
            _codes.clear()
        found = _codes[id(code)] = CodeInfo(code)
    return found


def nested_code(code: types.CodeType) -> Iterator[types.CodeType]:
    yield code
    for constant in code.co_consts:
        if type(constant) is types.CodeType:
            yield from nested_code(constant)
