"""The decisions of both clients. Pure: no module here waits, uses the network, or reads a clock of its own.

A rule that needs the network or must wait is a generator. It yields the effects of `effects`, and a driver
performs them: `quorate._blocking` with threads, `quorate._asyncio` with an event loop.
"""
