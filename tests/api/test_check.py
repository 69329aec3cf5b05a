"""Planted changes to a small library: the check must report each break, and accept each compatible change."""

import tempfile
import unittest
from pathlib import Path

from check import api, breaks

LIBRARY = """
pub mod ledger {
    #[derive(Clone, Debug)]
    pub enum Message { Row(u8), Request { amount: u64 }, Ping }
    pub struct Row { pub used: u64 }
    #[non_exhaustive]
    pub enum Note { Joined }
    #[non_exhaustive]
    pub struct Status { pub ready: bool, #[doc(hidden)] pub ignored: u8 }
    pub struct Policy { pub wait: u8, pub edge: u8 }
}
mod private {
    pub struct Limiter { size: u8 }
    impl Limiter {
        pub const fn size(&self) -> u8 { self.size }
        pub fn send<T: Clone>(&self, row: crate::ledger::Row, to: T) {}
    }
}
#[doc(hidden)]
pub mod internal { pub enum Family { OpenAi } pub fn parse() {} }
pub use internal::Family;
pub use private::Limiter;
pub use ledger::Status;
pub trait Clock { fn now(&self) -> u64; fn tick(&self) {} }
"""

EXTENSIBLE_STRUCTS = {"a::ledger::Policy"}

# The replacements, and the start of a line that must be reported.
BREAKS = [
    ([("Ping }", "Ping, Pong }")], "exhaustive a::ledger::Message {"),
    ([("pub mod ledger", "#[doc(hidden)] pub mod ledger")], "enum a::ledger::Message"),
    ([("Ping }", "Ping, #[doc(hidden)] Pong }")], "exhaustive a::ledger::Message {"),
    ([("pub enum Message", "#[non_exhaustive] pub enum Message")], "exhaustive a::ledger::Message {"),
    ([("{ OpenAi }", "{ OpenAi, Anthropic }")], "exhaustive a::Family {"),
    ([("Row(u8)", "Row(u8, u8)")], "exhaustive a::ledger::Message::Row("),
    ([("amount: u64", "amount: u64, class: u8")], "exhaustive a::ledger::Message::Request {"),
    ([("pub used: u64", "pub used: u64, pub given: u64")], "exhaustive a::ledger::Row {"),
    ([("pub used: u64", "pub used: u64, given: u64")], "exhaustive a::ledger::Row {"),
    ([("pub edge: u8", "pub edge: u8, mode: u8")], "exhaustive a::ledger::Policy {"),
    ([("pub edge: u8", "pub mode: u8")], "exhaustive a::ledger::Policy {"),
    ([("pub struct Policy", "#[non_exhaustive] pub struct Policy")], "exhaustive a::ledger::Policy {"),
    ([("pub used: u64", "pub used: u32")], "field a::ledger::Row.used"),
    ([("{ Joined }", "{ Left }")], "variant a::ledger::Note::Joined"),
    ([("Clone, Debug", "Debug")], "impl Clone for a::ledger::Message"),
    ([("size: u8 }", "size: u8, shared: std::rc::Rc<u8> }")], "impl Send for a::Limiter"),
    ([("pub const fn", "pub fn")], "const-callable a::Limiter::size"),
    ([("pub fn send", "pub(crate) fn send")], "fn a::Limiter::send"),
    ([("to: T)", "to: T, twice: bool)")], "fn a::Limiter::send"),
    ([("T: Clone", "T: Clone + Send")], "fn a::Limiter::send"),
    ([("pub use ledger::Status;", "")], "struct a::Status"),
    ([("pub use private", '#[cfg(feature = "server")] pub use private')], "struct a::Limiter"),
    ([("fn tick(&self) {}", "fn tick(&self);")], "required a::Clock"),
    ([("fn tick(&self) {}", "fn tick(&self) {} fn with<T>(&self) {}")], "dyn-compatible a::Clock"),
]

COMPATIBLE = [
    [("pub edge: u8", "pub edge: u8, pub mode: u8")],
    [("pub ignored: u8", "pub ignored: u64")],
    [("pub fn parse() {}", "")],
    [("{ Joined }", "{ Joined, Left }"), ("pub ready: bool", "pub ready: bool, pub alone: bool")],
    [("size: u8 }", "size: u8, more: u8 }"), ("pub fn send", "pub fn new() {} pub const fn send")],
    [("mod private", "mod limiter"), ("private::", "limiter::"), ("row: ", "usage: ")],
    [("<T: Clone>", "<T>"), ("to: T)", "to: T) where T: Clone")],
    [("fn now(&self) -> u64;", "fn now(&self) -> u64 { 0 } fn zone(&self) {}")],
    [("pub use ledger::Status;", "pub use ledger::{Message, Status};")],
]


def surface(replacements, recorded):
    text = LIBRARY
    for old, new in replacements:
        assert old in text, old
        text = text.replace(old, new)
    with tempfile.TemporaryDirectory() as folder:
        source = Path(folder, "lib.rs")
        source.write_text(text)
        return api(source, "a", [], recorded)


class PlantedChanges(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.recorded = surface([], set()).lines()

    def reported(self, replacements):
        return breaks(self.recorded, surface(replacements, self.recorded).lines(), EXTENSIBLE_STRUCTS)

    def test_each_break_is_reported(self):
        for replacements, expected in BREAKS:
            with self.subTest(replacements):
                found = self.reported(replacements)
                self.assertTrue(any(line.startswith(expected) for line in found), found)

    def test_compatible_changes_are_accepted(self):
        for replacements in COMPATIBLE:
            with self.subTest(replacements):
                self.assertEqual(self.reported(replacements), [])

    def test_each_visible_type_is_counted_once(self):
        hide_limiter = ("pub use private", "#[doc(hidden)] pub use private")
        names = sorted(path.rpartition("::")[2] for path in surface([hide_limiter], set()).types())
        self.assertEqual(names, ["Clock", "Family", "Message", "Note", "Policy", "Row", "Status"])
