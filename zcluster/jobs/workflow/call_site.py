"""What the caller of a step or a wait does next with the result, as its next instruction shows.

A sleep that is not awaited must end the run at its call, whereas an awaited one lets other branches go on. Only the
caller knows which it is. Nothing but that instruction is read. If a helper returns the result, its caller decides.
"""

import sys
from dis import opmap
from enum import Enum, auto
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE, CO_GENERATOR
from types import FrameType
from typing import Final


class Use(Enum):
    DISCARDED = auto()
    AWAITED = auto()
    OTHER = auto()


_CACHE: Final = opmap["CACHE"]
_RETURN: Final = opmap["RETURN_VALUE"]
_INSTRUCTION_BYTES: Final = 2
_RESUMABLE: Final = CO_COROUTINE | CO_GENERATOR | CO_ASYNC_GENERATOR
_USES: Final = {
    opmap["POP_TOP"]: Use.DISCARDED,
    opmap["GET_AWAITABLE"]: Use.AWAITED,
}


def use_of_result() -> Use:
    """Return what becomes of the result of the function that calls this one."""
    caller = sys._getframe(1).f_back
    while caller is not None:
        operation = _next_operation(caller)
        if operation != _RETURN or caller.f_code.co_flags & _RESUMABLE:
            return _USES.get(operation, Use.OTHER)
        caller = caller.f_back
    return Use.OTHER


def _next_operation(frame: FrameType) -> int:
    code = frame.f_code.co_code
    positions = range(frame.f_lasti + _INSTRUCTION_BYTES, len(code), _INSTRUCTION_BYTES)
    return next((code[position] for position in positions if code[position] != _CACHE), _CACHE)
