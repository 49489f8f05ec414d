"""A shop that never sells more than it has.

Hundreds of customers want the same few things at once, and the cluster's leader is killed meanwhile. The books still
balance, because the stock, the till and the order change in one transaction.
"""

import json
import random
from concurrent.futures import ThreadPoolExecutor

import zcluster

PRICES = {"teapot": 30, "cup": 8, "tea": 5}
DELIVERED = {"teapot": 100, "cup": 400, "tea": 900}
CUSTOMERS = 400


def order(customer: int) -> bool:
    """Buy a whole basket of things or nothing. Return whether everything was in stock."""
    rng = random.Random(customer)
    basket = {thing: rng.randint(1, 3) for thing in rng.sample(sorted(PRICES), k=2)}

    while True:
        stock = {thing: int(client.kv.get(f"stock/{thing}") or 0) for thing in basket}
        if any(stock[thing] < pieces for thing, pieces in basket.items()):
            return False

        sale = client.kv.transaction()
        for thing, pieces in basket.items():
            sale.compare(f"stock/{thing}", b"%d" % stock[thing])  # the stock is unchanged since we read it
            sale.increment(f"stock/{thing}", -pieces)
        sale.increment("till", sum(PRICES[thing] * pieces for thing, pieces in basket.items()))
        sale.put(f"order/{customer:03}", json.dumps(basket).encode())
        if sale.commit():
            return True  # otherwise another customer was faster, so read the stock again


with zcluster.LocalCluster(nodes=3, workers=0) as cluster, cluster.connect() as client:
    for thing, pieces in DELIVERED.items():
        client.kv.increment(f"stock/{thing}", pieces)

    served = []
    with ThreadPoolExecutor(10) as customers:
        for bought in customers.map(order, range(CUSTOMERS)):
            served.append(bought)
            if len(served) == 50:
                print(f"{cluster.kill('leader')[0]} killed while customers queue")
                before = len(client.kv.list("order/"))

    # Check the books: the store must agree with the deliveries and with what each customer was told.
    orders = {int(key.removeprefix("order/")): json.loads(basket) for key, basket in client.kv.list("order/").items()}
    assert sorted(orders) == [customer for customer, bought in enumerate(served) if bought]
    takings = 0
    for thing, pieces in DELIVERED.items():
        sold = sum(basket.get(thing, 0) for basket in orders.values())
        left = int(client.kv.get(f"stock/{thing}") or 0)
        print(f"{thing:>7}: {pieces} delivered = {sold} sold + {left} left")
        assert left >= 0 and sold + left == pieces
        takings += sold * PRICES[thing]
    assert int(client.kv.get("till") or 0) == takings

late = len(orders) - before
print(f"{len(orders)} of {CUSTOMERS} customers got what they wanted, {late} after the crash; nothing was sold twice.")
