"""Transfers, a watch and holders of a lock, which run in threads while nodes fail."""

import random
import subprocess
import threading
import time
from contextlib import suppress
from dataclasses import dataclass

import quorate

from .clients import resolve_patiently
from .cluster import PATIENCE, clean_environment

BALANCE = 100
# The nodes need the processors too.
PAUSE = 0.05


@dataclass
class Holding:
    fence: int
    began: float
    last_held: float


class Workload:
    """The work of one client. Its accounts are in three shards, and all workloads share the lock."""

    def __init__(self, db, name, lock_key):
        self.db, self.name, self.lock_key = db, name, lock_key
        self.accounts = [f"{first}/{name}".encode() for first in "aiq"]
        self.counter = f"z/{name}".encode()
        self.acknowledged, self.seen, self.holdings = [], [], []
        self.is_stopping = False
        db.write(quorate.ops.put(account, str(BALANCE)) for account in self.accounts)

    def start(self, pool, stack):
        """Returns the futures of the watcher, which ends with the stack, and of the writers."""
        watch = stack.enter_context(self.db.watch())
        stack.callback(setattr, self, "is_stopping", True)
        writers = [self.transfer_until_stopped, self.transfer_until_stopped, self.lock_until_stopped]
        return [pool.submit(self.follow, watch), *map(pool.submit, writers)]

    def next_goal(self):
        """Returns a test for whether a transfer, its events and a holding have happened after this call."""
        # Each thread can still report one result from before.
        transfers, holdings = len(self.acknowledged) + 3, len(self.holdings) + 2

        def is_reached():
            seen = len(self.values_seen(self.counter))
            return min(len(self.acknowledged), seen) >= transfers and len(self.holdings) >= holdings

        return is_reached

    def transfer_until_stopped(self):
        while not self.is_stopping:
            with suppress(quorate.Unavailable, quorate.Conflict):
                self.acknowledged.append(self._transfer_and_resolve())
            time.sleep(PAUSE)

    def follow(self, watch):
        keys = {*self.accounts, self.counter}
        for event in watch:
            assert not isinstance(event, quorate.Reset)
            if isinstance(event, quorate.Put) and event.key in keys:
                self.seen.append(event)

    def lock_until_stopped(self):
        while not self.is_stopping:
            errors = quorate.Unavailable, quorate.LockTimeout, quorate.LockLost
            with suppress(*errors), self.db.lock(self.lock_key, ttl=5, wait=5) as lock:
                began = time.monotonic()
                time.sleep(PAUSE)
                now = time.monotonic()
                if lock.held:
                    self.holdings.append(Holding(lock.fence, began, now))
            time.sleep(2 * PAUSE)

    def values_seen(self, key):
        return [int(event.value) for event in self.seen if event.key == key]

    def _transfer_and_resolve(self):
        try:
            return self.db.transact(self._transfer)
        except quorate.UnknownOutcome as error:
            return resolve_patiently(self.db, error)

    def _transfer(self, txn):
        source, target = random.sample(self.accounts, 2)
        txn.put(source, str(int(txn.get(source)) - 1))
        txn.add(target, 1)
        txn.add(self.counter, 1)
        return source, target


class GoWorkload(Workload):
    """The same work, done by the program `clients/go/testdata/workload`."""

    def __init__(self, db, name, lock_key, program, endpoint):
        super().__init__(db, name, lock_key)
        self._command = [program, lock_key, self.counter, *self.accounts]
        self._environment = {**clean_environment(), "QUORATE_ENDPOINTS": endpoint}
        self._stopped = threading.Event()

    def start(self, pool, stack):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        process = subprocess.Popen(self._command, env=self._environment, bufsize=0, **pipes)
        stack.callback(process.kill)
        stack.callback(setattr, self, "is_stopping", True)
        return [pool.submit(self._record, process), pool.submit(self._stop_writers_later, process)]

    def _record(self, process):
        offset = time.monotonic() - time.time()
        with process:
            for line in process.stdout:
                match line.split():
                    case b"seen", key, value, version:
                        self.seen.append(quorate.Put(key, value, int(version)))
                    case b"transferred", source, target:
                        self.acknowledged.append((source, target))
                    case b"held", fence, *times:
                        self.holdings.append(Holding(int(fence), *(int(us) / 1e6 + offset for us in times)))
                    case [b"stopped"]:
                        self._stopped.set()

    def _stop_writers_later(self, process):
        while not self.is_stopping:
            time.sleep(PAUSE)
        process.stdin.write(b"\n")
        assert self._stopped.wait(PATIENCE)
