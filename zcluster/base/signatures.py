"""Reads the signatures of users' functions and classes."""

from __future__ import annotations

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any


def read_signature(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return what `inspect.signature` does, even if an annotation names something that is not defined.

    Python allows such names without quotes: a class further down, or an import for type checkers only.
    """
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
