"""The rules that judge a rollout find an excess, and do not take a slow request for one."""

import unittest

from upstream import Arrival, most_above_refill, most_in_any_interval, most_in_fixed_window

PROMPT = [Arrival(at, at, 1) for at in (8, 9, 10, 11, 11, 19)]
SLOW = Arrival(1, 19, 1)


class Rules(unittest.TestCase):
    def test_each_rule_finds_the_fullest_interval(self):
        for arrivals in (PROMPT, [*PROMPT, SLOW]):
            self.assertEqual(most_in_fixed_window(arrivals, 10), 4)
            self.assertEqual(most_in_any_interval(arrivals, 10), 5)
            self.assertEqual(most_above_refill(arrivals, 0.5), 3.5)
