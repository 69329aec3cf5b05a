//! The commands `status` and `forget`, which the `quotum` binary and `python -m quotum` share. This is not a stable API.

pub mod client;
pub mod forget;
pub mod output;
pub mod show;
pub mod status;
