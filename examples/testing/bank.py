"""Payments between accounts. Each one waits for another bank, so workers run many of them at once."""

import time

import zcluster


def pay(client: zcluster.Client, number: int, giver: str, taker: str, amount: int) -> None:
    client.kv.put(f"payment/{number}", b"the other bank is asked")
    time.sleep(1)  # wait for its answer

    payment = client.kv.transaction()
    payment.compare(f"paid/{number}", None)  # fails if an earlier run of this task has paid
    payment.put(f"paid/{number}", b"")
    payment.increment(giver, -amount)
    payment.increment(taker, amount)
    payment.commit()


def total(client: zcluster.Client) -> int:
    return sum(int(balance) for balance in client.kv.list("account/").values())
