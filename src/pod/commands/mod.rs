//! The commands `status`, `budget` and `forget`, which the `quotum` binary and `python -m quotum` share. This is not a
//! stable API.

pub mod budget;
pub mod client;
pub mod forget;
pub mod output;
pub mod show;
pub mod status;
pub mod table;
