"""Arguments that are refused before a request is sent, and settings."""

import asyncio
import inspect
import itertools
import os
import threading
from datetime import timedelta
from pathlib import Path
from uuid import uuid4

import pytest

import quorate
from quorate import ops
from quorate._rules.settings import settings_of
from quorate._token import TokenSource

REFUSED = {
    "empty key": lambda db: db.get(""),
    "long key": lambda db: db.get("k" * 2049),
    "large value": lambda db: db.put("k", bytes(2**20 + 1)),
    "large write": lambda db: db.write(ops.put(key, bytes(2**20)) for key in "abcde"),
    "no time to live": lambda db: db.put("k", "v", ttl=0),
    "endless time to live": lambda db: db.put("k", "v", ttl=float("inf")),
    "large amount": lambda db: db.add("k", 2**63),
    "crossed bounds": lambda db: db.transact(lambda txn: txn.add("k", 1, at_least=1, at_most=0)),
    "empty page": lambda db: db.page(limit=0),
    "renewal without time": lambda db: db.renew("k", 0),
    "negative version": lambda db: db.delete("k", if_version=-1),
    "id of another version": lambda db: db.put("k", "v", request_id=uuid4()),
    "two consistencies": lambda db: db.get("k", after=1, follower=True),
    "prefix and start": lambda db: db.scan(prefix="a", start="b"),
    "key and prefix": lambda db: db.watch(key="a", prefix="b"),
    "watch of no keys": lambda db: db.watch(start="a", end="a"),
    "cursor 0": lambda db: db.watch(after=0),
    "empty keyspace": lambda db: db.keyspace(""),
    "lock that was not taken": lambda db: db.transact(print, holding=db.lock("k")),
}


async def transaction_of_asyncio(txn):
    txn.put("k", "v")


MISTYPED = {
    "number as value": lambda db: db.put("k", 5),
    "fraction as amount": lambda db: db.add("k", 1.5),
    "fraction as bound": lambda db: db.add("k", 1, at_least=0.5),
    "bytes as cursor": lambda db: db.page(cursor=b"AA"),
    "None as owner": lambda db: db.renew("k", if_value=None),
    "one key as keys": lambda db: db.get_many("key"),
    "misspelt condition": lambda db: db.put("k", "v", if_abesnt=True),
    "misspelt consistency": lambda db: db.get("k", folower=True),
    "async function": lambda db: db.transact(transaction_of_asyncio),
}


@pytest.fixture
def closed():
    """A client that cannot send anything."""
    db = quorate.connect()
    db.close()
    return db


@pytest.mark.parametrize("name", REFUSED)
def test_wrong_value_is_invalid(closed, name):
    with pytest.raises(quorate.Invalid, match=r"^invalid .*nothing was changed"):
        REFUSED[name](closed)


@pytest.mark.parametrize("name", MISTYPED)
def test_wrong_type_is_a_type_error(closed, name):
    with pytest.raises(TypeError):
        MISTYPED[name](closed)


def test_misspelt_argument_of_a_scan_is_named_without_an_internal_function(closed):
    with pytest.raises(TypeError, match=r"^unexpected keyword argument 'prefx'$"):
        closed.scan(prefx="a")


@pytest.mark.parametrize(
    "name", ["if_version", "if_value", "if_absent", "if_present", "holding", "at_least", "at_most"]
)
def test_none_as_a_condition_is_refused(closed, name):
    with pytest.raises(TypeError, match=f"^{name} must not be None; for no condition, omit"):
        closed.add("k", 1, **{name: None})


def test_transaction_can_be_a_method_and_with_asyncio_a_plain_function(closed):
    class Shop:
        @quorate.transactional
        def price(self, txn, amount):
            return self, type(txn), amount

        @quorate.aio.transactional
        async def later(self, txn):
            return self

    async def with_asyncio():
        async with quorate.aio.connect() as db:
            return await shop.later(db), await db.transact(shop.later), await db.transact(lambda _: 5)

    shop = Shop()
    assert shop.price(closed, 3) == (shop, quorate.Transaction, 3)
    assert closed.transact(lambda txn: shop.price(txn, amount=4)) == (shop, quorate.Transaction, 4)
    assert asyncio.run(with_asyncio()) == (shop, shop, 5)
    with pytest.raises(TypeError, match="first argument"):
        shop.price(3)


def test_time_to_live_is_rounded_up():
    assert ops.put("k", "v", ttl=timedelta(milliseconds=1001)).put_with_ttl.ttl_s == 2


def settings(variables, endpoints=None, timeout=10, cluster=None, tls_dir=None, token=None, token_file=None):
    return settings_of(variables, endpoints, timeout, cluster, tls_dir, token, token_file=token_file)


def test_settings_come_from_arguments_then_from_variables():
    variables = {
        "QUORATE_ENDPOINTS": "a:1, [::1]:2",
        "QUORATE_TLS_DIR": "d",
        "QUORATE_ACCESS_TOKEN": "qt_x\n",
    }
    read = settings(variables)
    assert (read.endpoints, read.tls_dir, read.token) == (["a:1", "[::1]:2"], Path("d"), "qt_x")
    assert "qt_x" not in repr(read)
    given = settings(variables, ["http://b:3/", "https://c:4"], tls_dir="e", token="qt_y")
    assert (given.endpoints, given.tls_dir, given.token) == (["b:3", "c:4"], Path("e"), "qt_y")
    assert settings({}).endpoints == ["127.0.0.1:7400"]


@pytest.mark.parametrize(
    "given",
    [
        {"endpoints": ""},
        {"endpoints": "a:1,b"},
        {"endpoints": "a:65536"},
        {"endpoints": "https://a:1"},
        {"timeout": 0},
        {"cluster": "blue"},
        {"token": "qt_without_tls"},
        {"token": "", "tls_dir": "d"},
        {"token_file": "f"},
        {"token_file": "f", "token": "qt_x", "tls_dir": "d"},
    ],
    ids=str,
)
def test_wrong_setting_is_invalid(given):
    with pytest.raises(quorate.Invalid):
        settings({}, **given)


def test_last_token_is_kept_until_its_file_has_a_whole_one(tmp_path):
    path, now = tmp_path / "token", itertools.count().__next__
    first, second = "qt_" + "1" * 64, "qt_" + "2" * 64
    with pytest.raises(quorate.Invalid, match="No such file"):
        TokenSource(None, path, now)
    path.write_text(first)
    source = TokenSource(None, path, now)

    path.unlink()
    for content in (b"", b"\xff", second[:-1].encode(), f"\ufeff{second}\r\n".encode()):
        assert source.current() == first
        path.write_bytes(content)
    assert source.current() == second


def test_missing_certificate_is_named(tmp_path):
    with pytest.raises(quorate.Invalid, match=r"ca\.crt"):
        quorate.connect(tls_dir=tmp_path)


def parameters(function):
    return [(each.name, each.kind, each.default) for each in inspect.signature(function).parameters.values()]


def public_methods(kind):
    methods = inspect.getmembers(kind, inspect.isfunction)
    return {name: parameters(method) for name, method in methods if not name.startswith("_")}


def test_both_clients_have_the_same_names_and_parameters():
    assert set(quorate.__all__) == {*quorate.aio.__all__, "aio"}
    assert parameters(quorate.connect) == parameters(quorate.aio.connect)
    for name in ("Client", "Transaction", "Watch", "Lock"):
        assert public_methods(getattr(quorate, name)) == public_methods(getattr(quorate.aio, name))


def test_token_from_a_pipe_is_read_once(tmp_path):
    path = tmp_path / "token"
    token = "qt_" + "1" * 64
    os.mkfifo(path)
    threading.Thread(target=path.write_text, args=[token], daemon=True).start()
    source = TokenSource(None, path, itertools.count().__next__)
    assert not source.maybe_reread()
    assert source.current() == token
