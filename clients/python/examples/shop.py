"""A shop with a catalog, carts, a checkout and a feed of orders. `test_shop.py` has its tests.

    product/ID            the product as JSON
    category/NAME/ID      a copy of it, so that a page of a category is one request
    stock/ID              a number
    balance/CUSTOMER      a number, in cents
    cart/CART             the quantities as JSON. CART is a random text, such as the id of a session
    order/CART            the order as JSON. A cart becomes at most one order
    feed/READER           the position of a reader in the feed

Each line of the input calls a function. `python shop.py feed` prints the orders:

    printf '%s\\n' 'product pen office 300' 'restock pen 5' 'deposit ann 1000' | python shop.py
    printf '%s\\n' 'browse office' 'pick c1 pen 2' 'checkout c1 ann' | python shop.py
"""

import json
import sys
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from urllib.parse import quote

import quorate

CART_TTL = 1800


class Refused(Exception):
    """The shop cannot do this. An exception in a transaction discards its changes."""


@dataclass(frozen=True)
class Product:
    id: str
    category: str
    price: int


@dataclass(frozen=True)
class Order:
    cart: str
    customer: str
    items: dict[str, int]
    total: int


def key(*parts: str) -> str:
    """Escapes the parts, so that the category `a/b` is not among the keys of the category `a`."""
    return "/".join(quote(part, safe="") for part in parts)


@quorate.transactional
def save_product(txn: quorate.Transaction, product: Product) -> None:
    """Changes the product and its copy together."""
    if earlier := txn.get(key("product", product.id)):
        txn.delete(key("category", json.loads(earlier)["category"], product.id))
    txn.put(key("product", product.id), json.dumps(asdict(product)))
    txn.put(key("category", product.category, product.id), json.dumps(asdict(product)))


def find_product(db: quorate.Client, product: str) -> Product | None:
    entry = db.get(key("product", product))
    return None if entry is None else Product(**json.loads(entry.value))


def browse(
    db: quorate.Client, category: str, cursor: str | None = None, limit: int = 20
) -> tuple[list[Product], str | None]:
    """One page of a category, and the cursor for the link to the next one."""
    page = db.page(prefix=key("category", category, ""), cursor=cursor, limit=limit)
    return [Product(**json.loads(entry.value)) for entry in page.entries], page.cursor


def restock(db: quorate.Client, product: str, quantity: int) -> int:
    return db.add(key("stock", product), quantity, at_least=0)


def deposit(db: quorate.Client, customer: str, amount: int) -> int:
    return db.add(key("balance", customer), amount, at_least=0)


@quorate.transactional
def pick(txn: quorate.Transaction, cart: str, product: str, quantity: int) -> None:
    """Sets the quantity of a product in a cart. 0 removes the product."""
    stored, order, known = txn.get_many([key("cart", cart), key("order", cart), key("product", product)])
    if order is not None:
        raise Refused("the cart was already ordered")
    if known is None or quantity < 0:
        raise Refused(f"{quantity} of {product} cannot be ordered")
    items = {**json.loads(stored or "{}"), product: quantity}
    txn.put(key("cart", cart), json.dumps({id: n for id, n in items.items() if n}), ttl=CART_TTL)


def keep_cart(db: quorate.Client, cart: str) -> bool:
    """Call this at each visit of the customer. Returns false if the cart has expired."""
    return db.renew(key("cart", cart))


def checkout(db: quorate.Client, cart: str, customer: str) -> Order:
    """Charges a cart once. A second call, as after a double click or a crash, returns the same order."""
    try:
        return _place_order(db, cart, customer)
    except quorate.OutOfBounds as error:
        is_balance = error.key.decode() == key("balance", customer)
        raise Refused("the balance is too low" if is_balance else "a product is sold out") from error


@quorate.transactional
def _place_order(txn: quorate.Transaction, cart: str, customer: str) -> Order:
    placed, stored = txn.get_many([key("order", cart), key("cart", cart)])
    if placed is not None:
        return Order(**json.loads(placed))
    items: dict[str, int] = json.loads(stored or "{}")
    if not items:
        raise Refused("the cart is empty or has expired")

    total = 0
    for product in txn.get_many(key("product", id) for id in items):
        if product is None:
            raise Refused("a product is no longer sold")
        fields = json.loads(product)
        total += fields["price"] * items[fields["id"]]

    # The bounds replace reads, so the buyers of one product do not conflict. The stock comes first, because
    # they do not even wait for each other in the shard of the first addition. In another shard they would:
    # a counter of the revenue would limit the rate of all sales. Compute such sums from the feed.
    for id, quantity in sorted(items.items()):
        txn.add(key("stock", id), -quantity, at_least=0)
    txn.add(key("balance", customer), -total, at_least=0)

    order = Order(cart, customer, items, total)
    txn.put(key("order", cart), json.dumps(asdict(order)))
    txn.delete(key("cart", cart))
    return order


def feed(db: quorate.Client, reader: str) -> Iterator[Order]:
    """All orders, and then each new one. A reader with the same name continues after a restart.

    It then gets the last orders again, or all of them if it was away for more than 10 minutes.
    """
    saved = db.get(key("feed", reader))
    with db.watch(prefix="order/", current=True, after=int(saved.value) if saved else None) as watch:
        for event in watch:
            match event:
                case quorate.Put(_, value):
                    yield Order(**json.loads(value))
                case quorate.Resolved(cursor):
                    db.put(key("feed", reader), str(cursor))


def answer(db: quorate.Client, words: list[str]) -> str:
    match words:
        case ["product", id, category, price]:
            save_product(db, Product(id, category, int(price)))
            return "saved"
        case ["restock", product, quantity]:
            return f"{restock(db, product, int(quantity))} in stock"
        case ["deposit", customer, amount]:
            return f"the balance is {deposit(db, customer, int(amount))}"
        case ["browse", category, *cursor]:
            products, following = browse(db, category, cursor[0] if cursor else None)
            return json.dumps({"products": [asdict(product) for product in products], "next": following})
        case ["pick", cart, product, quantity]:
            pick(db, cart, product, int(quantity))
            return "picked"
        case ["keep", cart]:
            return "kept" if keep_cart(db, cart) else "expired"
        case ["checkout", cart, customer]:
            return f"charged {checkout(db, cart, customer).total}"
    raise Refused("unknown command")


def main() -> None:
    # Without a time limit, each request outlasts failures of nodes.
    with quorate.connect(timeout=None) as db:
        if sys.argv[1:] == ["feed"]:
            for order in feed(db, "printer"):
                print(json.dumps(asdict(order)), flush=True)
        for words in filter(None, map(str.split, sys.stdin)):
            try:
                print(f"{' '.join(words)}: {answer(db, words)}", flush=True)
            except (Refused, ValueError, quorate.Invalid, quorate.OutOfBounds) as reason:
                print(f"{' '.join(words)}: refused: {reason}", flush=True)


if __name__ == "__main__":
    main()
