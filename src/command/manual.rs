//! The pages of the manual that `quotum help` prints. They are embedded, because `docs/` is not installed with the binary.

/// Pairs each name with the text of its Markdown file.
macro_rules! pages {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("../../docs/", $name, ".md")))),*]
    };
}

const PAGES: &[(&str, &str)] = pages![
    "quickstart",
    "install",
    "production",
    "choosing",
    "how-it-works",
    "guarantees",
    "gateway",
    "sidecar",
    "litellm",
    "envoy",
    "python",
    "embedding",
    "kubernetes",
    "without-kubernetes",
    "several-clusters",
    "caller-limits",
    "budgets",
    "batch-jobs",
    "jwt",
    "providers",
    "self-hosted",
    "coding-agents",
    "routing",
    "verifying",
    "dry-run",
    "operating",
    "alerts",
    "troubleshooting",
    "upgrading",
    "usage-records",
    "configuration",
    "callers-file",
    "cli",
    "http-api",
    "metrics",
    "failures",
    "guarantees-reference",
    "charging",
    "upstreams",
    "litellm-config",
    "litellm-reference",
    "sidecar-reference",
    "python-reference",
    "envoy-settings",
    "tested",
    "glossary",
];

/// Returns the text of a page.
pub(crate) fn page(name: &str) -> Option<&'static str> {
    PAGES.iter().find(|(known, _)| *known == name).map(|(_, text)| *text)
}

/// Returns the names of all pages, separated by commas.
pub(crate) fn names() -> String {
    PAGES.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ")
}
