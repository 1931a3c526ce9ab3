"""TLS, tokens and the limit of a keyspace."""

import logging
import shutil
from base64 import b64decode
from codecs import BOM_UTF8
from contextlib import suppress
from uuid import uuid4

import pytest

import quorate
from quorate._rules.streams import RequestStream

from .cluster import Cluster, wait_until


@pytest.fixture(scope="module")
def secure(program, tmp_path_factory):
    directory = tmp_path_factory.mktemp("secure")
    with Cluster(program, directory, size=1, has_tls=True) as cluster:
        cluster.run("keyspace", "create", "orders")
        cluster.run("role", "set", "app", "--keyspace", "orders", "--read", "--write")
        cluster.run("role", "set", "all", "--all-keys", "--read", "--write")
        cluster.run("user", "create", "client", "--role", "all", "--certificate", "client")
        cluster.token = cluster.run("user", "create", "app", "--role", "app", "--token")
        yield cluster
    shutil.rmtree(directory / "n1")


@pytest.fixture
def refusals(caplog):
    """The reasons of all failed attempts so far."""
    caplog.set_level(logging.DEBUG, "quorate")
    return lambda: [record.args[1] for record in caplog.records if record.name == "quorate"]


@pytest.fixture
def answered(streaming, monkeypatch):
    """Not empty once a stream has answered a request."""

    def note_answers(stream, message, now):
        answered.extend(message[:1])
        receive(stream, message, now)

    answered, receive = [], RequestStream.receive
    monkeypatch.setattr(RequestStream, "receive", note_answers)
    return answered


def test_certificate_gives_access(secure, connect, kind, name):
    db = connect(kind, secure.endpoints, tls_dir=secure.certificates / "client")
    assert db.add(name, 1) == 1


def test_token_from_the_environment_gives_its_rights_only(secure, connect, kind, name, monkeypatch):
    monkeypatch.setenv("QUORATE_ENDPOINTS", secure.endpoints)
    monkeypatch.setenv("QUORATE_TLS_DIR", str(secure.certificates))
    monkeypatch.setenv("QUORATE_ACCESS_TOKEN", secure.token)
    db = connect(kind, None)
    orders = db.keyspace("orders")
    with orders.watch(key=name) as watch:
        version = orders.put(name, "v")
        assert next(event.version for event in watch if isinstance(event, quorate.Put)) == version
    assert orders.get(name, at=orders.now()).text == "v"
    assert orders.history(name).versions == (quorate.Put(name.encode(), b"v", version),)
    with pytest.raises(quorate.Denied) as raised:
        db.get(name)
    assert raised.value.reason == "PERMISSION_DENIED"
    assert orders.put_many({name: "1", f"{name}/2": "2"}) == 2
    with pytest.raises(quorate.Incomplete) as raised:
        db.put_many({name: "1", f"orders/{name}": "2"})
    assert (raised.value.stored, [key for key, _ in raised.value.failed]) == (1, [name.encode()])


def test_user_that_is_deleted_is_denied_in_its_open_stream(secure, connect, kind, name, answered):
    def is_denied():
        with suppress(quorate.Denied):
            return orders.get(name)
        return True

    token = secure.run("user", "create", f"u{name}", "--role", "app", "--token")
    orders = connect(kind, secure.endpoints, tls_dir=secure.certificates, token=token).keyspace("orders")
    wait_until(lambda: orders.get(name) or answered, "a stream has answered a request")
    secure.run("user", "delete", f"u{name}")
    wait_until(is_denied, "the user is denied")


def test_wrong_token_is_denied_without_a_retry(secure, connect, kind, refusals):
    db = connect(kind, secure.endpoints, tls_dir=secure.certificates, token="qt_" + "0" * 48)
    with pytest.raises(quorate.Denied) as raised:
        db.put("k", "v")
    assert raised.value.reason == "UNAUTHENTICATED"
    # The client also asks for the status.
    assert refusals().count("UNAUTHENTICATED") <= 2
    with pytest.raises(quorate.Denied), db.watch(key="k"):
        pass


def test_node_of_another_authority_gets_no_request(secure, connect, kind, tmp_path, name):
    secure.run("cert", "client", "--dir", tmp_path, "stranger")
    shutil.copytree(secure.certificates / "client", tmp_path / "mixed")
    shutil.copy(tmp_path / "ca.crt", tmp_path / "mixed")
    with pytest.raises(quorate.Unavailable):
        connect(kind, secure.endpoints, timeout=1, tls_dir=tmp_path / "mixed").put(name, "v")


def test_replaced_certificates_are_used_for_the_next_connection(
    secure, connect, kind, tmp_path, name, answered
):
    secure.run("cert", "client", "--dir", tmp_path, "old")
    db = connect(kind, secure.endpoints, tls_dir=tmp_path / "old")
    with pytest.raises(quorate.Unavailable):
        db.with_timeout(0.3).get(name)
    shutil.copytree(secure.certificates / "client", tmp_path / "old", dirs_exist_ok=True)
    assert db.add(name, 1) == 1
    wait_until(lambda: db.get(name) and answered, "a stream has answered a request")


def encrypted(key):
    """OpenSSL asks for the password before it reads more than these headers."""
    begin, rest = key.split(b"\n", 1)
    return b"%s\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,%s\n\n%s" % (begin, b"0" * 32, rest)


DAMAGES = {
    "is empty": lambda _: b"",
    "is in DER format": lambda pem: b64decode(b"".join(pem.splitlines()[1:-1])),
    "is in UTF-16": lambda pem: pem.decode().encode("utf-16"),
    "is truncated": lambda pem: pem[: len(pem) // 2],
    "damaged": lambda pem: b"\n".join(pem.splitlines()[:2] + pem.splitlines()[-1:]),
    "contains no": lambda _: b"text",
}


@pytest.fixture
def files(secure, tmp_path):
    """A copy of the files of a client."""
    return shutil.copytree(secure.certificates / "client", tmp_path / "client")


@pytest.mark.parametrize("file", ["ca.crt", "tls.crt", "tls.key"])
def test_unusable_file_is_named_with_the_cause(files, file):
    path = files / file
    content = path.read_bytes()
    for cause, damage in DAMAGES.items():
        path.write_bytes(damage(content))
        with pytest.raises(quorate.Invalid, match=f"{file} .*{cause}"):
            quorate.connect(tls_dir=files)
    path.unlink()
    path.mkdir()
    with pytest.raises(quorate.Invalid, match=f"{file}: Is a directory"):
        quorate.aio.connect(tls_dir=files)


def test_encrypted_key_and_the_key_of_another_certificate_are_invalid(secure, files):
    other = (secure.certificates / "n1" / "tls.key").read_bytes()
    for key, cause in [(other, "is not the key of tls.crt"), (encrypted(other), "is encrypted")]:
        (files / "tls.key").write_bytes(key)
        with pytest.raises(quorate.Invalid, match=f"tls.key {cause}"):
            quorate.connect(tls_dir=files)


def test_concatenated_files_with_byte_order_marks_and_comments_work(secure, connect, files, name):
    both = b"".join(BOM_UTF8 + (files / file).read_bytes() for file in ("tls.crt", "tls.key"))
    for file in ("tls.crt", "tls.key"):
        (files / file).write_bytes(both)
    (files / "ca.crt").write_bytes("# Zürich\n".encode() + BOM_UTF8 + (files / "ca.crt").read_bytes())
    assert connect("blocking", secure.endpoints, tls_dir=files).add(name, 1) == 1


def test_file_that_becomes_unusable_is_reported_and_not_used(secure, connect, kind, files, name, caplog):
    db = connect(kind, secure.endpoints, tls_dir=files)
    shutil.copy(secure.certificates / "n1" / "tls.key", files)
    assert db.add(name, 1) == 1
    assert caplog.text.count("tls.key is not the key of tls.crt") == 1


@pytest.fixture(scope="module")
def full(secure):
    secure.run("keyspace", "create", "full")
    secure.run("put", "--keyspace", "full", "large", "x" * 50_000)
    secure.run("keyspace", "limit", "full", "--bytes", "10KiB")
    wait_until(lambda: "KEYSPACE_FULL" in put_into_full(secure), "the keyspace is full")
    return "full"


def put_into_full(secure):
    return secure.attempt("put", "--keyspace", "full", uuid4().hex, "v", "-o", "json").stderr


def test_full_keyspace_is_reported_without_a_retry(secure, full, connect, kind, name, refusals):
    db = connect(kind, secure.endpoints, tls_dir=secure.certificates / "client").keyspace(full)
    with pytest.raises(quorate.Full) as raised:
        db.put(name, "v")
    assert (raised.value.reason, refusals().count("KEYSPACE_FULL")) == ("KEYSPACE_FULL", 1)
    assert db.get(name) is None
