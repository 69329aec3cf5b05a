//! The nonces of outgoing frames.

use std::io;

use super::frame::Nonce;

/// Random nonces, fetched 64 at a time, because a system call per frame would cost as much as encrypting it.
pub(super) struct Nonces {
    ahead: [Nonce; 64],
    left: usize,
}

impl Nonces {
    pub(super) fn new() -> Self {
        Self { ahead: [[0; 24]; 64], left: 0 }
    }

    pub(super) fn next(&mut self) -> io::Result<Nonce> {
        if self.left == 0 {
            getrandom::fill(self.ahead.as_flattened_mut()).map_err(io::Error::other)?;
            self.left = self.ahead.len();
        }
        self.left -= 1;
        Ok(self.ahead[self.left])
    }
}
