"""The move of the shop to PostgreSQL and back, for `test_several_hosts`.

The server runs beside the switch, under the name `db`. One host reaches it directly, and the other through PgBouncer.
"""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import zcluster
from tests.adapters import shop_move
from tests.adapters.hosts import Host, make_switch, name_address
from tests.adapters.postgres_server import USER, PgBouncer, PostgreSQL
from tests.adapters.shop_move import (
    CUSTOMERS,
    STOP,
    Orders,
    Payments,
    block_with,
    carry_on_alone,
    catch_in_a_charge,
    check_each_job_ran,
    paste,
    run_and_stop_the_old_shop,
)

SWITCH = "10.0.0.100"
DIRECT, POOLED = "postgresql://db/shop", "postgresql://db:6432/shop"
SMALL = "export ZCLUSTER_NODES=1 ZCLUSTER_WORKERS=2\n"
ENQUEUE = "            jobs.enqueue(bill, record.key, record.value.decode())\n"
APPEND = '            batch.client.stream("receipts").append(record.value, key=record.key, transaction=step)\n'
SHOP = shop_move.SHOP.replace(ENQUEUE, ENQUEUE + APPEND)
"""Its consumer also appends in its transaction, which NATS refuses."""
RESTORE, START = map(block_with, ("restore move.zb --check", "up --kv postgresql://db/shop\nzcluster deploy"))
BACKUP, RETURN = map(block_with, ("backup back.zb", "restore back.zb"))


def check_books(orders: Orders, when: str) -> None:
    """Each order has one booking and one receipt, in the order of its customer."""
    orders.wait_until_billed(when)
    receipts = list(orders.client.stream("receipts").read())
    assert len(receipts) == orders.count
    for first, customer in enumerate(CUSTOMERS):
        numbers = [int(receipt.value) for receipt in receipts if receipt.key == customer]
        assert numbers == list(range(first, orders.count, len(CUSTOMERS)))


def lose_each_host(orders: Orders, one: Host, two: Host, at_one: Payments, at_two: Payments) -> None:
    """After a pause or a cut, a host's runs may try to book orders that the other host has booked."""
    catch_in_a_charge(orders, at_two, at_one)
    two.pause()
    carry_on_alone(orders, "while a host is paused")
    two.resume()
    at_two.release()

    catch_in_a_charge(orders, at_one, at_two)
    one.cut_off()
    carry_on_alone(orders, "while a host is cut off")
    one.reconnect()
    at_one.release()

    catch_in_a_charge(orders, at_two, at_one)
    two.kill()
    at_two.release()
    carry_on_alone(orders, "after a host's death")
    two.boot()
    two.run("zcluster up")


def crash_the_server(server: PostgreSQL, orders: Orders, at_one: Payments, at_two: Payments) -> None:
    catch_in_a_charge(orders, at_one, at_two)
    server.crash()
    at_one.release()
    server.start()
    carry_on_alone(orders, "after the server's crash")
    catch_in_a_charge(orders, at_one, at_two)  # both hosts are at work again
    at_one.release()


def move_back(orders: Orders, hosts: list[Host], at_old: Payments) -> None:
    """Leave unread orders behind, which the old machine then bills."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda host: host.run("zcluster undeploy; zcluster down"), hosts))
    charged, first_unread = len(at_old.charges()), orders.count
    orders.place()
    booking = orders.client.kv.get("trials/ended", meta=True)
    records = list(orders.client.stream("orders").read())
    paste(BACKUP)
    paste("zcluster down --purge --yes\n" + RETURN)
    with zcluster.connect() as client:
        orders.client = client
        assert client.kv.get("trials/ended", meta=True) == booking
        assert list(client.stream("orders").read()) == records
        check_books(orders, "after the move back")
        check_each_job_ran(orders)
    assert sorted(at_old.charges()[charged:]) == list(range(first_unread, orders.count))


def walk(server: PostgreSQL) -> None:
    one, two = hosts = [Host(f"host{number}", f"10.0.0.{number}") for number in (1, 2)]
    for host in hosts:
        host.boot()
    at_old, at_one, at_two = (Payments(directory, SHOP) for directory in (Path.cwd(), one.directory, two.directory))
    orders = run_and_stop_the_old_shop(at_old, STOP)
    paste(RESTORE)

    with zcluster.connect(DIRECT) as client, ThreadPoolExecutor() as pool:
        orders.client = client
        assert client.kv.list("trials/") == {"trials/begun": b"1"}
        assert client.jobs.list("waiting", function="shop:bill")
        assert client.stream("orders").group("billing").lag()
        list(pool.map(Host.run, hosts, [SMALL + START, SMALL + START.replace(DIRECT, POOLED)]))
        check_books(orders, "after the move")
        assert sorted(at_old.charges() + at_one.charges() + at_two.charges()) == list(range(orders.count))
        assert two.run("zcluster get billed/ada").startswith("0 12 24 36 48 60 ")

        lose_each_host(orders, one, two, at_one, at_two)
        crash_the_server(server, orders, at_one, at_two)
        check_each_job_ran(orders)
        check_books(orders, "on PostgreSQL")
        move_back(orders, hosts, at_old)


def main() -> None:
    assert APPEND in SHOP and DIRECT in START
    make_switch(SWITCH)
    name_address("db", SWITCH)
    with PostgreSQL(host=SWITCH, port=5432) as server, PgBouncer(server, port=6432):
        os.environ.update(PGUSER=USER, PGPASSWORD=server.password)
        walk(server)


if __name__ == "__main__":
    main()
