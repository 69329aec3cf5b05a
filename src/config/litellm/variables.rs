//! The section `environment_variables` of a LiteLLM file.

use std::collections::BTreeMap;

use super::section::{Map, text_of};
use crate::config::Environment;
use crate::config::yaml::tree::Tree;

/// Returns the variables that a file sets. `os.environ/NAME` refers to an earlier variable or to the environment. If
/// `NAME` is not found, the variable stays unset.
pub(super) fn of(file: Map<'_>, env: Option<Environment<'_>>) -> BTreeMap<String, String> {
    let mut variables: BTreeMap<String, String> = BTreeMap::new();
    for (name, written) in file.map("environment_variables").entries() {
        let text = match &written.value {
            Tree::Flag(flag) => Some(flag.to_string()),
            other => text_of(other),
        };
        let value = text.and_then(|text| match text.strip_prefix("os.environ/") {
            Some(other) => variables.get(other).cloned().or_else(|| env?(other)),
            None => Some(text),
        });
        variables.extend(value.map(|value| (name.to_owned(), value)));
    }
    variables
}
