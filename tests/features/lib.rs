//! An empty crate whose manifest makes `cargo run`, `cargo sim` and the tests share one build of each dependency.
//!
//! The gate `shared-build` names any feature that is missing here. See docs/decisions/0080.
