"""What a service's method gets from the gateway, for each annotation and each JSON value."""

import http.client
import json
import socket
from contextlib import closing

from _deployed import command, deployed

HEADER = """
import dataclasses, datetime, decimal, enum, pathlib, typing, uuid
import pydantic, zcluster

class Colour(enum.Enum):
    RED = "red"

class Order(pydantic.BaseModel):
    item: str
    count: int = 1

@dataclasses.dataclass
class Parcel:
    item: str

@zcluster.service
class Shop:
"""
METHOD = """
    def take_{name}(self, value: {annotation}):
        return repr(value)
"""
ANNOTATIONS = {
    "any": "typing.Any",
    "int": "int",
    "positive": "typing.Annotated[int, pydantic.Field(gt=0)]",
    "float": "float",
    "bool": "bool",
    "str": "str",
    "bytes": "bytes",
    "list": "list[int]",
    "tuple": "tuple[int, ...]",
    "set": "set[int]",
    "dict": "dict[str, str]",
    "date": "datetime.date",
    "optional": "datetime.date | None",
    "decimal": "decimal.Decimal",
    "uuid": "uuid.UUID",
    "path": "pathlib.PurePosixPath",
    "enum": "Colour",
    "model": "Order",
    "models": "list[Order]",
    "dataclass": "Parcel",
}
VALUES = {
    "null": None,
    "true": True,
    "negative": -5,
    "fraction": 1.5,
    "digits": "12",
    "word": "red",
    "day": "2030-12-25",
    "id": "00000000-0000-0000-0000-000000000001",
    "numbers": [1, 2],
    "object": {"item": "tea", "gift": "yes"},
    "objects": [{"item": "tea"}],
}


def call(port, token, method, argument):
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=120)) as connection:
        body = json.dumps({"args": [argument]})
        connection.request("POST", f"/v1/services/Shop/{method}", body, {"Authorization": f"Bearer {token}"})
        answer = connection.getresponse()
        return json.load(answer)["result"] if answer.status == 200 else f"error {answer.status}"


def main():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    methods = [METHOD.format(name=name, annotation=annotation) for name, annotation in ANNOTATIONS.items()]
    results = {}
    with deployed(HEADER + "".join(methods), "--gateway", str(port)):
        token = command("tokens", "add", "web", "--write", "services/*")
        for name in ANNOTATIONS:
            for label, value in VALUES.items():
                results[f"{name}/{label}"] = call(port, token, f"take_{name}", value)
    print(json.dumps(results))


if __name__ == "__main__":
    main()
