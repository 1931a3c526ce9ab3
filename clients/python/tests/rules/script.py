"""A driver with scripted nodes and a simulated clock."""

import random
from collections import deque
from dataclasses import dataclass

from google.rpc.status_pb2 import Status

from quorate._rules import failures
from quorate._rules.effects import (
    HEALTH,
    STATUS,
    Call,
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
from quorate._rules.routes import Routes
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


def status_of(kind, retry_ms=None, effect=EFFECT_NONE, **fields):
    """The details of a status as a node sends them."""
    status = Status()
    status.details.add().Pack(ErrorDetail(effect=effect, retry_after_ms=retry_ms, **{kind: fields}))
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


class ScriptedJob:
    """Runs when its result is needed."""

    def __init__(self, script, steps):
        self._script, self._steps = script, steps

    def result(self):
        return self._script.run(self._steps)

    def cancel(self):
        self._script.cancelled_jobs += 1


class Script:
    """Gives `answers` in their order to calls and streams, then `otherwise`. Raises exceptions among them."""

    def __init__(self, *answers, otherwise=None, nodes="abc", members=None, down="", cluster=b""):
        self.answers, self.otherwise = deque(answers), otherwise
        self.members, self.down, self.paused = members or nodes, down, ""
        self.not_ready = ""
        self.clusters = {}
        """The ids of the nodes that do not belong to `CLUSTER`."""
        self.has_token_file = False
        self.time = 0.0
        self.jobs_max = self.cancelled_jobs = 0
        self.calls, self.opens, self.streams, self.sleeps = [], [], [], []
        environment = Environment(lambda: self.time, self.wall_ms, random.Random(1).randbytes, lambda: 1)
        sender = Sender(Routes(list(nodes), cluster), environment, lambda: self.has_token_file)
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
            case Call(address, method) if method is HEALTH:
                return method.response.FromString(NOT_SERVING if address in self.not_ready else SERVING)
            case Call(method=method) if method is STATUS:
                members = [Member(client_address=address) for address in self.members]
                return StatusResponse(cluster_id=self.clusters.get(effect.address, CLUSTER), members=members)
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
            case Join(jobs):
                self.jobs_max = max(self.jobs_max, len(jobs))
                # The last one overtakes the others.
                return jobs[-1:]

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
