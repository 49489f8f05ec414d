"""The move of the shop to etcd and NATS, for `test_several_hosts`, and the steps that `shop_postgres` shares.

The program's own namespace is the old machine, and it also plays the customers.
"""

from __future__ import annotations

import re
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import zcluster
from tests.adapters.hosts import COMMAND_S, Host, make_switch
from tests.depth import DEPTH
from tests.e2e.manual.pages import blocks
from tests.polling import Polling


def block_with(command: str) -> str:
    (block,) = (block for block in blocks("docs/several-hosts.md", "sh") if command in block)
    return block


STOP, SERVERS, ADDRESSES = map(block_with, ("backup move.zb", "nats-server", "KV=etcd://"))
RESTORE, START = map(block_with, ("$KV restore", "--kv $KV"))
OPEN = "zcluster up --nodes 1 --workers 2\nzcluster deploy shop\n"
LOOK = "zcluster get billed/ada\nzcluster jobs\n"
RETURN = "zcluster up\n"
SHOP = """\
import zcluster
from payments import charge


@zcluster.consumer("orders", group="billing", partitions=4, batch_size=20)
def accept(batch):
    with batch.transaction() as step:
        for record in batch:
            jobs = batch.client.jobs.options(key=record.key, transaction=step)
            jobs.enqueue(bill, record.key, record.value.decode())


@zcluster.job(retries=10)
def bill(customer: str, order: str) -> None:
    run = zcluster.current_job()
    run.step("charge", charge, order)
    with run.transaction("book") as step:
        step.append(f"billed/{customer}", f"{order} ".encode())


@zcluster.job(retries=10)
def trial(seconds: int) -> None:
    run = zcluster.current_job()
    with run.transaction("begin") as step:
        step.increment("trials/begun")
    run.sleep("free", seconds)
    with run.transaction("end") as step:
        step.increment("trials/ended")


@zcluster.job(every=5, retries=10)
def report() -> None:
    with zcluster.current_job().transaction("count") as step:
        step.increment("reports")
"""
PAYMENTS = """
import pathlib, time

def charge(order: str) -> None:
    here = pathlib.Path(__file__).parent
    with open(here / "charges", "a") as charges:
        charges.write(order + " ")
    while (here / "hold").exists():
        (here / "holding").touch()
        time.sleep(0.1)
"""
CUSTOMERS = ("ada", *(f"customer-{number}" for number in range(11)))
TRIAL_S = 30
OUTAGES = (zcluster.Timeout, zcluster.NoQuorum, zcluster.Unknown, zcluster.NotRunning)
BEGAN = time.monotonic()


def wait_for(subject: str, read: Callable[[], object], expected: object = True) -> None:
    polling = Polling(120)
    while True:
        try:
            found = read()
        except OUTAGES as error:
            found = error
        if found == expected:
            print(f"{time.monotonic() - BEGAN:5.1f}s {subject}")
            return
        polling.pause(f"{subject}: {found!r}, not {expected!r}")
        time.sleep(0.2)


def paste(script: str) -> None:
    subprocess.run(["bash", "-ec", script], check=True, timeout=COMMAND_S)


class Payments:
    """The shop's code on one machine. Its payments are logged, and can be held up."""

    def __init__(self, directory: Path, shop: str = SHOP) -> None:
        self._directory = directory
        (directory / "shop.py").write_text(shop)
        (directory / "payments.py").write_text(PAYMENTS)
        (directory / "charges").touch()

    def hold(self) -> None:
        (self._directory / "holding").unlink(missing_ok=True)
        (self._directory / "hold").touch()

    def is_holding(self) -> bool:
        return (self._directory / "holding").exists()

    def release(self) -> None:
        (self._directory / "hold").unlink()

    def charges(self) -> list[int]:
        return [int(order) for order in (self._directory / "charges").read_text().split()]


class Orders:
    """The orders that have been placed. Their numbers are their offsets."""

    def __init__(self, client: zcluster.Client) -> None:
        self.client = client
        self.count = 0
        self._expected: dict[str, bytes] = {}

    def place(self, count: int = 24) -> None:
        for _ in range(count):
            customer = CUSTOMERS[self.count % len(CUSTOMERS)]
            polling = Polling(120)
            while not self._append(customer):
                polling.pause(f"order {self.count} is not accepted")
            key = f"billed/{customer}"
            self._expected[key] = self._expected.get(key, b"") + b"%d " % self.count
            self.count += 1

    def _append(self, customer: str) -> bool:
        stream = self.client.stream("orders")
        with suppress(zcluster.Conflict, *OUTAGES):
            if stream.info().end <= self.count:
                stream.append(b"%d" % self.count, key=customer, expect=self.count)
            return True
        return False

    def wait_until_billed(self, when: str) -> None:
        wait_for(f"billed once and in order {when}", lambda: self.client.kv.list("billed/"), self._expected)


def run_and_stop_the_old_shop(payments: Payments, stop_script: str) -> Orders:
    """Leave billed, waiting and unread orders behind, and one that is being charged when the stop begins."""
    paste(OPEN)
    with zcluster.connect() as client:
        orders = Orders(client)
        orders.place()
        orders.wait_until_billed("on the old machine")
        wait_for("a first report", lambda: bool(client.kv.get("reports")))
        client.stream("orders").trim(10)
        client.jobs.enqueue("shop:trial", TRIAL_S)
        wait_for("a trial has begun", lambda: client.kv.get("trials/begun"), b"1")
        payments.hold()
        orders.place()
        wait_for("a charge is under way", payments.is_holding)
        wait_for("the orders have their jobs", client.stream("orders").group("billing").lag, 0)
        with subprocess.Popen(["bash", "-ec", stop_script], stdout=subprocess.PIPE, text=True) as stop:
            assert "retiring" in stop.stdout.readline()
            orders.place()
            payments.release()
            stop.communicate(timeout=COMMAND_S)
        assert stop.returncode == 0
    return orders


def catch_in_a_charge(orders: Orders, victim: Payments, other: Payments) -> None:
    victim.hold()
    other.hold()
    orders.place()
    wait_for("both hosts are charging", lambda: victim.is_holding() and other.is_holding())
    other.release()


def carry_on_alone(orders: Orders, when: str) -> None:
    orders.place()
    orders.wait_until_billed(when)
    kv = orders.client.kv
    reports = kv.get("reports", timeout=60)
    wait_for(f"a report {when}", lambda: kv.get("reports") != reports)


def check_each_job_ran(orders: Orders) -> None:
    client = orders.client
    wait_for("the trial has ended", lambda: client.kv.list("trials/"), {"trials/begun": b"1", "trials/ended": b"1"})
    wait_for("one job for each order", lambda: len(client.jobs.list("done", function="shop:bill")), orders.count)
    assert len(client.jobs.list(function="shop:bill")) == orders.count


def main() -> None:
    make_switch("10.0.0.100")
    one, two, _ = hosts = [Host(f"host{number}", f"10.0.0.{number}") for number in (1, 2, 3)]
    for host in hosts:
        host.boot()
        host.run(SERVERS)
    at_old, at_one, at_two = Payments(Path.cwd()), Payments(one.directory), Payments(two.directory)
    orders = run_and_stop_the_old_shop(at_old, STOP)
    paste(ADDRESSES + RESTORE)

    kv, streams = re.findall(r"=(.*)", ADDRESSES)
    with zcluster.connect(kv, streams=streams) as client, ThreadPoolExecutor() as pool:
        orders.client = client
        assert client.kv.list("trials/") == {"trials/begun": b"1"}
        assert client.jobs.list("waiting", function="shop:bill")
        assert client.stream("orders").group("billing").lag()
        list(pool.map(lambda host: host.run(ADDRESSES + START), (one, two)))
        orders.wait_until_billed("after the move")
        assert sorted(at_old.charges() + at_one.charges() + at_two.charges()) == list(range(orders.count))
        assert two.run(LOOK).startswith("0 12 24 36 48 60 ")

        catch_in_a_charge(orders, at_one, at_two)
        one.kill()
        at_one.release()
        carry_on_alone(orders, "after a host's death")
        one.boot()
        one.run(SERVERS + RETURN)

        if DEPTH > 1:
            catch_in_a_charge(orders, at_two, at_one)
            two.cut_off()
            carry_on_alone(orders, "while a host is cut off")
            two.reconnect()
            at_two.release()  # its runs may now try to book orders that the other host has booked

        catch_in_a_charge(orders, at_two, at_one)
        at_two.release()
        check_each_job_ran(orders)
        orders.wait_until_billed("in the end")


if __name__ == "__main__":
    main()
