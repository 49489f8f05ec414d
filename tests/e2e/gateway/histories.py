"""Generated concurrent requests with repeats, and a model that shares no code with the gateway.

Each request also appends its name to a log: a stream, or a key where transactions have no streams. The log gives the
order in which the store applied them. The model applies each once in that order, and must arrive at every answer.
"""

from __future__ import annotations

import random
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

RECORDS = "application/vnd.zcluster.records+json"


class Request(NamedTuple):
    name: str
    path: str
    body: Any
    headers: dict[str, str]


class Model:
    def __init__(self):
        self.keys = {}
        self.records = []

    def answer(self, request):
        if request.path != "/transactions":
            return self.apply({"op": "append_records", "records": request.body})
        holds = all((each["key"] in self.keys) == each["exists"] for each in request.body["compare"])
        branch = request.body["then" if holds else "otherwise"]
        return {"succeeded": holds, "results": [self.apply(operation) for operation in branch]}

    def apply(self, operation):
        match operation:
            case {"op": "append_records", "records": records}:
                self.records += [record["value"] for record in records]
                return {"offset": len(self.records) - len(records)}
            case {"op": "put", "key": key, "value": value}:
                self.keys[key] = value
                return {}
            case {"op": "append", "key": key, "value": value}:
                self.keys[key] = self.keys.get(key, "") + value
                return {"length": len(self.keys[key])}
            case {"op": "increment", "key": key, "by": by}:
                self.keys[key] = str(int(self.keys.get(key, "0")) + by)
                return {"number": int(self.keys[key])}
            case {"op": "delete", "key": key}:
                return {"existed": self.keys.pop(key, None) is not None}
        return {"value": self.keys.get(operation["key"])}


def _generate(chance, log, name, has_streams):
    headers = {}
    if chance.random() < 0.8:
        headers["idempotency_key"] = name
    records = [{"value": name}] + [{"value": ""}] * chance.randrange(3)
    if has_streams and chance.random() < 0.6:
        return Request(name, f"/streams/{log}", records, {**headers, "content_type": RECORDS})
    logging = {"op": "append", "key": log, "value": f"{name} "}
    if has_streams:
        logging = {"op": "append_records", "stream": log, "records": records}
    keys = [f"{log}/{letter}" for letter in "abc"]

    def branch():
        number = chance.randrange(100)
        kinds = [
            {"op": "put", "value": str(number)},
            {"op": "increment", "by": number},
            {"op": "delete"},
            {"op": "get"},
        ]
        return [{**kind, "key": chance.choice(keys)} for kind in chance.choices(kinds, k=3)] + [logging]

    compare = [{"key": key, "exists": chance.random() < 0.5} for key in chance.sample(keys, chance.randrange(3))]
    return Request(name, "/transactions", {"compare": compare, "then": branch(), "otherwise": branch()}, headers)


def _send(call, request):
    """Send a request until it is not told to try again. That advice must be safe also without a key."""
    while True:
        answer = call("POST", request.path, request.body, **request.headers)
        if answer.status not in (429, 503) or answer.json["code"] == "LimitReached":
            assert answer.status == 200, answer.body
            return answer.json


def check_applied_once(client, gateways, seed, count, *, has_streams):
    """Spread requests and their repeats over these callers, which have one token, and compare with the model."""
    chance = random.Random(seed)
    log = f"history{seed}."
    requests = {f"{log}{number}": _generate(chance, log, f"{log}{number}", has_streams) for number in range(count)}
    attempts = []
    for request in requests.values():
        copies = chance.randint(1, 4) if "idempotency_key" in request.headers else 1
        for _ in range(copies):
            attempts.insert(max(0, len(attempts) - chance.choice([0, 0, 5, 50])), request)
    with ThreadPoolExecutor(12) as pool:
        answers = list(pool.map(_send, chance.choices(gateways, k=len(attempts)), attempts))

    if has_streams:
        order = [record.value.decode() for record in client.stream(log).read() if record.value]
    else:
        order = client.kv.get(log).decode().split()
    assert sorted(order) == sorted(requests), seed
    first_answers = {}
    for request, answer in zip(attempts, answers, strict=True):
        assert first_answers.setdefault(request.name, answer) == answer, (seed, request)
    model = Model()
    for name in order:
        for result in first_answers[name].get("results", []):
            assert result.pop("revision", 0) >= 0
        assert first_answers[name] == model.answer(requests[name]), (seed, name)
    assert {key: value.decode() for key, value in client.kv.list(log).items()} == model.keys, seed
