"""Tests of `shop.py` with real nodes: `pytest test_shop.py`. They share a cluster, and use different keys."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice

import pytest
import shop
from shop import Order, Product, Refused

import quorate
from quorate.testing import Cluster


@pytest.fixture(scope="module")
def db() -> Iterator[quorate.Client]:
    with Cluster() as cluster:
        # Balances, orders and the stock are in three shards, and a border divides a category.
        for key in ("category/tea/3", "order/", "stock/"):
            cluster.split(key)
        yield cluster.connect(timeout=120)


def offer(db: quorate.Client, product: str, price: int, stock: int) -> None:
    shop.save_product(db, Product(product, "offers", price))
    shop.restock(db, product, stock)


def numbers(db: quorate.Client, *keys: str) -> list[int]:
    return [int(entry.value) if entry else 0 for entry in db.get_many(keys)]


def test_pages_follow_a_product_into_its_new_category(db: quorate.Client) -> None:
    teas = [Product(str(number), "tea", 100) for number in range(6)]
    moved = Product("0", "tea/green", 120)
    for product in [*teas, moved]:
        shop.save_product(db, product)

    first, cursor = shop.browse(db, "tea", limit=3)
    assert first == teas[1:4]
    assert shop.browse(db, "tea", cursor, limit=3) == (teas[4:], None)
    assert shop.browse(db, "tea/green") == ([moved], None)
    assert shop.find_product(db, "0") == moved


def test_cart_expires_unless_it_is_kept(db: quorate.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shop, "CART_TTL", 3)
    offer(db, "cup", price=0, stock=2)
    for cart in ("kept", "left"):
        shop.pick(db, cart, "cup", 1)

    while db.get("cart/left"):
        assert shop.keep_cart(db, "kept")
        time.sleep(0.1)
    assert shop.checkout(db, "kept", "eve").items == {"cup": 1}
    assert not shop.keep_cart(db, "left")
    with pytest.raises(Refused, match="expired"):
        shop.checkout(db, "left", "eve")


def test_order_is_charged_once_and_only_if_it_can_be_paid(db: quorate.Client) -> None:
    offer(db, "lamp", price=30, stock=5)
    offer(db, "bulb", price=2, stock=5)
    shop.pick(db, "home", "lamp", 1)
    shop.pick(db, "home", "bulb", 3)
    shop.deposit(db, "bob", 35)
    with pytest.raises(Refused, match="balance"):
        shop.checkout(db, "home", "bob")

    shop.deposit(db, "bob", 65)
    with ThreadPoolExecutor(4) as threads:
        orders = list(threads.map(lambda _: shop.checkout(db, "home", "bob"), range(4)))
    assert orders == [Order("home", "bob", {"lamp": 1, "bulb": 3}, 36)] * 4
    assert numbers(db, "balance/bob", "stock/lamp", "stock/bulb") == [64, 4, 2]


def test_rush_sells_exactly_the_stock(db: quorate.Client) -> None:
    def buy(customer: str) -> str:
        shop.deposit(db, customer, 10)
        shop.pick(db, customer, "ticket", 1)
        try:
            shop.checkout(db, customer, customer)
        except Refused as reason:
            return str(reason)
        return "sold"

    offer(db, "ticket", price=10, stock=20)
    fans = [f"fan{number}" for number in range(32)]
    with ThreadPoolExecutor(len(fans)) as threads:
        assert sorted(threads.map(buy, fans)) == ["a product is sold out"] * 12 + ["sold"] * 20
    assert db.count(prefix="order/fan") == 20
    assert sum(numbers(db, "stock/ticket", *(f"balance/{fan}" for fan in fans))) == 120


def test_feed_continues_after_a_restart(db: quorate.Client) -> None:
    def order(cart: str) -> Order:
        shop.pick(db, cart, "leaflet", 1)
        return shop.checkout(db, cart, "ida")

    offer(db, "leaflet", price=0, stock=3)
    first = order("first")
    orders = shop.feed(db, "mail")
    assert first in list(islice(orders, db.count(prefix="order/")))
    with ThreadPoolExecutor(1) as thread:
        following = thread.submit(next, orders)
        while not db.get("feed/mail"):
            time.sleep(0.1)
        assert order("second") == following.result()

    third = order("third")
    restarted = shop.feed(db, "mail")
    assert first not in iter(restarted.__next__, third)
