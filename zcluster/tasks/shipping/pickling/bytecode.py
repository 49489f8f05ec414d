"""Find the names that a code object uses, by reading its bytecode."""

import marshal
import opcode
import types
from collections.abc import Iterator
from typing import Final


class CodeInfo:
    """The names and strings in a code object, including those of the code nested in it.

    Attributes:
        bytes: the code, marshalled.
        reads: the globals that it loads or stores, in order; `loads` and `stores` tell them apart.
        imports: the modules that it imports.
        names: the names of all globals and attributes in it.
    """

    def __init__(self, code: types.CodeType) -> None:
        self.code = code
        self.bytes = marshal.dumps(code)
        self.reads: dict[str, None] = {}
        self.loads: set[str] = set()
        self.tested: set[str] = set()  # loaded for a condition, before the code itself assigns them
        self.stores: set[str] = set()
        self.stored_attributes: set[str] = set()
        self.strings: list[str] = []
        self.imports: set[str] = set()
        self.names: set[str] = set()
        self._scan(code)

    def _scan(self, code: types.CodeType) -> None:
        import dis

        self.names.update(code.co_names)
        instructions = list(dis.get_instructions(code))
        for position, instruction in enumerate(instructions):
            operation, name = instruction.opname, instruction.argval
            following = instructions[position + 1 : position + 4]
            is_read = operation in ("LOAD_GLOBAL", "LOAD_ATTR") and name not in self.stores
            if is_read and any("JUMP" in later.opname for later in following):
                self.tested.add(name)
            if operation in ("LOAD_GLOBAL", "LOAD_NAME", "DELETE_GLOBAL", "LOAD_FROM_DICT_OR_GLOBALS"):
                self.reads[name] = None
                self.loads.add(name)
            elif operation == "STORE_GLOBAL":
                self.reads[name] = None
                self.stores.add(name)
            elif operation == "STORE_ATTR":
                self.stored_attributes.add(name)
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
    """Return the `CodeInfo` of a code object, from a cache."""
    info = _codes.get(id(code))
    if info is None or info.code is not code:
        if len(_codes) >= CODES_MAX:
            _codes.clear()
        info = _codes[id(code)] = CodeInfo(code)
    return info


def names_in(code: types.CodeType) -> set[str]:
    """Return the names of globals and attributes in a code object, and its strings. Much faster than `analyze`."""
    names: set[str] = set()
    for one in nested_code(code):
        names.update(one.co_names, [constant for constant in one.co_consts if type(constant) is str])
    return names


def uses(code: types.CodeType, operation: str) -> bool:
    """Return whether a code object, or one inside it, has this instruction."""
    return any(opcode.opmap[operation] in one.co_code[::2] for one in nested_code(code))


def may_store(code: types.CodeType, name: str) -> bool:
    """Return False if the code assigns no global or attribute of this name. Much faster than `analyze`."""
    return any(
        bytes((opcode.opmap[operation], one.co_names.index(name) % 256)) in one.co_code
        for one in nested_code(code)
        if name in one.co_names
        for operation in ("STORE_GLOBAL", "STORE_ATTR")
    )


def nested_code(code: types.CodeType) -> Iterator[types.CodeType]:
    """Yield a code object and all code objects inside it."""
    yield code
    for constant in code.co_consts:
        if type(constant) is types.CodeType:
            yield from nested_code(constant)
