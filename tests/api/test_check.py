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
    pub struct Status { pub ready: bool }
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

HIDE = ("pub mod ledger", "#[doc(hidden)] pub mod ledger")

# The replacements, and the start of a line that must be reported.
BREAKS = [
    ([("Ping }", "Ping, Pong }")], "exhaustive a::ledger::Message {"),
    ([("Ping }", "Ping, Pong }"), HIDE], "exhaustive a::ledger::Message {"),
    ([("Ping }", "Ping, #[doc(hidden)] Pong }")], "exhaustive a::ledger::Message {"),
    ([("pub enum Message", "#[non_exhaustive] pub enum Message")], "exhaustive a::ledger::Message {"),
    ([("{ OpenAi }", "{ OpenAi, Anthropic }")], "exhaustive a::Family {"),
    ([("Row(u8)", "Row(u8, u8)")], "exhaustive a::ledger::Message::Row("),
    ([("amount: u64", "amount: u64, class: u8")], "exhaustive a::ledger::Message::Request {"),
    ([("pub used: u64", "pub used: u64, pub given: u64")], "exhaustive a::ledger::Row {"),
    ([("pub used: u64", "pub used: u64, given: u64")], "exhaustive a::ledger::Row {"),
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

RENAME = [("pub struct Row", "pub struct Usage"), ("ledger::Row,", "ledger::Usage,")]

COMPATIBLE = [
    [HIDE],
    [("pub fn parse() {}", "")],
    [("{ Joined }", "{ Joined, Left }"), ("pub ready: bool", "pub ready: bool, pub alone: bool")],
    [("size: u8 }", "size: u8, more: u8 }"), ("pub fn send", "pub fn new() {} pub const fn send")],
    [("mod private", "mod limiter"), ("private::", "limiter::"), ("row: ", "usage: ")],
    [("<T: Clone>", "<T>"), ("to: T)", "to: T) where T: Clone")],
    [("fn now(&self) -> u64;", "fn now(&self) -> u64 { 0 } fn zone(&self) {}")],
    [*RENAME, ("pub mod ledger {", "pub mod ledger { #[doc(hidden)] pub type Row = Usage;")],
    [*RENAME, ("pub mod ledger {", "pub mod ledger { #[doc(hidden)] pub use self::Usage as Row;")],
    [("pub use ledger::Status;", "pub use ledger::{Message, Status};")],
]


def lines(replacements, recorded, hidden):
    text = LIBRARY
    for old, new in replacements:
        assert old in text, old
        text = text.replace(old, new)
    with tempfile.TemporaryDirectory() as folder:
        source = Path(folder, "lib.rs")
        source.write_text(text)
        return api(source, "a", [], recorded, hidden=hidden)


class PlantedChanges(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.recorded = lines([], set(), hidden=False)

    def reported(self, replacements):
        return breaks(self.recorded, lines(replacements, self.recorded, hidden=True))

    def test_each_break_is_reported(self):
        for replacements, expected in BREAKS:
            with self.subTest(replacements):
                found = self.reported(replacements)
                self.assertTrue(any(line.startswith(expected) for line in found), found)

    def test_compatible_changes_are_accepted(self):
        for replacements in COMPATIBLE:
            with self.subTest(replacements):
                self.assertEqual(self.reported(replacements), [])
