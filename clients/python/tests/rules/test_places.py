"""The limit of the transactions that a client runs at once."""

import pytest

import quorate
from quorate._rules.places import FUNCTION_MAX, LIMIT_MAX, LIMIT_MIN, Places


def test_commit_that_has_waited_makes_runs_wait_by_age_until_places_expire():
    clock = [0.0]
    places = Places(lambda: clock[0])

    def wait(place, deadline):
        for effect in places.wait(place, deadline):
            clock[0] += effect.timeout

    held = [places.join(0) for _ in range(4)]
    places.adapt(1)
    younger, older = places.join(1), places.join(0)
    places.leave(held[0])
    assert (older.turn.is_granted, younger.turn.is_granted) == (True, False)

    with pytest.raises(quorate.Unavailable):
        wait(younger, 1)
    wait(younger, 10)
    assert clock[0] == FUNCTION_MAX
    assert LIMIT_MIN < places.limit < 5

    places.leave(younger)
    assert places.limit == LIMIT_MAX


@pytest.mark.parametrize(
    ("limit", "pause", "others", "expected"),
    [(30, 1, 19, 16), (30, 0.5, 19, 30), (LIMIT_MAX, 1, 19, LIMIT_MAX), (30, 1, 1, 8), (5, 1, 1, 5)],
)
def test_starving_run_lowers_a_limit_that_is_below_the_maximum(limit, pause, others, expected):
    places = Places(lambda: pause)
    for _ in range(others):
        places.join(0)
    places.limit = limit
    places.leave(places.join(0, first_ended=0))
    assert places.limit == expected
