//! The models that a URL names. Some upstreams prefer them to the body's.

use percent_encoding::percent_decode_str;

/// The path segments that a model's name follows, and the query parameters that hold one.
const NAMES: [&str; 6] = ["model", "models", "engine", "engines", "deployment", "deployments"];

/// The endpoints that may follow the name, which can contain slashes.
const ENDPOINTS: [&str; 3] = ["/chat/completions", "/completions", "/embeddings"];

/// Returns the names in a path without its prefix, and in a query.
pub(super) fn url_models(path: &str, query: &str) -> Vec<String> {
    let mut path = path.to_owned();
    // Each proxy on the way may decode the path once.
    for _ in 0..3 {
        path = percent_decode_str(&path).decode_utf8_lossy().replace('\\', "/");
    }

    let in_path = path.match_indices('/').find_map(|(at, _)| {
        let (segment, rest) = path[at + 1..].split_once('/')?;
        let rest = rest.trim_end_matches('/');
        let name = ENDPOINTS.iter().find_map(|endpoint| rest.strip_suffix(endpoint));
        let name = name.or_else(|| {
            let (name, method) = rest.rsplit_once(':')?;
            (!method.contains('/')).then_some(name)
        });

        let segment = segment.split(';').next()?.to_ascii_lowercase();
        NAMES.contains(&segment.as_str()).then(|| name.unwrap_or(rest).to_owned())
    });

    let in_query = query.split(';').flat_map(|part| form_urlencoded::parse(part.as_bytes())).filter(|(key, _)| {
        let key = key.split('[').next().unwrap_or_default().to_ascii_lowercase();
        NAMES.contains(&key.trim_end_matches("id").trim_end_matches("name").trim_end_matches(['_', '-']))
    });

    in_path.into_iter().chain(in_query.map(|(_, name)| name.into_owned())).collect()
}
