"""The rules for exceptions, checked on a real test binary with one passing and one failing test."""

import subprocess
import tempfile
import unittest
from pathlib import Path

from run import judge, read_exceptions

SOURCE = "#[test] fn passes() {} mod old { #[test] fn fails() { panic!() } }"


class Exceptions(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        subprocess.run(["rustc", "--test", "-o", cls.folder / "tests", "-"], input=SOURCE, text=True, check=True)

    def problems(self, *excepted):
        # Only the list of tests is needed of the output, and a planted failure would mislead in a log.
        quiet = 'if [ "$1" = --list ]; then ./tests "$@"; else ./tests "$@" >/dev/null; fi'
        return "\n".join(judge(["sh", "-c", quiet, "sh"], self.folder, list(excepted)))

    def test_a_failure_needs_an_exception(self):
        self.assertIn("a test failed", self.problems())
        self.assertEqual(self.problems("old::fails"), "")

    def test_an_exception_for_a_passing_test_is_an_error(self):
        self.assertIn("passes. Remove", self.problems("old::fails", "passes"))

    def test_an_exception_needs_the_whole_name_of_a_test(self):
        problems = self.problems("old")
        self.assertIn("names no test", problems)
        self.assertIn("a test failed", problems)

    def test_an_entry_needs_a_binary_a_test_and_a_reason(self):
        self.assertEqual(read_exceptions('"a::old::fails" = "It expects 177%."', {"a"}), {"a": ["old::fails"]})
        for wrong in ['"b::fails" = "Why."', 'a = "Why."', '"a::fails" = " "', '"a::fails" = true']:
            with self.subTest(wrong), self.assertRaises(ValueError):
                read_exceptions(wrong, {"a"})
