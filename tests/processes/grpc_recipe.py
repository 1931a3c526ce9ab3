"""Adds with the manual's recipe until the input is closed. Prints the number of additions."""

import sys
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import recipe

stop = Event()
sums = [recipe.add(b"count", 1)]
changes = recipe.watch(b"count")
watched = [int(next(changes).value)]


def add():
    while not stop.is_set():
        sums.append(recipe.add(b"count", 1))


with ThreadPoolExecutor(16) as pool:
    clients = [pool.submit(add) for _ in range(16)]
    sys.stdin.read()
    stop.set()
for client in clients:
    client.result()

expected = list(range(1, len(sums) + 1))
assert sorted(sums) == expected, f"{len(sums)} additions have counted to {max(sums)}"

while watched[-1] < len(sums):
    watched.append(int(next(changes).value))
assert list(dict.fromkeys(watched)) == expected, "the watch has missed a change"
print(len(sums))
