"""Bounds of additions. The caller limits the sum, and a node checks the stored number."""

from dataclasses import dataclass

from quorate._rules import arguments
from quorate._rules.arguments import NUMBERS
from quorate.v1.kv_pb2 import Condition


@dataclass(frozen=True)
class Bounds:
    """The numbers from `at_least` to `at_most`. `None` is no limit."""

    at_least: int | None = None
    at_most: int | None = None

    def __contains__(self, number: int) -> bool:
        is_too_low = self.at_least is not None and number < self.at_least
        is_too_high = self.at_most is not None and number > self.at_most
        return not is_too_low and not is_too_high

    def before_adding(self, amount: int) -> "Bounds":
        """The stored numbers whose sum with `amount` is within these bounds."""
        at_least = None if self.at_least is None else max(self.at_least - amount, NUMBERS[0])
        at_most = None if self.at_most is None else min(self.at_most - amount, NUMBERS[-1])
        for name, bound in (("at_least", at_least), ("at_most", at_most)):
            if bound is not None and bound not in NUMBERS:
                raise arguments.invalid(name, f"no number of 64 bits keeps it after an addition of {amount}")
        return Bounds(at_least, at_most)

    def intersection(self, other: "Bounds") -> "Bounds":
        lower = [bound for bound in (self.at_least, other.at_least) if bound is not None]
        upper = [bound for bound in (self.at_most, other.at_most) if bound is not None]
        return Bounds(max(lower, default=None), min(upper, default=None))

    def conditions(self, key: bytes) -> list[Condition]:
        lower = [] if self.at_least is None else [Condition(key=key, at_least=self.at_least)]
        upper = [] if self.at_most is None else [Condition(key=key, at_most=self.at_most)]
        return lower + upper


def bounds_of(at_least: int, at_most: int) -> Bounds | None:
    """Checks the arguments of an addition. `None`: it has no bound."""
    lower = arguments.number("at_least", at_least) if arguments.has_condition("at_least", at_least) else None
    upper = arguments.number("at_most", at_most) if arguments.has_condition("at_most", at_most) else None
    if lower is None and upper is None:
        return None
    if lower is not None and upper is not None and lower > upper:
        raise arguments.invalid("at_least", f"must not be above at_most, but {lower} is above {upper}")
    return Bounds(lower, upper)


def is_bound(condition: Condition) -> bool:
    return condition.WhichOneof("must") in ("at_least", "at_most")
