//! The forms in which providers accept the id of a model.

/// Prefixes of Bedrock's cross-region inference profiles.
pub(crate) const BEDROCK_REGIONS: [&str; 9] = ["us", "eu", "apac", "jp", "au", "ca", "in", "global", "us-gov"];

/// Returns the model of a cross-region inference profile, or `None` for any other id.
pub(crate) fn profile_model(id: &str) -> Option<&str> {
    let (region, model) = without_arn(id).split_once('.')?;
    BEDROCK_REGIONS.contains(&region).then_some(model)
}

fn without_arn(id: &str) -> &str {
    let kinds = [":foundation-model/", ":inference-profile/"];
    kinds.into_iter().find_map(|kind| id.strip_prefix("arn:")?.split_once(kind)).map_or(id, |(_, rest)| rest)
}

/// Returns the form that all spellings of an id share: in lower case, without Google's resource path or Bedrock's ARN.
/// A profile's region and a snapshot's date remain, because they can have their own quota.
#[cfg(feature = "server")]
pub(crate) fn normalized(id: &str) -> String {
    let id = id.trim().to_ascii_lowercase();
    let mut bare = without_arn(&id);
    if bare.starts_with("projects/") || bare.starts_with("publishers/") {
        bare = bare.split_once("/models/").map_or(bare, |(_, model)| model);
    }
    without_google_prefix(bare).to_owned()
}

/// Removes the prefixes that Google's APIs accept before a model's name.
#[cfg(feature = "server")]
pub(crate) fn without_google_prefix(mut id: &str) -> &str {
    while let Some(rest) = id.strip_prefix("models/").or_else(|| id.strip_prefix("google/")) {
        id = rest;
    }
    id
}
