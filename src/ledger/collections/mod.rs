//! Small deterministic collections.

pub(super) mod index_vec;
pub(super) mod vec_map;
