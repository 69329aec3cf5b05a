//! AWS credentials, in botocore's order of precedence: access keys, web identity (IRSA), container endpoint.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use axum::http::{HeaderValue, Uri};

use super::input::{SecretSource, endpoint, ip_of, is_https_or_loopback, variable};
use crate::config::model::scalar::Secret;
use crate::pod::Environment;

/// The credential agent of ECS.
const ECS_AGENT: Ipv4Addr = Ipv4Addr::new(169, 254, 170, 2);

/// The hosts besides loopback to which AWS's SDKs send the container token over plain HTTP: the agents of ECS and EKS.
const AGENTS: [IpAddr; 3] = [
    IpAddr::V4(ECS_AGENT),
    IpAddr::V4(Ipv4Addr::new(169, 254, 170, 23)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x23)),
];

/// The session name in CloudTrail if none is configured.
const SESSION_NAME: &str = "quotum";

/// The keys with which requests to AWS are signed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AwsKeys {
    pub id: String,
    pub secret: Secret,
    /// The session token of temporary keys.
    pub session: Option<Secret>,
    pub region: String,
}

/// How temporary AWS keys are obtained.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AwsIdentity {
    pub source: AwsSource,
    /// A role that is assumed with the keys from `source`.
    pub role: Option<AwsRole>,
    pub sts_endpoint: Uri,
    /// The region for which requests to STS are signed.
    pub sts_region: String,
    /// The region for which requests to the upstream are signed.
    pub region: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AwsSource {
    Keys(AwsKeys),
    /// IRSA, or another OIDC token that STS trusts.
    WebIdentity {
        role: AwsRole,
        token: SecretSource,
    },
    /// EKS Pod Identity, or an ECS task role.
    Container {
        endpoint: Uri,
        token: Option<SecretSource>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AwsRole {
    pub arn: String,
    pub session_name: String,
    pub external_id: Option<Secret>,
}

impl AwsIdentity {
    /// Returns whether both act as the same principal, even if their sessions differ.
    pub(crate) fn is_same_principal(&self, other: &Self) -> bool {
        match (self.final_role(), other.final_role()) {
            (None, None) => self.source == other.source,
            (own, others) => own == others,
        }
    }

    /// Returns the last role that is assumed through STS, if STS is used.
    pub(in crate::config) fn final_role(&self) -> Option<&str> {
        match (&self.role, &self.source) {
            (Some(role), _) | (None, AwsSource::WebIdentity { role, .. }) => Some(&role.arn),
            (None, _) => None,
        }
    }
}

impl fmt::Display for AwsIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.source {
            AwsSource::Keys(_) => f.write_str("AWS access keys")?,
            AwsSource::WebIdentity { role, .. } => write!(f, "AWS web identity {}", role.arn)?,
            AwsSource::Container { endpoint, .. } => {
                write!(f, "AWS container credentials from {}", endpoint.host().unwrap_or_default())?;
            }
        }
        self.role.as_ref().map_or(Ok(()), |role| write!(f, " assuming {}", role.arn))
    }
}

/// The AWS settings of one deployment.
#[derive(Debug, Default)]
pub(in crate::config) struct Settings {
    pub(in crate::config) access_key_id: Option<String>,
    pub(in crate::config) secret_access_key: Option<String>,
    pub(in crate::config) session_token: Option<String>,
    pub(in crate::config) role_arn: Option<String>,
    pub(in crate::config) session_name: Option<String>,
    pub(in crate::config) external_id: Option<String>,
    /// A token that is exchanged for `role_arn` directly.
    pub(in crate::config) web_identity_token: Option<SecretSource>,
    pub(in crate::config) sts_endpoint: Option<String>,
    pub(in crate::config) region: String,
}

#[derive(Debug)]
pub(in crate::config) enum Credentials {
    Static(AwsKeys),
    Temporary(Box<AwsIdentity>),
}

/// Returns the credentials that the settings and the environment select, or `None` if there are none.
pub(in crate::config) fn resolve(settings: &Settings, env: Environment<'_>) -> Result<Option<Credentials>, String> {
    let role = settings.role_arn.clone().map(|arn| AwsRole {
        arn,
        session_name: settings.session_name.clone().unwrap_or_else(|| SESSION_NAME.into()),
        external_id: settings.external_id.as_deref().map(Secret::new),
    });

    let pod_role = variable(env, &["AWS_ROLE_ARN"]);
    let pod_token = variable(env, &["AWS_WEB_IDENTITY_TOKEN_FILE"]).map(|path| SecretSource::File(path.into()));
    // A role cannot assume itself unless its trust policy says so, so the pod's own role is taken directly.
    let own_token = if pod_role == settings.role_arn { pod_token.clone() } else { None };

    let (source, role) = match (role, settings.web_identity_token.clone().or(own_token)) {
        (Some(role), Some(token)) => (AwsSource::WebIdentity { role, token }, None),
        (role, _) => {
            let source = match keys(settings, env)? {
                Keys::Complete(keys) if role.is_none() => return Ok(Some(Credentials::Static(keys))),
                Keys::Complete(keys) => Some(AwsSource::Keys(keys)),
                Keys::Partial => None,
                Keys::Absent => of_pod(pod_role, pod_token, settings, env)?,
            };
            let Some(source) = source else { return Ok(None) };
            (source, role)
        }
    };

    let (sts_endpoint, sts_region) = sts(settings, env)?;
    let identity = AwsIdentity { source, role, sts_endpoint, sts_region, region: settings.region.clone() };
    Ok(Some(Credentials::Temporary(Box::new(identity))))
}

enum Keys {
    Complete(AwsKeys),
    /// Only one of the two keys is set. This is an error, and must not fall through to another identity.
    Partial,
    Absent,
}

fn keys(settings: &Settings, env: Environment<'_>) -> Result<Keys, String> {
    // A session token belongs to its keys, so all three come from the same place.
    let [id, secret, session] = match (&settings.access_key_id, &settings.secret_access_key) {
        (None, None) => {
            ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"].map(|name| variable(env, &[name]))
        }
        (id, secret) => [id, secret, &settings.session_token].map(|text| Some(text.as_ref()?.trim().to_owned())),
    };

    let (id, secret) = match (id, secret) {
        (Some(id), Some(secret)) => (id, secret),
        (None, None) => return Ok(Keys::Absent),
        _ => return Ok(Keys::Partial),
    };

    if session.iter().chain([&id]).any(|key| HeaderValue::from_str(key).is_err()) {
        return Err("its AWS keys contain characters that are not allowed in a header".into());
    }
    let region = settings.region.clone();
    Ok(Keys::Complete(AwsKeys { id, secret: Secret::new(secret), session: session.map(Secret::new), region }))
}

/// Returns the identity that EKS or ECS gave to this pod.
fn of_pod(
    role: Option<String>,
    token: Option<SecretSource>,
    settings: &Settings,
    env: Environment<'_>,
) -> Result<Option<AwsSource>, String> {
    // In the SDKs a profile can take precedence over the pod's identity.
    if let Some(name) = ["AWS_PROFILE", "AWS_DEFAULT_PROFILE"].into_iter().find(|name| variable(env, &[name]).is_some())
    {
        return Err(format!("{name} is set, but AWS profiles are not supported. Unset it, or set access keys"));
    }

    if let Some(token) = token {
        let arn = role.filter(|arn| arn.starts_with("arn:"));
        let arn = arn.ok_or("AWS_WEB_IDENTITY_TOKEN_FILE is set without a role. Set AWS_ROLE_ARN to the role's ARN")?;
        let session_name = settings.session_name.clone().or_else(|| variable(env, &["AWS_ROLE_SESSION_NAME"]));
        let session_name = session_name.unwrap_or_else(|| SESSION_NAME.into());
        return Ok(Some(AwsSource::WebIdentity { role: AwsRole { arn, session_name, external_id: None }, token }));
    }

    const RELATIVE: &str = "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI";
    const FULL: &str = "AWS_CONTAINER_CREDENTIALS_FULL_URI";
    let (name, url) = match (variable(env, &[RELATIVE]), variable(env, &[FULL])) {
        (Some(path), _) => (RELATIVE, format!("http://{ECS_AGENT}{path}")),
        (None, Some(url)) => (FULL, url),
        (None, None) => return Ok(None),
    };

    let endpoint = endpoint(&url, name)?;
    if !is_https_or_loopback(&endpoint) && !ip_of(&endpoint).is_some_and(|ip| AGENTS.contains(&ip)) {
        return Err(format!(
            "{name} uses plain HTTP to a host that is neither loopback nor the agent of EKS or ECS. Use https"
        ));
    }

    let file = variable(env, &["AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"]).map(|path| SecretSource::File(path.into()));
    let value = || Some(SecretSource::Value(Secret::new(variable(env, &["AWS_CONTAINER_AUTHORIZATION_TOKEN"])?)));
    Ok(Some(AwsSource::Container { endpoint, token: file.or_else(value) }))
}

/// Returns the STS endpoint and its region.
fn sts(settings: &Settings, env: Environment<'_>) -> Result<(Uri, String), String> {
    let region = variable(env, &["AWS_REGION", "AWS_DEFAULT_REGION"]).unwrap_or_else(|| settings.region.clone());
    let is_ignored = variable(env, &["AWS_IGNORE_CONFIGURED_ENDPOINT_URLS"]);
    let is_ignored = is_ignored.is_some_and(|value| value.eq_ignore_ascii_case("true"));
    let variables: &[&str] = if is_ignored { &[] } else { &["AWS_ENDPOINT_URL_STS", "AWS_ENDPOINT_URL"] };
    let configured = settings.sts_endpoint.clone().map(|url| ("the STS endpoint", url));
    let configured = configured.or_else(|| variables.iter().find_map(|&name| Some((name, variable(env, &[name])?))));

    let Some((name, url)) = configured else {
        if !is_region(&region) {
            return Err("the AWS region is not valid. Write one like eu-west-1".into());
        }
        return Ok((endpoint(&format!("https://{}/", host("sts", &region, env)), "the STS endpoint")?, region));
    };

    let url = endpoint(&url, name)?;
    let region = match url.host() {
        Some("sts.amazonaws.com") => "us-east-1".into(),
        _ => region_in(&url, "sts").unwrap_or(region),
    };
    Ok((url, region))
}

/// Returns whether AWS's SDKs would use FIPS endpoints.
pub(in crate::config) fn wants_fips(env: Environment<'_>) -> bool {
    variable(env, &["AWS_USE_FIPS_ENDPOINT"]).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

/// Returns the host name of a service in a region.
pub(in crate::config) fn host(service: &str, region: &str, env: Environment<'_>) -> String {
    const PARTITIONS: [(&str, &str); 6] = [
        ("cn-", "amazonaws.com.cn"),
        ("eusc-", "amazonaws.eu"),
        ("us-iso-", "c2s.ic.gov"),
        ("us-isob-", "sc2s.sgov.gov"),
        ("us-isof-", "csp.hci.ic.gov"),
        ("eu-isoe-", "cloud.adc-e.uk"),
    ];

    let partition = PARTITIONS.iter().find(|(start, _)| region.starts_with(start));
    let domain = partition.map_or("amazonaws.com", |(_, domain)| domain);
    // GovCloud's only STS endpoint meets FIPS.
    let fips = if wants_fips(env) && !(service == "sts" && region.starts_with("us-gov-")) { "-fips" } else { "" };
    format!("{service}{fips}.{region}.{domain}")
}

/// Returns the region in the host name of an AWS service, such as `vpce-1.sts.eu-west-1.vpce.amazonaws.com`.
pub(in crate::config) fn region_in(url: &Uri, service: &str) -> Option<String> {
    let labels: Vec<&str> = url.host()?.split('.').collect();
    labels.windows(2).find(|pair| pair[0].starts_with(service) && is_region(pair[1])).map(|pair| pair[1].to_owned())
}

pub(in crate::config) fn is_region(text: &str) -> bool {
    text.matches('-').count() >= 2
        && text.ends_with(|last: char| last.is_ascii_digit())
        && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
}

#[cfg(test)]
mod tests {
    #[test]
    fn hosts_follow_the_partition_and_the_fips_setting() {
        for (region, fips, expected) in [
            ("us-east-1", "true", "sts-fips.us-east-1.amazonaws.com"),
            ("us-gov-west-1", "true", "sts.us-gov-west-1.amazonaws.com"),
            ("cn-north-1", "false", "sts.cn-north-1.amazonaws.com.cn"),
        ] {
            let env = |name: &str| (name == "AWS_USE_FIPS_ENDPOINT").then(|| fips.to_owned());
            assert_eq!(super::host("sts", region, &env), expected);
        }
    }
}
