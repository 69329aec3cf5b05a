//! The credentials of a deployment: `api_key`, `headers`, and `auth` with a cloud identity, a token file or a command.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::{HeaderName, HeaderValue, Uri};
use serde_saphyr::{Location, Spanned};

use crate::config::model::deployment::Deployment;
use crate::config::model::identity::input::variable;
use crate::config::model::identity::{AzureProof, aws, azure};
use crate::config::model::scalar::placeholder;
use crate::config::yaml::setting::Check;
use crate::config::yaml::tree::Tree;
use crate::config::{Access, Environment, Secret, TokenSource, origin};

const AWS: [&str; 8] = [
    "region",
    "role_arn",
    "session_name",
    "external_id",
    "sts_endpoint",
    "access_key_id",
    "secret_access_key",
    "session_token",
];
const AZURE: [&str; 4] = ["tenant_id", "client_id", "client_secret", "scope"];
const GOOGLE: [&str; 1] = ["credentials"];

type Settings = BTreeMap<String, String>;

/// Returns the deployment's `Access` with the configured authentication. Error messages never include a value.
pub(super) fn access(
    check: &mut Check<'_>,
    written: Option<Spanned<Tree>>,
    has_api_key: bool,
    upstream: &Uri,
    field: &str,
) -> Arc<Access> {
    let plain = Access::from_url(upstream);
    let Some(written) = written else { return plain };

    let field = format!("{field}.auth");
    let (method, value) = match &written.value {
        Tree::Text(method) => (method.as_str(), &Tree::Nothing),
        Tree::Map(methods) if methods.len() == 1 => (methods[0].0.as_str(), &methods[0].1.value),
        _ => ("", &Tree::Nothing),
    };
    if method == "api_key" && matches!(value, Tree::Nothing) {
        return plain;
    }

    let mut access = Access::clone(&plain);
    match apply(check, method, value, upstream, &field, &mut access) {
        Err(message) => check.problem(written.referenced, field, message),
        Ok(()) if has_api_key => check.problem(written.referenced, field, "conflicts with api_key. Remove one of them"),
        Ok(()) => {}
    }

    Arc::new(access)
}

/// Reports the deployments with `auth: passthrough` that a request could reach with a credential for another origin,
/// or for another deployment's account.
pub(super) fn check_passthrough(check: &mut Check<'_>, all: &[Deployment]) {
    let passing: Vec<&Deployment> = all.iter().filter(|deployment| deployment.access.is_passthrough).collect();
    for to in passing.iter() {
        // A request brings the credential for the origin of its model's first passthrough deployment, if it has one.
        let origin_of = |model: &str| {
            let first = passing.iter().find(|other| other.model == model)?;
            Some(origin(&first.upstream))
        };
        let mut sources =
            all.iter().filter(|other| other.model == to.model || other.failing.fallbacks.contains(&to.model));
        if let Some(from) = sources.find(|from| origin_of(&from.model) != Some(origin(&to.upstream))) {
            let message = format!(
                "`{}` has auth: passthrough, but requests for `{}` bring a credential for another origin. Give it a \
                 key of its own, or another `model` with `upstream_model`",
                to.id, from.model
            );
            check.problem(Location::UNKNOWN, "deployments", message);
        }
    }

    let mut by_target = BTreeMap::new();
    for deployment in passing.iter().filter(|deployment| deployment.access.alias_of.is_none()) {
        let upstream_model = deployment.upstream_model.as_ref().unwrap_or(&deployment.model);
        let target = (&deployment.model, upstream_model, deployment.upstream.path().trim_end_matches('/'));
        if let Some(first) = by_target.insert(target, deployment)
            && first.limit_name() != deployment.limit_name()
        {
            check.warnings.push(format!(
                "{}: `{}` and `{}` have auth: passthrough and the same model, so quotum cannot tell their accounts \
                 apart, and one key can use both limits. Give each its own `api_key`. Or give each its own `model` \
                 with `upstream_model: {upstream_model}`, and set the gateway's base URL for that account to \
                 .../v1/deployments/MODEL.",
                check.place(Location::UNKNOWN),
                first.id,
                deployment.id
            ));
        }
    }
}

/// Returns the value of a header, with `os.environ/NAME` looked up.
pub(super) fn secret(check: &mut Check<'_>, key: &Spanned<Secret>, field: String) -> Option<Secret> {
    let text = key.value.reveal();
    let secret = match text.strip_prefix("os.environ/") {
        Some(_) if check.skip_if_offline(&field, text) => return None,
        Some(variable) => match check.variable(variable) {
            Some(value) => Secret::new(value),
            None => {
                let message = format!("the environment variable {variable} is not set. Set it or name another one");
                check.problem(key.referenced, field, message);
                return None;
            }
        },
        None => key.value.clone(),
    };

    if secret.reveal().is_empty() || HeaderValue::from_str(secret.reveal()).is_err() {
        check.problem(key.referenced, field, "is empty or contains characters that are not allowed in a header");
        return None;
    }
    if let Some(message) = placeholder(secret.reveal()) {
        check.problem(key.referenced, field, message);
        return None;
    }

    Some(secret)
}

/// Adds the deployment's fixed headers.
pub(super) fn with_headers(
    check: &mut Check<'_>,
    mut access: Arc<Access>,
    written: Option<BTreeMap<String, Spanned<Secret>>>,
    field: &str,
) -> Arc<Access> {
    const OWN: [&str; 7] =
        ["host", "content-length", "transfer-encoding", "accept-encoding", "connection", "upgrade", "te"];
    for (name, value) in written.unwrap_or_default() {
        let field = format!("{field}.headers.{}", name.escape_debug());
        let Some(name) = HeaderName::try_from(name).ok().filter(|name| !OWN.contains(&name.as_str())) else {
            check.problem(value.referenced, field, "is not a header name, or is one that quotum must set itself");
            continue;
        };

        if let Some(secret) = secret(check, &value, field)
            && let Ok(mut value) = HeaderValue::from_str(secret.reveal())
        {
            value.set_sensitive(true);
            Arc::make_mut(&mut access).headers.push((name, value));
        }
    }

    access
}

fn apply(
    check: &mut Check<'_>,
    method: &str,
    value: &Tree,
    upstream: &Uri,
    field: &str,
    access: &mut Access,
) -> Result<(), String> {
    let known: &[&str] = match (method, value) {
        ("aws", _) => &AWS,
        ("azure", _) => &AZURE,
        ("google", _) => &GOOGLE,
        ("token_file", Tree::Text(path)) if !path.is_empty() => {
            access.token = Some(TokenSource::File(path.into()));
            return Ok(());
        }
        ("token_file", _) => return Err("needs a path. Write { token_file: /run/token }".into()),
        ("token_command", _) => {
            let problem = "needs a command. Write { token_command: [program, argument] }";
            access.token = Some(TokenSource::command(value).ok_or(problem)?);
            return Ok(());
        }
        ("passthrough", Tree::Nothing) => {
            access.is_passthrough = true;
            return Ok(());
        }
        ("passthrough", Tree::Text(keys)) if keys == "any_key" => {
            access.is_passthrough = true;
            access.takes_any_key = true;
            return Ok(());
        }
        ("passthrough", _) => {
            return Err("has an unknown setting. Write passthrough, or { passthrough: any_key } for a relay".into());
        }
        ("api_key", _) => {
            return Err("api_key takes no settings here. Set the deployment's own api_key field instead".into());
        }
        _ => return Err("is not one of: api_key, aws, azure, google, token_file, token_command, passthrough".into()),
    };

    let mut settings = settings(check, method, value, known)?;
    let Some(env) = check.env else {
        check.skip_if_offline(field, "the pod's identity");
        return Ok(());
    };

    match method {
        "aws" => access.sign_with(aws_credentials(settings, upstream, env)?),
        "azure" => access.token = Some(azure_identity(settings, env)?),
        _ => {
            let credentials = settings.remove("credentials");
            let credentials = credentials.or_else(|| variable(env, &["GOOGLE_APPLICATION_CREDENTIALS"]));
            access.token = Some(TokenSource::Google(credentials.map(Secret::new)));
        }
    }
    Ok(())
}

/// Returns the settings of a method, with each `os.environ/NAME` looked up.
fn settings(check: &Check<'_>, method: &str, value: &Tree, known: &[&str]) -> Result<Settings, String> {
    let names = known.join(", ");
    let entries = match value {
        Tree::Nothing => &[][..],
        Tree::Map(entries) => entries,
        _ => return Err(format!("`{method}` takes a mapping. Its settings are {names}")),
    };

    let mut settings = Settings::new();
    for (name, value) in entries {
        if !known.contains(&name.as_str()) {
            return Err(format!("`{method}` has no setting `{name}`. Its settings are {names}"));
        }

        let text = match &value.value {
            Tree::Nothing => continue,
            Tree::Text(text) if !text.trim().is_empty() => text.trim(),
            _ => return Err(format!("{method}.{name} is empty or not a string. Put its value in quotes")),
        };
        let text = match (text.strip_prefix("os.environ/"), check.env) {
            (Some(_), None) => continue,
            (Some(named), Some(env)) => variable(env, &[named])
                .ok_or_else(|| format!("the environment variable {named} is not set. Set it or name another one"))?,
            (None, _) => match placeholder(text) {
                Some(message) => return Err(format!("{method}.{name} {message}")),
                None => text.to_owned(),
            },
        };

        if name == "role_arn" && !text.starts_with("arn:") {
            return Err("aws.role_arn is not an ARN. Write it like arn:aws:iam::123456789012:role/NAME".into());
        }
        settings.insert(name.clone(), text);
    }

    Ok(settings)
}

fn aws_credentials(mut written: Settings, upstream: &Uri, env: Environment<'_>) -> Result<aws::Credentials, String> {
    let region = written.remove("region").or_else(|| aws::region_in(upstream, "bedrock"));
    let region = region.or_else(|| {
        ["aws-external-anthropic", "sagemaker", "execute-api"]
            .iter()
            .find_map(|service| aws::region_in(upstream, service))
    });
    let region = region.or_else(|| variable(env, &["AWS_REGION", "AWS_DEFAULT_REGION"]));
    let region = region.filter(|region| aws::is_region(region));

    let settings = aws::Settings {
        region: region.ok_or("has no valid AWS region. Write { aws: { region: eu-west-1 } }, or set AWS_REGION")?,
        access_key_id: written.get("access_key_id").cloned(),
        secret_access_key: written.get("secret_access_key").cloned(),
        session_token: written.get("session_token").cloned(),
        role_arn: written.get("role_arn").cloned(),
        session_name: written.get("session_name").cloned(),
        external_id: written.get("external_id").cloned(),
        sts_endpoint: written.get("sts_endpoint").cloned(),
        web_identity_token: None,
    };

    for (name, needed) in [
        ("access_key_id", "secret_access_key"),
        ("secret_access_key", "access_key_id"),
        ("session_token", "access_key_id"),
        ("external_id", "role_arn"),
    ] {
        if written.contains_key(name) && !written.contains_key(needed) {
            return Err(format!("aws.{name} needs aws.{needed}. Write both or neither"));
        }
    }

    let credentials = aws::resolve(&settings, env)?.ok_or(
        "finds no AWS credentials. Give the pod a role with IRSA or Pod Identity, or set AWS_ACCESS_KEY_ID and \
         AWS_SECRET_ACCESS_KEY",
    )?;

    let uses_sts = matches!(&credentials, aws::Credentials::Temporary(identity) if identity.final_role().is_some());
    match ["session_name", "sts_endpoint"].into_iter().find(|name| written.contains_key(*name) && !uses_sts) {
        Some(name) => Err(format!("aws.{name} applies only to a role from STS. Remove it, or set aws.role_arn")),
        None => Ok(credentials),
    }
}

fn azure_identity(mut written: Settings, env: Environment<'_>) -> Result<TokenSource, String> {
    let secret = written.remove("client_secret").or_else(|| variable(env, &["AZURE_CLIENT_SECRET"]));
    let proof = secret.map(|secret| AzureProof::ClientSecret(Secret::new(secret)));
    let proof = proof.or_else(|| azure::federated_token(env).map(AzureProof::FederatedToken)).ok_or(
        "finds neither AZURE_FEDERATED_TOKEN_FILE nor a client secret. Give the pod the label \
         `azure.workload.identity/use: \"true\"`, or set AZURE_CLIENT_SECRET",
    )?;

    let settings = azure::Settings {
        tenant_id: written.remove("tenant_id"),
        client_id: written.remove("client_id"),
        scope: written.remove("scope"),
    };
    azure::resolve(settings, proof, env).map(TokenSource::Azure)
}
