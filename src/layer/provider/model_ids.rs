//! The forms in which providers accept the id of a model.

/// Prefixes of Bedrock's cross-region inference profiles.
pub(crate) const BEDROCK_REGIONS: [&str; 9] = ["us", "eu", "apac", "jp", "au", "ca", "in", "global", "us-gov"];

/// Returns the model of a cross-region inference profile, or `None` for any other id.
pub(crate) fn profile_model(id: &str) -> Option<&str> {
    let (region, model) = without_arn(id).split_once('.')?;
    BEDROCK_REGIONS.contains(&region).then_some(model)
}

/// The endings that date a snapshot. Each 0 stands for any digit.
pub(crate) const DATES: [&str; 3] = ["-0000-00-00", "-00000000", "@00000000"];

/// Removes the first of these endings that an id has. Each 0 in them stands for any digit.
pub(crate) fn without_ending(id: &str, endings: impl IntoIterator<Item = &'static str>) -> Option<&str> {
    endings.into_iter().find_map(|ending| {
        let (rest, end) = id.split_at_checked(id.len().checked_sub(ending.len())?)?;
        end.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte }).eq(ending.bytes()).then_some(rest)
    })
}

/// Returns a normalized id, and then its forms without a region, a maker, a version or a date, longest first.
#[cfg(feature = "server")]
pub(crate) fn shorter_forms(id: &str) -> Vec<String> {
    const VERSIONS: [&str; 7] = ["-00-0000", "-00-00", "-0000", "-000", "-v0", "-latest", "-preview"];
    /// An id such as `claude-opus-4-20250514-v1:0` has four forms. The bound keeps a made-up id cheap.
    const MAX_FORMS: usize = 4;
    fn shortened<'a>(name: &&'a str) -> Option<&'a str> {
        name.split_once([':', '@'])
            .map(|(rest, _)| rest)
            .or_else(|| without_ending(name, DATES.into_iter().chain(VERSIONS)))
    }

    let (path, name) = id.split_at(id.rfind('/').map_or(0, |at| at + 1));
    let local = profile_model(name);
    let with_maker = local.unwrap_or(name).split_once('.').filter(|(maker, rest)| {
        maker.bytes().all(|byte| byte.is_ascii_alphanumeric())
            && rest.starts_with(|first: char| first.is_ascii_alphabetic())
    });
    let names = [Some(name), local, with_maker.map(|(_, rest)| rest)];

    let forms = names.into_iter().flat_map(|name| std::iter::successors(name, shortened).take(MAX_FORMS));
    let mut forms = Vec::from_iter(forms.map(|name| format!("{path}{name}")));
    forms.sort_by_key(|form| std::cmp::Reverse(form.len()));
    forms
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

/// Returns whether a name has the form of OpenAI's numbered models, such as `gpt-6-astra` and `o3`.
pub(crate) fn is_numbered_by_openai(name: &str) -> bool {
    let version = name.strip_prefix("gpt-").or_else(|| name.strip_prefix('o'));
    version.is_some_and(|version| version.starts_with(|first: char| first.is_ascii_digit()))
}
