"""Seeded data for a move, and a model of it that is kept apart from the cluster and its backup."""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random

import zcluster
from zcluster.moving import mark

DAY_S = 86_400
WORDS = ("a", "b/", "ü", "\U0001f600", "\uffff", " ", "\0", "\r\n", "%", "zz")
STREAMS = ("orders", "a.b *>", "größe/1", "drained", "empty")


@dataclass
class Model:
    """`streams` has the key and value of all records by offset, and None for a trimmed one."""

    values: dict[str, bytes] = field(default_factory=dict)
    ttl_days: dict[str, int] = field(default_factory=dict)
    streams: dict[str, list[tuple[str | None, bytes] | None]] = field(default_factory=dict)


def generate(client: zcluster.Client, random: Random) -> Model:
    model = Model()
    for _ in range(450):
        key = "".join(random.choices(WORDS, k=random.randint(1, 4)))
        model.values.pop(key, None)
        model.ttl_days.pop(key, None)
        if random.random() < 0.1:
            client.kv.delete(key)
            continue
        model.values[key] = random.randbytes(random.choice((0, 1, 50, 3000)))
        if random.random() < 0.05:
            model.ttl_days[key] = random.randint(1, 20)
        client.kv.put(key, model.values[key], ttl=model.ttl_days.get(key, 0) * DAY_S or None)
    for name in STREAMS:
        model.streams[name] = _generate_stream(client.stream(name), random)
    return model


def _generate_stream(stream, random: Random) -> list:
    stream.append(b"of an earlier stream of this name")
    stream.delete()
    stream.configure()
    records = []
    for _ in range({"orders": 80, "empty": 0}.get(stream.name, 4)):
        keys = random.choices((None, "", *WORDS), k=random.randint(1, 8))
        block = [(key, random.randbytes(random.choice((0, 5, 200)))) for key in keys]
        stream.append_all(block)
        records += block
    first = len(records) if stream.name == "drained" else random.randint(0, len(records) // 5)
    stream.trim(first)
    return [None] * first + records[first:]


def observe(client: zcluster.Client) -> Model:
    found = Model(client.kv.list(""))
    found.values.pop(mark.KEY, None)
    for key in found.values:
        if (left_s := client.kv.ttl(key)) is not None:
            found.ttl_days[key] = round(left_s / DAY_S)
    for info in client.streams():
        records = found.streams[info.name] = [None] * info.end
        for record in client.stream(info.name).read():
            records[record.offset] = (record.key, record.value)
    return found


class Tally:
    def __init__(self) -> None:
        self.total = 0

    def add(self, amount: int) -> int:
        self.total += amount
        return self.total
