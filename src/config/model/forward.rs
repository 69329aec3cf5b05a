//! Forward proxy selection from `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY`.
//!
//! hyper-util matches the hosts and encodes the credentials. This module adds the spellings that it lacks, and reports
//! the values that it would drop. A request whose proxy is unusable fails; it never falls back to a direct connection.
//! Credentials appear in no message.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use axum::http::{HeaderValue, Uri};
use hyper_util::client::proxy::matcher::Matcher;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::scalar::Secret;
use crate::pod::Environment;

/// The characters that are escaped in credentials, so that a password may be written with or without percent-encoding.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'%').remove(b':');

/// The names of the Kubernetes API inside a cluster.
const KUBERNETES: [&str; 3] = ["kubernetes.default", "kubernetes.default.svc", "kubernetes.default.svc.cluster.local"];

/// An HTTP or HTTPS forward proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProxyServer {
    /// The URL without credentials.
    pub(crate) uri: Uri,
    /// The value of `proxy-authorization`, marked as sensitive.
    pub(crate) authorization: Option<HeaderValue>,
    /// The variable that names this proxy.
    pub(crate) variable: &'static str,
}

impl fmt::Display for ProxyServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", origin(&self.uri), self.variable)
    }
}

/// How a URL is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Egress<'a> {
    /// Without a proxy, for this reason.
    Direct(&'a str),
    Proxy(&'a ProxyServer),
    /// Unreachable, because the proxy variable has this error.
    Blocked(&'a str),
}

/// The forward proxies of the process. The default has none.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ForwardProxies {
    http: Option<Result<ProxyServer, String>>,
    https: Option<Result<ProxyServer, String>>,
    no_proxy: NoProxy,
    kubernetes_host: Option<String>,
}

impl ForwardProxies {
    /// Reads the variables, and adds warnings about them to `warnings`.
    pub(in crate::config) fn read(env: Environment<'_>, warnings: &mut Vec<String>) -> Self {
        let mut variable = |lower, upper| either_case(env, lower, upper, warnings);
        let all = variable("all_proxy", "ALL_PROXY");
        let http = variable("http_proxy", "HTTP_PROXY").or_else(|| all.clone());
        let https = variable("https_proxy", "HTTPS_PROXY").or(all);
        let no_proxy = variable("no_proxy", "NO_PROXY");

        // Without a proxy the list has no effect, so it is not parsed and its entries cause no warnings.
        let no_proxy = match no_proxy {
            Some((name, list)) if http.is_some() || https.is_some() => NoProxy::read(name, &list, warnings),
            _ => NoProxy::default(),
        };
        Self {
            http: http.map(|(name, url)| server(name, &url)),
            https: https.map(|(name, url)| server(name, &url)),
            no_proxy,
            kubernetes_host: env("KUBERNETES_SERVICE_HOST").map(|host| canonical(&host)),
        }
    }

    /// Returns whether any variable names a proxy.
    pub(crate) const fn is_set(&self) -> bool {
        self.http.is_some() || self.https.is_some()
    }

    /// Returns the variable that names a usable proxy for a URL's scheme.
    pub(in crate::config) fn variable(&self, to: &Uri) -> Option<&'static str> {
        let proxy = if to.scheme_str() == Some("https") { &self.https } else { &self.http };
        Some(proxy.as_ref()?.as_ref().ok()?.variable)
    }

    /// Returns how to reach a URL. Names are not resolved.
    pub(crate) fn egress(&self, to: &Uri) -> Egress<'_> {
        let is_https = to.scheme_str() == Some("https");
        let Some(proxy) = (if is_https { &self.https } else { &self.http }) else {
            return Egress::Direct(if is_https { "HTTPS_PROXY is not set" } else { "HTTP_PROXY is not set" });
        };

        let host = canonical(to.host().unwrap_or_default());
        if let Some(reason) = local(&host) {
            return Egress::Direct(reason);
        }
        if KUBERNETES.contains(&host.as_str()) || self.kubernetes_host.as_ref() == Some(&host) {
            return Egress::Direct("the Kubernetes API");
        }
        if self.no_proxy.contains(&host, to.port_u16().unwrap_or(if is_https { 443 } else { 80 })) {
            return Egress::Direct(self.no_proxy.variable);
        }

        match proxy {
            Ok(proxy) => Egress::Proxy(proxy),
            Err(problem) => Egress::Blocked(problem),
        }
    }
}

/// Returns the scheme, host and port of a URL that has no credentials.
pub(in crate::config) fn origin(uri: &Uri) -> String {
    format!("{}://{}", uri.scheme_str().unwrap_or_default(), uri.authority().map_or("", |host| host.as_str()))
}

/// Returns a variable's name and value. Lower case wins, as in curl and Python.
fn either_case(
    env: Environment<'_>,
    lower: &'static str,
    upper: &'static str,
    warnings: &mut Vec<String>,
) -> Option<(&'static str, String)> {
    let read = |name: &'static str| {
        let value = env(name)?.trim().to_owned();
        (!value.is_empty()).then_some((name, value))
    };
    let first = read(lower);
    let second = read(upper);

    if matches!((&first, &second), (Some((_, one)), Some((_, other))) if one != other) {
        warnings.push(format!("{upper} is ignored, because {lower} has another value. Give both the same value."));
    }
    first.or(second)
}

/// Parses a proxy URL. The error does not quote it, because it may contain a password.
fn server(variable: &'static str, text: &str) -> Result<ProxyServer, String> {
    let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
    let scheme = scheme.to_ascii_lowercase();
    if scheme.starts_with("socks") {
        return Err(format!("{variable} names a SOCKS proxy, which is not supported"));
    }

    let url = match rest.rsplit_once('@') {
        Some((credentials, host)) => format!("{scheme}://{}@{host}", utf8_percent_encode(credentials, ESCAPED)),
        None => format!("{scheme}://{rest}"),
    };

    // hyper-util's parser is reachable only through a matcher, so ask one for the proxy of an arbitrary URL.
    let found = Matcher::builder().all(url).build_lossy().intercept(&Uri::from_static("http://any.invalid/"));
    let found = found.filter(|found| has_valid_host_and_port(found.uri()));
    let found = found.ok_or_else(|| format!("{variable} is not a URL like http://user:password@proxy.example:3128"))?;
    Ok(ProxyServer { uri: found.uri().clone(), authorization: found.basic_auth().cloned(), variable })
}

/// `Uri` accepts any text after the host's colon, and then reports no port.
fn has_valid_host_and_port(uri: &Uri) -> bool {
    uri.authority().is_some_and(|authority| {
        is_host(&canonical(authority.host())) && (authority.port().is_some() || authority.host() == authority.as_str())
    })
}

fn is_host(text: &str) -> bool {
    let is_name = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    is_name || text.parse::<Ipv6Addr>().is_ok()
}

/// Returns a host in lower case, without brackets, IPv6 zone or trailing dot.
fn canonical(host: &str) -> String {
    let host = host.trim_matches(['[', ']']).split('%').next().unwrap_or_default().trim_end_matches('.');
    host.parse::<IpAddr>().map_or_else(|_| host.to_ascii_lowercase(), |ip| ip.to_canonical().to_string())
}

/// Returns why a host must not be proxied: on the proxy's machine it would refer to something else, or to nothing.
fn local(host: &str) -> Option<&'static str> {
    match host.parse::<IpAddr>() {
        Ok(ip) if ip.is_loopback() || ip.is_unspecified() => Some("loopback"),
        Ok(IpAddr::V4(ip)) if ip.is_link_local() => Some("link-local"),
        Ok(IpAddr::V6(ip)) if ip.is_unicast_link_local() => Some("link-local"),
        Ok(IpAddr::V6(ip)) if ip.segments().starts_with(&[0xfd00, 0xec2]) => Some("cloud metadata"),
        Err(_) if host == "localhost" || host.ends_with(".localhost") => Some("loopback"),
        Err(_) if host == "metadata.google.internal" => Some("cloud metadata"),
        _ => None,
    }
}

/// The hosts that are reached directly.
#[derive(Clone, Default)]
struct NoProxy {
    variable: &'static str,
    /// The list as it was written, for comparisons.
    text: Option<Secret>,
    /// One matcher for each port that is named, and one for all ports.
    matchers: Arc<BTreeMap<Option<u16>, Matcher>>,
}

impl fmt::Debug for NoProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NoProxy")
    }
}

impl PartialEq for NoProxy {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl NoProxy {
    fn read(variable: &'static str, text: &str, warnings: &mut Vec<String>) -> Self {
        let mut lists: BTreeMap<Option<u16>, Vec<String>> = BTreeMap::new();
        let entries = text.split(|c: char| c.is_whitespace() || ",;|\"'".contains(c));
        for (i, written) in entries.filter(|entry| !entry.is_empty()).enumerate() {
            match entry(written) {
                Some((pattern, port)) => lists.entry(port).or_default().push(pattern),
                None => warnings.push(format!(
                    "entry {} of {variable} is not valid, and is ignored. Write a host, a domain, an IP address or a \
                     CIDR range.",
                    i + 1
                )),
            }
        }

        // The proxy is a dummy. A host is on the list if the matcher does not intercept it.
        let matcher = |list: Vec<String>| Matcher::builder().all("any.invalid").no(list.join(",")).build_lossy();
        let matchers = lists.into_iter().map(|(port, list)| (port, matcher(list))).collect();
        Self { variable, text: Some(Secret::new(text)), matchers: Arc::new(matchers) }
    }

    fn contains(&self, host: &str, port: u16) -> bool {
        let url = if host.contains(':') { format!("http://[{host}]/") } else { format!("http://{host}/") };
        let Ok(url) = url.parse::<Uri>() else { return false };
        let mut matchers = [None, Some(port)].into_iter().filter_map(|port| self.matchers.get(&port));
        matchers.any(|matcher| matcher.intercept(&url).is_none())
    }
}

/// Returns an entry of `NO_PROXY` in hyper-util's syntax, and its port.
fn entry(written: &str) -> Option<(String, Option<u16>)> {
    let text = written.split_once("://").map_or(written, |(_, rest)| rest).trim_end_matches('/');
    if let Some((address, bits)) = text.split_once('/') {
        let address: IpAddr = address.trim_matches(['[', ']']).parse().ok()?;
        let bits: u8 = bits.parse().ok()?;
        let max_bits = if address.is_ipv4() { 32 } else { 128 };
        return (bits <= max_bits).then(|| (format!("{address}/{bits}"), None));
    }

    // The last colon of an IPv6 address without brackets does not start a port.
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if host.ends_with(']') || !host.contains(':') => (host, Some(port.parse().ok()?)),
        _ => (text, None),
    };

    if host == "*" {
        // hyper-util's `*` matches names only.
        return Some(("*,0.0.0.0/0,::/0".to_owned(), port));
    }
    if host.ends_with(".*") {
        // `10.*` and `192.168.*.*`.
        let octets: Vec<u8> = host.trim_end_matches(".*").split('.').map(str::parse).collect::<Result<_, _>>().ok()?;
        let mut address = [0; 4];
        address.get_mut(..octets.len())?.copy_from_slice(&octets);
        return Some((format!("{}/{}", IpAddr::from(address), octets.len() * 8), port));
    }

    let host = canonical(host.trim_start_matches('*'));
    is_host(&host).then_some((host, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> (ForwardProxies, Vec<String>) {
        let env = |name: &str| variables.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned());
        let mut warnings = Vec::new();
        (ForwardProxies::read(&env, &mut warnings), warnings)
    }

    fn egress(variables: &[(&str, &str)], url: &str) -> String {
        match read(variables).0.egress(&url.parse().unwrap()) {
            Egress::Direct(reason) => format!("direct: {reason}"),
            Egress::Proxy(proxy) => proxy.to_string(),
            Egress::Blocked(problem) => format!("blocked: {problem}"),
        }
    }

    #[test]
    fn scheme_selects_the_variable_and_lower_case_wins() {
        let variables = [("HTTPS_PROXY", "http://a:1"), ("https_proxy", "http://b:2"), ("ALL_PROXY", "http://c:3")];
        assert_eq!(egress(&variables, "https://h/"), "http://b:2 (https_proxy)");
        assert_eq!(egress(&variables, "http://h/"), "http://c:3 (ALL_PROXY)");
        assert!(read(&variables).1[0].starts_with("HTTPS_PROXY is ignored"));
        assert_eq!(egress(&[("HTTP_PROXY", "a:1")], "https://h/"), "direct: HTTPS_PROXY is not set");
        assert_eq!(egress(&[("HTTP_PROXY", "a:1"), ("http_proxy", " ")], "http://h/"), "http://a:1 (HTTP_PROXY)");
    }

    #[test]
    fn common_proxy_url_forms_are_accepted() {
        for (written, url, authorization) in [
            ("proxy:3128", "http://proxy:3128/", None),
            (" proxy:3128/\n", "http://proxy:3128/", None),
            ("HTTPS://proxy", "https://proxy/", None),
            ("http://[fd00::1]:3128", "http://[fd00::1]:3128/", None),
            ("u:p@10.0.0.1:8080", "http://10.0.0.1:8080/", Some("Basic dTpw")),
            ("http://d%5Cu:p%40%23%2F%3A@proxy:1", "http://proxy:1/", Some("Basic ZFx1OnBAIy86")),
            ("http://d\\u:p@#/:@proxy:1", "http://proxy:1/", Some("Basic ZFx1OnBAIy86")),
        ] {
            let proxy = server("HTTPS_PROXY", written.trim()).unwrap();
            assert_eq!(proxy.uri, url, "{written}");
            assert_eq!(proxy.authorization.as_ref().map(|value| value.to_str().unwrap()), authorization, "{written}");
            assert!(!format!("{proxy:?}").contains("Basic"));
        }
    }

    #[test]
    fn unusable_proxy_blocks_requests_and_is_not_quoted() {
        for written in [
            "socks5://u:secret@p:1080",
            "ftp://u:secret@p",
            "http://u:secret",
            "http://u:secret@",
            "http://secret:99999",
            "http://:3128",
            "\"http://secret:1\"",
            "$secret",
            "a secret",
        ] {
            let variables = [("HTTPS_PROXY", written), ("ALL_PROXY", "other:1"), ("NO_PROXY", "inside")];
            let result = egress(&variables, "https://h/");
            assert!(result.starts_with("blocked: HTTPS_PROXY ") && !result.contains("secret"), "{written}: {result}");
            assert_eq!(egress(&variables, "https://inside/"), "direct: NO_PROXY");
        }
    }

    #[test]
    fn local_hosts_metadata_services_and_the_kubernetes_api_are_never_proxied() {
        let variables = [("ALL_PROXY", "p:1"), ("KUBERNETES_SERVICE_HOST", "fd12::1")];
        for (reason, hosts) in [
            ("loopback", "localhost LOCALHOST. a.localhost 127.0.0.1 127.9.9.9 [::1] 0.0.0.0 [::ffff:127.0.0.1]"),
            ("link-local", "169.254.169.254 169.254.170.23 [fe80::1] [febf::1] [fe80::1%25eth0]"),
            ("cloud metadata", "[fd00:ec2::254] [fd00:ec2::23] metadata.google.internal Metadata.Google.Internal."),
            ("the Kubernetes API", "[fd12:0::1]:443 kubernetes.default.svc"),
        ] {
            for host in hosts.split(' ') {
                assert_eq!(egress(&variables, &format!("http://{host}/")), format!("direct: {reason}"), "{host}");
            }
        }
        for host in ["localhost.example", "169.255.0.1", "[fec0::1]", "[fd00:ec3::1]", "10.0.0.1", "vllm.ai.svc"] {
            assert_eq!(egress(&variables, &format!("http://{host}/")), "http://p:1 (ALL_PROXY)", "{host}");
        }
    }

    #[test]
    fn common_no_proxy_forms_are_accepted() {
        for (list, direct, proxied) in [
            ("corp.example", "corp.example a.b.CORP.example corp.example.", "mycorp.example corp.example.org"),
            (".corp.example", "corp.example a.corp.example", "mycorp.example"),
            ("*.corp.example", "a.corp.example", "mycorp.example"),
            ("*", "a 10.0.0.1 [fd00::1]", ""),
            ("10.0.0.0/8,fd00::/8", "10.9.8.7 [fd00::1]", "11.0.0.1 [fc00::1]"),
            ("10.*;192.168.*.*", "10.9.8.7 192.168.3.4", "192.169.0.1"),
            ("a:8000,b:443,10.0.0.1:8000", "a:8000 b b:443 10.0.0.1:8000", "a a:8001 b:8000 10.0.0.1"),
            (" a , b c,,", "a b c", "d"),
            ("fd00::1,[fd00::2],[fd00::3]:8000", "[fd00:0::1] [fd00::2] [fd00::3]:8000", "[fd00::3] [fd00::4]"),
            ("\"https://a/,b.\"", "a b", "c"),
        ] {
            let variables = [("HTTPS_PROXY", "p:1"), ("no_proxy", list)];
            assert_eq!(read(&variables).1, [""; 0], "{list}");
            for (hosts, expected) in [(direct, "direct: no_proxy"), (proxied, "http://p:1 (HTTPS_PROXY)")] {
                for host in hosts.split_whitespace() {
                    assert_eq!(egress(&variables, &format!("https://{host}/")), expected, "{list}: {host}");
                }
            }
        }
        let (_, warnings) = read(&[("HTTPS_PROXY", "p:1"), ("NO_PROXY", "a,<local>,10.0.0.0/33,a.*,a:b,1.2.3.4.5.*")]);
        assert!(warnings.len() == 5 && warnings[0].starts_with("entry 2 of NO_PROXY "), "{warnings:?}");
    }
}
