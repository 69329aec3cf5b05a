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

/// Turns `USE_LITELLM_PROXY` off if the file sets it by a boolean or a reference, and returns the warning.
///
/// With that switch no entry is served. Earlier releases did not read these two forms, so such files must still start.
pub(super) fn disable_proxy_switch(file: Map<'_>, variables: &mut BTreeMap<String, String>) -> Option<String> {
    const NAME: &str = "USE_LITELLM_PROXY";
    let written = text_of(&file.map("environment_variables").any(NAME)?.value);
    let value = variables.get_mut(NAME).filter(|value| value.eq_ignore_ascii_case("true"))?;
    // The two are equal only if the file has the literal text, which stays in force.
    if written.as_ref() == Some(value) {
        return None;
    }

    *value = "false".to_owned();
    Some(format!("environment_variables.{NAME} (requests go to each entry's provider, not to another LiteLLM proxy)"))
}
