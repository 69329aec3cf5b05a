//! Fitting of `proxy.max_bodies` to the container's memory limit.

use super::model::pod::Config;

const MIB: usize = 1 << 20;

/// Bytes that a pod needs for everything but request bodies. See "Sizing" in docs/operating.md.
const BESIDE_BODIES: usize = 256 * MIB;

/// Lowers an unset `max_bodies` to what a limit of this many bytes leaves, and warns if the bodies still do not fit.
pub(super) fn fit(config: &mut Config, limit: u64) {
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let room = limit.saturating_sub(BESIDE_BODIES);

    let proxy = &mut config.proxy;
    if !proxy.is_max_bodies_set {
        // One body of the largest allowed size must still fit.
        proxy.max_bodies = proxy.max_bodies.min(room).max(proxy.max_body);
    }

    let has_proxy = config.rls.is_none() || !config.deployments.is_empty();
    if !has_proxy || proxy.max_bodies <= room {
        return;
    }

    let field = if proxy.is_max_bodies_set { "proxy.max_bodies" } else { "proxy.max_body" };
    let alternative = if room >= MIB { format!(", or lower {field} to {}MiB", room / MIB) } else { String::new() };
    config.remarks.push(format!(
        "{field} allows {} MiB of request bodies, and the rest of the pod can need {} MiB, but its memory limit is \
         {} MiB. It may be killed under load. Raise the memory limit{alternative}.",
        proxy.max_bodies.div_ceil(MIB),
        BESIDE_BODIES / MIB,
        limit / MIB,
    ));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Flags, parse};

    /// Checks `max_bodies` and the warning under a memory limit. Both sizes are in MiB.
    #[track_caller]
    fn check(proxy: &str, limit: u64, max_bodies: usize, warning: Option<&str>) {
        let limits = "limits: [{ unit: tokens, amount: 1, window: 1s }]";
        let text = format!("proxy: {{ {proxy} }}\ndeployments: [{{ model: m, upstream: 'http://h/v1', {limits} }}]");
        let mut config = parse(&text, "q.yaml", &|_| None, &Flags::default()).unwrap();
        config.remarks.clear();

        fit(&mut config, limit << 20);

        let remarks = config.remarks.concat();
        assert_eq!(config.proxy.max_bodies, max_bodies * MIB);
        assert!(warning.map_or(remarks.is_empty(), |end| remarks.ends_with(end)), "{remarks}");
    }

    #[test]
    fn unset_max_bodies_follows_the_limit_between_max_body_and_the_default() {
        check("", 512, 256, None);
        check("", 8_192, 1_024, None);
        check("", 128, 32, Some("Raise the memory limit."));
        check("max_body: 2GiB", 8_192, 2_048, None);
        check("max_body: 300MiB", 512, 300, Some("lower proxy.max_body to 256MiB."));
    }

    #[test]
    fn written_max_bodies_applies_with_a_warning_if_it_cannot_fit() {
        check("max_bodies: 256MiB", 512, 256, None);
        check("max_bodies: 1GiB", 512, 1_024, Some("lower proxy.max_bodies to 256MiB."));
    }
}
