"""The OpenAPI document, made from the table of routes and the types that check the requests."""

import inspect
import re
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Any, Final

import msgspec

from zcluster.gateway import problems
from zcluster.gateway.exchange import FORM, Route

_PARAMETER: Final = re.compile(r"\{(\w+)(?::path)?\}")
_REFERENCE: Final = "#/components/schemas/{name}"
_FILE: Final = {"type": "string", "format": "binary"}


def document(routes: Sequence[Route], root_path: str) -> dict[str, Any]:
    """Return the document, in OpenAPI 3.1, of a gateway that is mounted at `root_path`."""
    schemas: dict[str, Any] = {}
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        path = _PARAMETER.sub(r"{\1}", route.path)
        paths.setdefault(path, {})[route.method.lower()] = _operation(route, schemas)
    paths["/health"] = {
        "get": {
            "operationId": "health",
            "summary": "Say whether the gateway can reach the store.",
            "security": [],
            "responses": {"200": {"description": "OK"}, "default": _problem(schemas)},
        }
    }
    return {
        "openapi": "3.1.0",
        "info": {"title": "zcluster", "version": "1"},
        "servers": [{"url": root_path or "/"}],
        "security": [{"token": []}],
        "paths": paths,
        "components": {"schemas": schemas, "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}},
    }


def _operation(route: Route, schemas: dict[str, Any]) -> dict[str, Any]:
    parameters: list[dict[str, Any]] = []
    for name in _PARAMETER.findall(route.path):
        parameters.append({"name": name, "in": "path", "required": True, "schema": {"type": "string", "minLength": 1}})
    for field in msgspec.structs.fields(route.query):
        parameters.append({"name": field.name, "in": "query", "schema": _without_null(msgspec.json.schema(field.type))})
    for name in route.headers:
        parameters.append({"name": name, "in": "header", "schema": {"type": "string"}})
    success: dict[str, Any] = {"description": HTTPStatus(route.status).phrase}
    if route.answers:
        success["content"] = _content(route.answers, schemas)
    responses = {str(route.status): success, "default": _problem(schemas)}
    if route.method == "GET" and "If-None-Match" in route.headers:
        responses["304"] = {"description": "Not Modified"}
    if route.path.startswith("/v1/services/"):
        success["description"] += ". A method that returns a zcluster.Response chooses the status and the media type"
    summary, _, description = (inspect.getdoc(route.handle) or "").partition("\n\n")
    operation = {
        "operationId": route.handle.__name__,
        "summary": summary,
        "description": description,
        "parameters": parameters,
        "responses": responses,
    }
    if route.bodies:
        operation["requestBody"] = {"content": _content(route.bodies, schemas)}
    return operation


def _without_null(schema: dict[str, Any]) -> dict[str, Any]:
    """Remove null from the choices of a query parameter, which is left out instead."""
    choices = [choice for choice in schema.get("anyOf", [schema]) if choice != {"type": "null"}]
    if len(choices) == 1:
        return dict(choices[0])
    return {"anyOf": choices}


def _for_generators(schema: dict[str, Any]) -> dict[str, Any]:
    """Adapt a schema in place to the generators of clients, without changing what it allows."""
    if schema.get("type") == "array":  # openapi-python-client drops an operation that has an array without items
        _for_generators(schema.setdefault("items", {}))
    if schema.get("type") == "object":  # otherwise openapi-typescript allows no key in a dict
        schema.setdefault("additionalProperties", True)
    if "default" in schema:  # openapi-typescript requires a field that has a default
        schema["description"] = f"By default {msgspec.json.encode(schema.pop('default')).decode()}."
    for inner in (*schema.get("properties", {}).values(), *schema.get("anyOf", ())):
        _for_generators(inner)
    return schema


def _problem(schemas: dict[str, Any]) -> dict[str, Any]:
    return {"description": "An error", "content": _content({problems.MEDIA_TYPE: problems.ProblemBody}, schemas)}


def _content(kinds: Mapping[str, Any], schemas: dict[str, Any]) -> dict[str, Any]:
    """Describe bodies by media type, and add the schemas that they refer to."""
    content: dict[str, Any] = {}
    for media_type, kind in kinds.items():
        if kind is bytes:
            content[media_type] = {"schema": _FILE}
        elif kind is str:
            content[media_type] = {"schema": {"type": "string"}}
        elif media_type == FORM:
            content[media_type] = {"schema": {"type": "object", "additionalProperties": _FILE}}
        else:
            (schema,), components = msgspec.json.schema_components([kind], ref_template=_REFERENCE)
            schemas.update({name: _for_generators(component) for name, component in components.items()})
            content[media_type] = {"schema": _with_lists_wrapped(schema)}
    return content


def _with_lists_wrapped(body: dict[str, Any]) -> dict[str, Any]:
    """Put each list among a body's choices inside `allOf`, which allows the same values.

    For a bare list, openapi-python-client writes `isinstance(body, list[...])`, which fails in every call.
    """
    for choice in body.get("anyOf", ()):
        if choice.get("type") == "array":
            choice["allOf"] = [dict(choice)]
            del choice["type"]
    return body
