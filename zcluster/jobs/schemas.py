"""Pydantic's core schemas: make one stop at its first errors, and tell whether JSON can fill it."""

from contextlib import ExitStack
from functools import lru_cache
from typing import Any, Final

ITEMS_MAX: Final = 1_000
"""In a value with more items, each collection is checked only up to its first invalid item."""
_CONTAINERS: Final = frozenset({list, dict})
_COLLECTIONS: Final = frozenset(
    {"list", "deque", "tuple", "set", "frozenset", "dict", "frozendict", "ordered-dict", "counter"}
)
_NOT_SCHEMAS: Final = frozenset({"default", "expected", "metadata", "serialization", "custom_error_context"})


def validator_for(model: Any, value: Any) -> Any:
    """Return a model's `model_validate`, or an equivalent that refuses this value at less cost."""
    if _is_large(value) and getattr(model, "__pydantic_complete__", False):  # a deferred model has no schema yet
        is_overridden = model.model_validate.__module__ != "pydantic.main"
        return model.model_validate if is_overridden else _fail_fast(model)
    return model.model_validate


def _is_large(value: Any) -> bool:
    count = 0
    pending = [value]
    for item in pending:
        if type(item) in _CONTAINERS:
            count += len(item)
            if count > ITEMS_MAX:
                return True
            inner = item.values() if type(item) is dict else item
            if not _CONTAINERS.isdisjoint(map(type, inner)):
                pending.extend(inner)
    return False


@lru_cache(maxsize=256)
def _fail_fast(model: Any) -> Any:
    """Return a validator whose collections stop at their first invalid item. Pydantic keeps an error for each."""
    from pydantic_core import SchemaValidator

    nodes: list[Any] = []
    schema = _copy(model.__pydantic_core_schema__, nodes)
    # A type that is used twice has one definition, outside its models, where their options would not reach it.
    shares_types = any(one["type"] not in ("model", "enum") for one in schema.get("definitions", ()))
    has_options = any(node.get("config", {}).keys() - {"title"} for node in nodes)
    if (shares_types and has_options) or any(map(_shows_errors_of_items, nodes)):
        return model.model_validate
    config = next((node.get("config") for node in nodes if node.get("cls") is model), None)
    with ExitStack() as restoring:
        for node in nodes:
            if node["type"] in _COLLECTIONS:
                node["fail_fast"] = True
            elif node["type"] in ("model", "dataclass") and vars(node["cls"]).get("__pydantic_complete__"):
                node["cls"].__pydantic_complete__ = False  # or the class's own validator would replace this node
                restoring.callback(setattr, node["cls"], "__pydantic_complete__", True)
        return SchemaValidator(schema, config).validate_python


def _copy(schema: Any, nodes: list[Any]) -> Any:
    """Copy a schema, and add the nodes of the copy to `nodes`."""
    if type(schema) in (list, tuple):
        return type(schema)(_copy(item, nodes) for item in schema)
    if type(schema) is not dict:
        return schema
    if not isinstance(schema.get("type"), str):  # fields, or the choices of a union
        return {key: _copy(item, nodes) for key, item in schema.items()}
    nodes.append({key: item if key in _NOT_SCHEMAS else _copy(item, nodes) for key, item in schema.items()})
    return nodes[-1]


def _shows_errors_of_items(node: Any) -> bool:
    """Return whether a node is a user's wrap validator around a collection. Its result may depend on all errors."""
    if node["type"] != "function-wrap":
        return False
    if str(getattr(node["function"]["function"], "__module__", "")).startswith("pydantic."):
        return False
    inner: list[Any] = []
    _copy(node, inner)
    return any(one["type"] in {*_COLLECTIONS, "definition-ref"} for one in inner)
