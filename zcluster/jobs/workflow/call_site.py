"""What the caller of a step or a wait does next with the result, as its next instruction shows.

A sleep that is not awaited must end the run at its call, whereas an awaited one lets other branches go on. Only the
caller knows which it is. Nothing but that one instruction is read.
"""

from __future__ import annotations

import sys
from dis import opmap
from enum import Enum, auto
from typing import Final


class Use(Enum):
    DISCARDED = auto()
    AWAITED = auto()
    RETURNED = auto()
    OTHER = auto()


_CACHE: Final = opmap["CACHE"]
_INSTRUCTION_BYTES: Final = 2
_USES: Final = {
    opmap["POP_TOP"]: Use.DISCARDED,
    opmap["GET_AWAITABLE"]: Use.AWAITED,
    opmap["RETURN_VALUE"]: Use.RETURNED,
}


def use_of_result() -> Use:
    """Return what becomes of the result of the function that calls this one."""
    caller = sys._getframe(1).f_back
    if caller is None:
        return Use.OTHER
    code = caller.f_code.co_code
    for position in range(caller.f_lasti + _INSTRUCTION_BYTES, len(code), _INSTRUCTION_BYTES):
        if code[position] != _CACHE:
            return _USES.get(code[position], Use.OTHER)
    return Use.OTHER
