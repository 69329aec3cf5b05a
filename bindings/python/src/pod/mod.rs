//! Coordination of a pod's worker processes, which together act as one member of the fleet.
//!
//! One worker, the owner, runs the limiter and holds the pod's quota. The others, its guests, reserve through a Unix
//! socket.
//!
//! Invariant: the owner is the process that has claimed the name of the pod's socket. The kernel grants the name to one
//! process at a time and releases it however that process exits. The next owner therefore knows that the previous one
//! is dead, and can replace it in the fleet under the same node name and address.

pub(crate) mod account;
mod admin;
pub(crate) mod answer;
pub(crate) mod body;
mod book;
mod context;
mod declared;
pub(crate) mod direct;
mod directory;
mod dispatch;
pub(crate) mod election;
pub(crate) mod feedback;
mod greeting;
pub(crate) mod identity;
mod json;
pub(crate) mod lease;
mod link;
mod listener;
pub(crate) mod member;
pub(crate) mod message;
pub(crate) mod metered;
mod paid;
pub(crate) mod python;
mod recent;
mod report;
mod scratch;
mod shared;
pub(crate) mod slots;
pub(crate) mod stream;
mod unreserved;
