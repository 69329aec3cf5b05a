//! The warning about an `api_key` that is the name of an environment variable instead of a reference to it.

use super::Config;

/// The usual endings of the names of variables that hold a credential.
const NAME_ENDINGS: [&str; 3] = ["_KEY", "_TOKEN", "_SECRET"];

/// Returns a warning for each deployment whose key looks like a variable's name. The value may still be a real key, so
/// this is no error, and the warning does not quote it.
pub(super) fn warnings(name: &str, config: &Config) -> Vec<String> {
    let mut warnings = Vec::new();
    for deployment in &config.deployments {
        if deployment.api_key.as_ref().is_some_and(|key| is_variable_name(key.reveal())) {
            warnings.push(format!(
                "{name}: warning: the api_key of `{}` looks like the name of an environment variable, but is sent as the key. \
                 To read the variable, put os.environ/ before its name.",
                deployment.model
            ));
        }
    }
    warnings
}

fn is_variable_name(key: &str) -> bool {
    let has_name_characters =
        key.bytes().all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit() || byte == b'_');
    has_name_characters && NAME_ENDINGS.iter().any(|ending| key.ends_with(ending))
}
