"""A driver with scripted nodes and a simulated clock."""

import math
import random
from collections import deque
from dataclasses import dataclass

from google.rpc.status_pb2 import Status

from quorate._rules import failures
from quorate._rules.effects import (
    GET,
    HEALTH,
    STATUS,
    Call,
    Connect,
    Environment,
    Invoke,
    Join,
    Open,
    Receive,
    Shield,
    Sleep,
    Start,
    Wait,
)
from quorate._rules.keys import Keys
from quorate._rules.routes import Certainty, Routes
from quorate._rules.sender import Sender
from quorate.v1 import kv_pb2
from quorate.v1.cluster_pb2 import Member, StatusResponse
from quorate.v1.error_pb2 import EFFECT_NONE, EFFECT_UNKNOWN, ErrorDetail

WALL_MS = 1_800_000_000_000
CLUSTER = b"c" * 16
OTHER_CLUSTER = b"o" * 16
# The encoded responses of gRPC's health service.
SERVING, NOT_SERVING = b"\x08\x01", b"\x08\x02"
BROKEN = failures.of_status("a", "connection reset", b"")


def status_of(kind, retry_ms=None, effect=EFFECT_NONE, retry=None, **fields):
    """The details of a status as a node sends them."""
    status = Status()
    detail = ErrorDetail(effect=effect, retry_after_ms=retry_ms, retry=retry, **{kind: fields})
    status.details.add().Pack(detail)
    return status.SerializeToString()


def refusal(kind, *advice, **fields):
    """The failure for such a status."""
    text = f"the node says {kind}" + (f": {fields['reason']}" if "reason" in fields else "")
    return failures.of_status("a", text, status_of(kind, *advice, **fields))


UNKNOWN = refusal("unknown", 50, EFFECT_UNKNOWN)
RESTORED = refusal("wrong_cluster", actual=OTHER_CLUSTER)
NO_LEADER = refusal("unavailable", 50, what="s1")


def done(version=1, numbers=(), **answered):
    return kv_pb2.WriteResponse(done={"version": version, "numbers": numbers}, answered=answered)


def condition_failed(index=0):
    return kv_pb2.WriteResponse(condition_failed={"condition": index, "actual": 9})


def found(value=b"v", version=1, **answered):
    return kv_pb2.GetResponse(found={"value": value, "version": version}, answered=answered)


def changes(*versions, resolved=0):
    """A response of a watch. Each version is a tuple of key, value and version."""
    listed = [{"key": key, "value": value, "version": version} for key, value, version in versions]
    return kv_pb2.WatchResponse(changes=listed, resolved=resolved)


@dataclass
class After:
    """An answer that takes time."""

    seconds: float
    answer: object


SILENCE = object()
"""No answer until the timeout."""


@dataclass
class ScriptedStream:
    is_closed: bool = False

    def close(self):
        self.is_closed = True


@dataclass
class ScriptedLink:
    address: str
    opened_at: float
    end: str = ""

    def close(self):
        self.end = "closed"

    def keep(self):
        self.end = "kept"


class ScriptedJob:
    """Runs when its result is needed."""

    def __init__(self, script, steps):
        self._script, self._steps = script, steps
        self._began, self._outcome = script.time, None

    def result(self):
        return self._outcome[0] if self._outcome else self._script.run(self._steps)

    def ends_at(self):
        """Runs the steps with a clock of their own."""
        if self._outcome is None:
            now, self._script.time = self._script.time, self._began
            self._outcome = self._script.run(self._steps), self._script.time
            self._script.time = now
        return self._outcome[1]

    def cancel(self):
        self._script.cancelled_jobs += 1


class Script:
    """Gives `answers` in their order to calls and streams, then `otherwise`. Raises exceptions among them."""

    direct = "auto"
    is_new = False
    """Whether the client has yet to choose its cluster."""

    def __init__(self, *answers, otherwise=None, nodes="abc", members=None, down="", cluster=b""):
        self.answers, self.otherwise = deque(answers), otherwise
        self.members, self.down, self.paused = members or nodes, down, ""
        self.not_ready = self.full = self.standbys = self.promoted = ""
        self.latency = 0
        """The time of a health check, a status and the read of a probe."""
        self.clusters = {}
        """The ids of the nodes that do not belong to `CLUSTER`."""
        self.has_token_file = False
        self.time = 0.0
        self.jobs_max = self.cancelled_jobs = 0
        self.calls, self.opens, self.streams, self.sleeps = [], [], [], []
        self.links, self.warnings, self.kept = [], [], []
        self.delays, self.delay_answer = [], kv_pb2.BatchGetResponse()
        """The requests with `delay_writes`, which are not among `calls`, and the answer to each."""
        self.ended_delays = []
        self.random = random.Random(1)
        environment = Environment(
            lambda: self.time, self.wall_ms, self.random.randbytes, lambda: 1, self.warnings.append
        )
        sender = Sender(Routes(list(nodes), cluster), environment, lambda: self.has_token_file, self.direct)
        if not self.is_new:
            sender.routes.conclude(Certainty.FINAL)
        self.keys = Keys(sender, self.run, timeout=10)

    def wall_ms(self):
        return WALL_MS + int(self.time * 1000)

    @property
    def requests(self):
        return [call.request for call in self.calls]

    @property
    def addresses(self):
        return "".join(call.address for call in self.calls)

    def run(self, steps):
        resume, result = steps.send, None
        while True:
            try:
                effect = resume(result)
            except StopIteration as end:
                return end.value
            try:
                resume, result = steps.send, self.perform(effect)
            except BaseException as error:
                resume, result = steps.throw, error

    def perform(self, effect):
        match effect:
            case Call(address) | Open(address) if address in self.down:
                return failures.no_answer(address, "connection refused")
            case Call(address, timeout=timeout) if address in self.paused:
                self.time += timeout
                return failures.no_answer(address, "deadline exceeded")
            case Call(address, method, timeout=timeout) if effect.link or method in (HEALTH, STATUS):
                self.time += min(self.latency, timeout)
                is_late = self.latency > timeout
                return failures.no_answer(address, "deadline exceeded") if is_late else self.describe(effect)
            case Connect(address):
                self.links.append(ScriptedLink(address, self.time))
                return self.links[-1]
            case Call(request=kv_pb2.BatchGetRequest(delay_writes=True)):
                self.delays.append(effect.request)
                return self.delay_answer
            case Call(request=kv_pb2.BatchGetRequest(delay_id=delay_id)) if delay_id:
                self.ended_delays.append(delay_id)
                return self.delay_answer
            case Call(address, request=request) if self._is_refused(address, request.cluster_id):
                return refusal("wrong_cluster", actual=self.clusters.get(address, CLUSTER))
            case Call(timeout=timeout):
                self.calls.append(effect)
                return self.answer(timeout) or failures.no_answer(effect.address, "deadline exceeded")
            case Open():
                self.opens.append(effect)
                self.streams.append(ScriptedStream())
                return self.streams[-1]
            case Receive(timeout=timeout):
                return self.answer(timeout)
            case Sleep(seconds):
                self.sleeps.append(seconds)
                self.time += seconds
            case Wait(timeout=timeout):
                self.time += timeout
            case Shield(steps):
                return self.run(steps)
            case Invoke(function):
                return function()
            case Start(steps):
                return ScriptedJob(self, steps)
            case Join(jobs, timeout) if timeout is not None:
                first = min((job.ends_at() for job in jobs), default=math.inf)
                self.time = max(self.time, min(first, self.time + timeout))
                return [job for job in jobs if job.ends_at() <= self.time]
            case Join(jobs):
                self.jobs_max = max(self.jobs_max, len(jobs))
                # The last one overtakes the others.
                return jobs[-1:]

    def describe(self, call):
        """What a node says about itself."""
        address, is_ready = call.address, call.address not in self.not_ready
        if call.method is HEALTH:
            return HEALTH.response.FromString(SERVING if is_ready else NOT_SERVING)
        if call.method is GET and address in self.full:
            return refusal("overloaded", 100)
        if call.method is GET:
            return kv_pb2.GetResponse()
        members = [Member(client_address=each) for each in self.members]
        status = StatusResponse(
            cluster_id=self.clusters.get(address, CLUSTER), members=members, ready=is_ready
        )
        status.is_standby = address in self.standbys
        status.source_cluster_id = CLUSTER if address in self.standbys + self.promoted else b""
        return status

    def _is_refused(self, address, cluster):
        return bool(self.clusters) and cluster not in (b"", self.clusters.get(address, CLUSTER))

    def answer(self, timeout):
        answer = self.answers.popleft() if self.answers else self.otherwise
        assert answer is not None, "the script has no further answer"
        if answer is SILENCE:
            self.time += timeout
            return None
        if isinstance(answer, After):
            self.time += answer.seconds
            answer = answer.answer
        if isinstance(answer, BaseException):
            raise answer
        return answer


class NewClient(Script):
    is_new = True
