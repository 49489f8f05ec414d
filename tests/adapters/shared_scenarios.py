"""The commands and the application that are tried on every kind of shared data."""

from __future__ import annotations

from zcluster import config
from zcluster.admin.cluster import Cluster

FOR_DATA = {
    "put": ("colour red --ttl 1d", "stored"),
    "cas": ("colour red purple", ""),
    "get": ("colour", "purple"),
    "keys": ("col", "colour"),
    "renew": ("colour --ttl 900s", ""),
    "ttl": ("colour", "8"),
    "del": ("colour", ""),
    "incr": ("visits", "1"),
    "jobs enqueue": ("shop:send --id welcome", "welcome"),
    "jobs": ("", "default"),
    "jobs trend": ("", "BACKLOG"),
    "jobs list": ("waiting", "welcome"),
    "jobs show": ("welcome", "shop:send"),
    "jobs cancel": ("welcome", ""),
    "jobs retry": ("welcome", ""),
    "jobs purge": ("done", ""),
    "jobs pause": ("", "default"),
    "jobs resume": ("", "default"),
    "jobs schedule": ("yearly shop:send --cron @yearly", "yearly"),
    "jobs schedules": ("", "yearly"),
    "jobs run-schedule": ("yearly", ""),
    "jobs unschedule": ("yearly", ""),
    "streams append": ("orders second", ""),
    "streams read": ("orders", "second"),
    "streams seek": ("orders billing end", ""),
    "streams": ("", "billing"),
    "streams trend": ("", "billing"),
    "streams skip-lost": ("orders billing", ""),
    "streams resume": ("orders billing 0 --skip", ""),
    "streams configure": ("orders", ""),
    "streams trim": ("orders --before 1", ""),
    "streams delete": ("spare", ""),
    "tokens add": ("web --read kv/a", ""),
    "tokens": ("", "web"),
    "tokens list": ("", "web"),
    "tokens remove": ("web", ""),
}
"""The arguments of each command, and a part of its output."""
SHOP = """
import zcluster

client = zcluster.connect()

@zcluster.job(timeout=60)
def bill(order: str) -> None:
    print("billing", order)
    client.stream("bills").append(order.encode())

@zcluster.consumer("bills", group="books")
def book(batch):
    for record in batch:
        zcluster.connect().kv.put("booked", record.value)

@zcluster.service
class Desk:
    def host(self):
        return client.spec.name

    def booked(self):
        return client.kv.get("booked")
"""


def named(name: str) -> Cluster:
    return Cluster(config.cluster_directory(name))
