"""Ties a position, such as that of a watch or a scan, to the cluster in which it was read."""

from collections.abc import Callable
from typing import TypeVar

from quorate._rules.effects import Steps
from quorate._rules.failures import Failure
from quorate._rules.following import Follower
from quorate._rules.routes import Routes

T = TypeVar("T")

# No cluster has this id, so a node answers it with its own.
_UNKNOWN_CLUSTER = b"\xff" * 16


class ClusterPin:
    """A restored or promoted cluster would accept the position, and silently leave out keys or deletions.

    Answers do not name their cluster, and other requests can change the routes at any time. So even the
    first request names a cluster, and its success proves that id.
    """

    def __init__(self, routes: Routes, cluster: bytes = b"") -> None:
        self._routes = routes
        self._cluster = cluster

    def attempt(
        self, follower: Follower, address: str, send: Callable[[bytes], Steps[T | Failure]], deadline: float
    ) -> Steps[T | Failure]:
        """Passes the id to `send`. If the client follows another cluster, that is a loss of history."""
        likely = self._cluster or self._routes.learned_cluster or _UNKNOWN_CLUSTER
        cluster, outcome = yield from follower.attempt(address, likely, bool(self._cluster), send, deadline)
        if not isinstance(outcome, Failure):
            self._cluster = cluster
        return outcome
