//! The Rust examples of 0.8.0, and the code in its guide and on its front page. They must compile unchanged.

#![allow(dead_code, clippy::all)] // Nothing calls them, and a new lint is no reason to edit them.

mod axum_layer;
mod axum_proxy;
mod embed;
mod fragments;
mod share_a_limit;
mod without_the_layer;
