//! Generation of the configuration file and the callers file from a [`Setup`].

use std::fmt::Write as _;
use std::path::Path;

use ring::digest::{SHA256, digest};

use crate::tenants::{ALIAS, Limit, SECOND_MODEL, SMALL_MAX_BODY, Setup};

pub(in crate::fleet) const GATEWAY_KEY: &str = "sk-gateway";

pub(in crate::fleet) fn key(tenant: usize) -> String {
    format!("sk-{tenant}-secret")
}

pub(in crate::fleet) fn sha256(key: &str) -> String {
    digest(&SHA256, key.as_bytes()).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

pub(in crate::fleet) fn limits(limits: &[Limit]) -> String {
    let one = |Limit { unit, amount, window, parts }: &Limit| {
        let kind = parts.map(|parts| format!(", kind: sliding, parts: {parts}")).unwrap_or_default();
        format!("{{ unit: {unit}, amount: {amount}, window: {window}ms{kind} }}")
    };
    format!("[{}]", limits.iter().map(one).collect::<Vec<_>>().join(", "))
}

pub(super) fn config(setup: &Setup, callers_file: &Path) -> String {
    let mut text = format!("proxy:\n  callers_file: {callers_file:?}\n  forward_proxy: none\n");
    if setup.has_little_memory {
        let _ = writeln!(text, "  max_body: {SMALL_MAX_BODY}\n  max_bodies: {}", 8 * SMALL_MAX_BODY);
    }
    if !setup.has_preset {
        text += "gossip: { lost_pods: keep }\n";
    }
    text += "deployments:\n";
    for (number, deployment) in setup.deployments.iter().enumerate() {
        let ample = || "[{ unit: tokens, amount: 1000000000, window: 60s }]".to_owned();
        let fields = [
            ("model", Some(deployment.model.to_owned())),
            ("upstream", Some(format!("http://upstream:{}/v1", super::net::FIRST_PORT + number as u16))),
            ("limits", Some(deployment.tight.map_or_else(ample, |limit| limits(&[limit])))),
            ("order", Some(deployment.order.to_string())),
            ("provider", Some(deployment.provider.to_owned())),
            ("reserve", Some(deployment.reserve.to_owned()).filter(|it| !setup.has_preset || it != "auto")),
            ("default_max_tokens", Some(setup.default_max_tokens.to_string())),
            ("classes", deployment.classes.map(str::to_owned)),
            ("wait", Some(format!("{}ms", deployment.wait))),
            ("retries", Some(deployment.retries.to_string())),
            ("aliases", (number == 0).then(|| format!("[{ALIAS}]"))),
            ("fallbacks", deployment.falls_back.then(|| format!("[{SECOND_MODEL}]"))),
            ("allowed_failures", deployment.allowed_failures.map(|allowed| allowed.to_string())),
            ("cooldown", deployment.cooldown.map(|cooldown| format!("{cooldown}ms"))),
        ];
        let _ = writeln!(text, "  - id: d{number}");
        for (name, value) in fields {
            text.extend(value.map(|value| format!("    {name}: {value}\n")));
        }
    }
    text
}

pub(super) fn callers(setup: &Setup) -> String {
    let mut text = if setup.has_preset { String::new() } else { setup.overruns.to_string() };
    text += "callers:\n";
    for rule in &setup.rules {
        let _ = writeln!(text, "  - {{ each: [{}], limits: {} }}", rule.each.join(", "), limits(&rule.limits));
    }
    let mut keys = String::new();
    for (number, tenant) in setup.tenants.iter().enumerate().filter(|(_, tenant)| tenant.is_listed) {
        let (hash, team, class) = (sha256(&key(number)), tenant.team, tenant.class);
        let own = if tenant.own.is_empty() { String::new() } else { format!(", limits: {}", limits(&tenant.own)) };
        let _ = writeln!(
            keys,
            "  - {{ sha256: '{hash}', user: u{number}, team: t{team}, labels: {{ class: {class} }}{own} }}"
        );
    }
    if setup.has_gateway {
        let hash = sha256(GATEWAY_KEY);
        let _ = writeln!(keys, "  - {{ sha256: '{hash}', gateway: {{ user: x-user, team: x-team, class: x-class }} }}");
    }
    if keys.is_empty() { text + "keys: []\n" } else { text + "keys:\n" + &keys }
}
