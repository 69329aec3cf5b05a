//! What every pod has, whether `quotum serve` runs in it or the workers of a Python program.
//!
//! Knows how a deployment is chosen, what the admin port shows, how others are found on Kubernetes, and how files are read
//! again. Must not know the proxy, its configuration file or Python: where the two kinds of pods differ, they say so by an
//! argument.

pub mod admin;
pub mod alone;
pub mod choose;
pub mod deployment;
mod duration;
pub mod file;
pub mod kubernetes;
pub mod reread;
pub mod selector;
pub mod settings;
pub mod terminal;
pub mod terms;
pub mod zone;

pub use self::duration::duration;
#[cfg(feature = "server")]
pub(crate) use self::duration::split;

/// Where variables are looked up: the process's own by [`environment`].
pub type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Returns a variable of the process's environment; an empty one counts as unset.
pub fn environment(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}
