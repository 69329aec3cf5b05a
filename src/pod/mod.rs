//! Code shared by all kinds of pod: `quotum serve`, a Rust program, and the workers of a Python program.
//!
//! Covers the admin endpoints, peer discovery on Kubernetes, file reloading and shutdown. It does not depend on the
//! proxy, its config file or Python.

pub mod admin;
pub mod alone;
#[cfg(feature = "commands")]
#[doc(hidden)]
pub mod budgets;
#[cfg(feature = "commands")]
#[doc(hidden)]
pub mod commands;
pub(crate) mod embedded;
mod excess;
pub mod file;
pub mod kubernetes;
pub mod operator;
pub mod preset;
pub(crate) mod quantity;
mod replaced;
pub mod reread;
pub mod settings;
pub mod shutdown;
mod sites;
pub mod startup;
pub mod storage;
pub mod terminal;
pub mod terms;
pub mod variables;
pub mod zone;

pub use self::quantity::duration;

/// A lookup function for environment variables. Pass [`environment`] to use the process's own.
pub type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Returns a variable of the process's environment; an empty one counts as unset.
pub fn environment(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}
