"""A shop that charges each order once, also while nodes fail.

Reads lines of the form `ORDER CUSTOMER ITEM` from standard input. Needs the keys `balance/CUSTOMER`,
`price/ITEM` and `stock/ITEM`:

    quorate put balance/alice 100; quorate put price/book 12; quorate put stock/book 5
    echo "1001 alice book" | python shop.py
"""

import sys

import quorate


class Refused(Exception):
    """The order cannot be accepted. An exception in a transaction discards its changes."""


@quorate.transactional
def buy(txn: quorate.Transaction, order: str, customer: str, item: str) -> int:
    keys = [f"order/{order}", f"balance/{customer}", f"price/{item}", f"stock/{item}"]
    known, balance, price, stock = txn.get_many(keys)
    # So the same input can be given again after this program has crashed.
    if known is not None:
        raise Refused("the order was already charged")
    if price is None or int(stock or 0) < 1:
        raise Refused(f"{item} is not in stock")
    if int(balance or 0) < int(price):
        raise Refused("the balance is too low")
    txn.put(f"order/{order}", f"{customer} {item}")
    txn.add(f"balance/{customer}", -int(price))
    txn.add(f"stock/{item}", -1)
    txn.add("revenue", int(price))
    return int(price)


def main() -> None:
    with quorate.connect(timeout=None) as db:
        for words in filter(None, map(str.split, sys.stdin)):
            if len(words) != 3:
                print(*words, "refused: expected ORDER CUSTOMER ITEM", flush=True)
                continue
            order, customer, item = words
            try:
                print(order, "charged", buy(db, order, customer, item), flush=True)
            except Refused as reason:
                print(order, "refused:", reason, flush=True)


if __name__ == "__main__":
    main()
