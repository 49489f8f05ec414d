"""What a deploy says about the annotations of a service."""

import inspect
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from types import MethodType
from typing import Any

from zcluster.services.annotations import resolved_signature
from zcluster.services.batching import batching_of
from zcluster.services.upload_paths import has_path
from zcluster.services.validation import Validator


def annotation_warnings(cls: type, service: str, names: Iterable[str], validate: bool) -> Iterator[str]:
    """Name the parameters that do not suit the gateway."""
    for name in names:
        for warning in _parameter_warnings(_as_on_instance(cls, name), validate):
            yield f"{service}.{name}() {warning}"


def _parameter_warnings(method: Callable[..., Any], validate: bool) -> Iterator[str]:
    unenforceable = Validator(method, batching_of(method) is not None).unenforceable() if validate else {}
    for name, parameter in resolved_signature(method).parameters.items():
        if name in unenforceable:
            yield f"takes {name} only through a handle, since its annotation cannot check JSON: {unenforceable[name]}"
            continue
        with suppress(Exception):  # an odd annotation must not stop the deploy
            if has_path(parameter.annotation):
                yield f"lets a caller name any file in {name}. Check the path, or take the content as bytes"


def _as_on_instance(cls: type, name: str) -> Callable[..., Any]:
    """Return a method without its parameter `self`. The result is only for reading its signature."""
    method: Callable[..., Any] = getattr(cls, name)
    if inspect.isfunction(inspect.getattr_static(cls, name, None)):
        return MethodType(method, cls)
    return method
