//! A command's standard output. Control characters in the text are escaped.

use std::fmt::Arguments;
use std::io::{self, Write};

use crate::pod::terminal;

/// Prints a line. A closed pipe, as in `quotum status | head -1`, is not an error.
pub fn print(text: Arguments<'_>) -> io::Result<()> {
    try_print("", text).map(drop)
}

/// Prints a terminal control sequence followed by a line. Returns `false` if the pipe is closed.
pub fn try_print(control: &'static str, text: Arguments<'_>) -> io::Result<bool> {
    let text = format!("{control}{}\n", terminal::lines(&text.to_string()));
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(io::Error::new(error.kind(), format!("standard output cannot be written: {error}"))),
        Ok(()) => Ok(true),
    }
}
