//! Request ids, request metrics and usage records (docs/decisions/0070).
//!
//! Every request has a [`trace::Trace`], which updates the metrics and passes records to the [`writer::Writer`].

pub(super) mod layer;
mod output;
pub(super) mod pending;
mod record;
pub(super) mod trace;
mod unsettled;
pub(super) mod writer;
