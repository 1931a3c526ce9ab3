"""Ties a position, such as that of a watch or a scan, to the cluster in which it was read."""

from collections.abc import Callable
from typing import TypeVar

from quorate._rules.effects import Steps
from quorate._rules.failures import Failure
from quorate._rules.routes import Routes

T = TypeVar("T")

# No cluster has this id, so a node answers it with its own.
_UNKNOWN_CLUSTER = b"\xff" * 16


class ClusterPin:
    """A restored or promoted cluster would accept the position, and silently leave out keys or deletions.

    Answers do not name their cluster, and other requests can change the routes at any time. So even the
    first request names a cluster, and its success proves that id.
    """

    def __init__(self, routes: Routes) -> None:
        self._routes = routes
        self._cluster = b""

    def attempt(self, address: str, send: Callable[[bytes], Steps[T | Failure]]) -> Steps[T | Failure]:
        """Makes an attempt with the id that it passes to `send`. Another cluster causes a loss of history."""
        cluster = self._cluster or self._routes.learned_cluster or _UNKNOWN_CLUSTER
        outcome = yield from send(cluster)
        actual = outcome.actual_cluster if isinstance(outcome, Failure) else b""
        if actual and self._routes.cluster_id(address) in (b"", actual):
            if self._cluster:
                message = f"{address} belongs to another cluster now, as after a restore"
                return Failure("INVALID", message, subject="after")
            cluster = actual
            outcome = yield from send(cluster)

        if not isinstance(outcome, Failure):
            self._cluster = cluster
        return outcome
