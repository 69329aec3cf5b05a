//! Small deterministic collections.

pub(crate) mod index_vec;
pub(crate) mod vec_map;
