"""Transactions of one client that conflict: their lines, and the delay of writes without a read."""

import pytest

import quorate
from quorate._rules.effects import WRITE, Call, Sleep, Wait
from quorate._rules.sender import Lane
from quorate._rules.transactions import transact
from quorate.v1.kv_pb2 import READ_KIND_FOLLOWER

from . import test_transaction_scans as scans
from .script import Script, condition_failed, done, refusal
from .test_transactions import batch, run
from .test_turns import occupy


class Rival:
    """A transaction that stops at each commit, pause and wait, until the test lets it continue."""

    def __init__(self, script, function=None, keys=None):
        self.script, self.runs = script, 0

        def counted(run):
            self.runs += 1
            (function or change("a"))(scans.Txn(script, run))

        self.steps = transact(keys or script.keys, counted, None)
        # The garbage collector would end the transaction.
        script.kept.append(self)
        self.proceed()

    @property
    def state(self):
        if isinstance(self.effect, Wait):
            return "woken" if self.effect.turn.is_granted else "waits"
        return {Call: "commits", Sleep: "pauses", type(None): "ended"}[type(self.effect)]

    def proceed(self, result=None):
        self.effect = None
        try:
            effect = self.steps.send(result)
            while not (isinstance(effect, Sleep | Wait) or getattr(effect, "method", None) is WRITE):
                effect = self.steps.send(self.script.perform(effect))
            self.effect = effect
        except StopIteration:
            pass
        return self.state

    def lose(self, condition=0):
        return self.proceed(condition_failed(condition))

    def win(self):
        return self.proceed(done())

    def wait_to_timeout(self):
        self.script.time += self.effect.timeout
        return self.proceed()


def change(*keys):
    return lambda txn: [txn.run.put(key, txn.get(key), None) for key in keys]


def read_price(txn):
    txn.run.add("stock", -int(txn.get("a")))


@pytest.fixture
def script():
    return Script(otherwise=batch(1))


def states(*rivals):
    return [rival.state for rival in rivals]


def test_crowd_sends_two_commits_and_then_runs_one_at_a_time_with_the_oldest_first(script):
    first, second, third, fourth = (Rival(script) for _ in range(4))
    assert states(first, second, third, fourth) == ["commits", "commits", "waits", "waits"]
    assert [first.lose(), second.win(), *states(first, third)] == ["waits", "ended", "woken", "waits"]
    for rival in (first, third, fourth):
        assert [rival.state, rival.proceed(), rival.win()] == ["woken", "commits", "ended"]
    assert states(Rival(script), Rival(script)) == ["commits", "commits"]


def test_readers_of_a_changed_key_form_a_line_only_after_their_second_conflict(script):
    first, second = Rival(script, read_price), Rival(script, read_price)
    assert [first.lose(), second.lose()] == ["pauses", "pauses"]
    assert [first.proceed(), second.proceed()] == ["commits", "commits"]
    assert [first.lose(), second.lose()] == ["pauses", "waits"]


def with_line(script):
    """The head of the line of the key `a`, in its pause."""
    head = Rival(script)
    assert head.lose() == "pauses"
    return head


def test_new_run_joins_a_line_of_its_keyspace_only_if_it_has_read_and_changed_the_key(script):
    with_line(script)
    assert Rival(script, change("0", "a"), script.keys.with_timeout(5)).state == "waits"
    assert Rival(script, change("b")).state == "commits"
    assert Rival(script, keys=script.keys.within("other")).state == "commits"
    assert Rival(script, lambda txn: txn.run.add("a", 1)).state == "commits"
    assert Rival(script, read_price).state == "commits"
    assert Rival(script, lambda txn: txn.get("a")).state == "ended"


def test_head_that_loses_keeps_its_turn_for_another_second(script):
    head, waiter = with_line(script), Rival(script)
    script.time = 0.9
    assert [head.proceed(), head.lose()] == ["commits", "pauses"]
    script.time = 1.5
    assert waiter.proceed() == "waits"
    assert (waiter.wait_to_timeout(), script.time) == ("commits", pytest.approx(1.9))


def test_run_with_an_expired_turn_commits_and_waits_only_after_a_conflict(script):
    head, second, third = with_line(script), Rival(script), Rival(script)
    assert [third.wait_to_timeout(), second.proceed(), head.proceed()] == ["waits", "commits", "commits"]
    assert [head.lose(), second.win(), *states(head, third)] == ["waits", "ended", "woken", "waits"]


def test_run_with_a_turn_ignores_other_lines_until_it_loses_there(script):
    both = Rival(script, change("a", "b"))
    assert [both.lose(0), Rival(script, change("b")).lose(), both.proceed()] == [
        "pauses",
        "pauses",
        "commits",
    ]
    waiter = Rival(script)
    assert [both.lose(1), waiter.state] == ["waits", "woken"]


def test_conflicts_on_a_range_and_on_its_keys_share_a_line():
    def take_first(txn):
        txn.run.delete(txn.keys("a", "f", limit=1))

    for of_first, of_second in [(0, 1), (1, 0)]:
        script = Script(*map(scans.page, "bcd"))
        first, second = Rival(script, take_first), Rival(script, take_first)
        assert [first.lose(of_first), second.lose(of_second)] == ["waits", "pauses"]
        assert Rival(script, take_first).state == "waits"


def test_cancellation_ends_a_wait_and_a_turn(script):
    head, second, third = with_line(script), Rival(script), Rival(script)
    for rival in (second, head):
        with pytest.raises(KeyboardInterrupt):
            rival.steps.throw(KeyboardInterrupt())
    assert third.state == "woken"


def test_deadline_in_a_line_is_a_conflict_that_names_the_key(script):
    with_line(script)
    waiter = Rival(script, keys=script.keys.with_timeout(0.5))
    with pytest.raises(quorate.Conflict, match=r"key b'a'.*nothing was changed"):
        waiter.wait_to_timeout()
    assert script.time == 0.5


def test_wait_is_no_conflict_and_does_not_lengthen_the_next_pause(script):
    head, waiter = with_line(script), Rival(script)
    assert [waiter.wait_to_timeout(), waiter.lose()] == ["commits", "pauses"]
    assert waiter.effect.seconds <= 0.005
    assert (waiter.proceed(), head.state, script.delays) == ("commits", "pauses", [])


def test_closing_ends_the_waits(script):
    with_line(script)
    waiter = Rival(script)
    script.keys.sender.conflict_lines.close()
    assert waiter.state == "woken"
    with pytest.raises(quorate.Invalid, match="closed"):
        waiter.proceed()


def test_child_process_has_no_lines(script):
    head = with_line(script)
    script.keys.sender.forget_waiters()
    newcomer = with_line(script)
    assert [head.proceed(), head.win(), newcomer.state] == ["commits", "ended", "pauses"]
    assert Rival(script).state == "waits"


def test_runs_after_the_second_conflict_delay_writes_of_all_keys_that_were_read():
    keys = [b"%02d" % number for number in range(17)]
    losses = [answer for index in [*range(17), 5] for answer in (batch(*[1] * 17), condition_failed(index))]
    script = Script(*losses, batch(*[1] * 17), done())
    script.delay_answer = refusal("permission_denied")
    run(script, lambda txn, read: (read(*keys), txn.put("z", "v", None)))
    assert [list(delay.keys) for delay in script.delays] == [keys] * 17
    assert {delay.read for delay in script.delays} == {READ_KIND_FOLLOWER}
    assert script.ended_delays == [delay.delay_id for delay in script.delays]


def test_scans_without_a_key_delay_no_writes():
    script = Script(*[scans.page(), condition_failed(0)] * 3, scans.page(), done())
    scans.run_and_write(script, lambda txn: txn.scan("a", "f"))
    assert script.delays == []


def test_run_that_delays_writes_does_not_wait_behind_them():
    rival = Rival(script := Script(otherwise=batch(1)))
    assert [rival.lose(), rival.proceed(), rival.lose()] == ["pauses", "commits", "pauses"]
    occupy(script, Lane.SMALL)
    assert [rival.proceed(), rival.win(), len(script.delays), script.time] == ["commits", "ended", 1, 0]
