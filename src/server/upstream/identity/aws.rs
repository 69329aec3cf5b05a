//! Temporary AWS keys from STS or a container credentials endpoint.

use std::time::Duration;

use axum::http::{HeaderValue, StatusCode, Uri, header};
use jiff::Timestamp;

use super::credential::{Credential, Fetched, read_secret, time_until};
use super::endpoint::{self, Reply};
use crate::config::model::identity::{AwsIdentity, AwsRole, AwsSource, SecretSource};
use crate::config::{AwsKeys, Secret};
use crate::server::upstream::client::Client;
use crate::server::upstream::sigv4;

const STS_VERSION: &str = "2011-06-15";

struct Session {
    keys: AwsKeys,
    /// How much longer the keys are valid.
    lifetime: Option<Duration>,
}

pub(super) async fn fetch(identity: &AwsIdentity, client: &Client) -> Result<Fetched, String> {
    let exchange = Exchange { identity, client };
    let mut session = match &identity.source {
        AwsSource::Keys(keys) => Session { keys: keys.clone(), lifetime: None },
        AwsSource::WebIdentity { role, token } => exchange.web_identity(role, token).await?,
        AwsSource::Container { endpoint, token } => exchange.container(endpoint, token.as_ref()).await?,
    };
    if let Some(role) = &identity.role {
        session = exchange.assume(role, session).await?;
    }

    Ok(Fetched { credential: Credential::Aws(session.keys), lifetime: session.lifetime })
}

struct Exchange<'a> {
    identity: &'a AwsIdentity,
    client: &'a Client,
}

impl Exchange<'_> {
    async fn web_identity(&self, role: &AwsRole, token: &SecretSource) -> Result<Session, String> {
        const ACTION: &str = "AssumeRoleWithWebIdentity";
        let token = read_secret(token).await?;
        let fields = [("RoleArn", &*role.arn), ("RoleSessionName", &role.session_name), ("WebIdentityToken", &token)];
        self.sts_session(ACTION, &self.sts(ACTION, &fields, None).await?)
    }

    async fn assume(&self, role: &AwsRole, caller: Session) -> Result<Session, String> {
        const ACTION: &str = "AssumeRole";
        let mut fields = vec![("RoleArn", &*role.arn), ("RoleSessionName", &role.session_name)];
        fields.extend(role.external_id.as_ref().map(|id| ("ExternalId", id.reveal())));
        let reply = self.sts(ACTION, &fields, Some(&caller.keys)).await?;

        // A role usually may not assume itself. Like LiteLLM, keep the keys if they already belong to the role.
        if reply.status == StatusCode::FORBIDDEN
            && let Ok(own) = self.sts("GetCallerIdentity", &[], Some(&caller.keys)).await
            && element(&own, "Arn").is_some_and(|own| is_session_of(&own, &role.arn))
        {
            return Ok(caller);
        }

        self.sts_session(ACTION, &reply)
    }

    async fn sts(&self, action: &str, fields: &[(&str, &str)], keys: Option<&AwsKeys>) -> Result<Reply, String> {
        let fields = [&[("Action", action), ("Version", STS_VERSION)], fields].concat();
        let mut request = endpoint::form(self.identity.sts_endpoint.clone(), &fields);
        if let Some(keys) = keys {
            let keys = AwsKeys { region: self.identity.sts_region.clone(), ..keys.clone() };
            let digest = sigv4::digest_of(std::iter::once(request.body().clone())).await;
            sigv4::sign_for("sts", &mut request, &digest, &keys, Timestamp::now())
                .ok_or("the AWS keys are not valid header values")?;
        }

        endpoint::send(self.client, request).await.map_err(|why| format!("{action}: {why}"))
    }

    fn sts_session(&self, action: &str, reply: &Reply) -> Result<Session, String> {
        self.session(reply, "SessionToken", |name| element(reply, name))
            .ok_or_else(|| format!("{action}: {}", reply.error(element(reply, "Code").as_deref())))
    }

    async fn container(&self, uri: &Uri, token: Option<&SecretSource>) -> Result<Session, String> {
        let mut request = endpoint::get(uri.clone());
        request.headers_mut().insert(header::ACCEPT, HeaderValue::from_static("application/json"));
        if let Some(token) = token {
            let token = HeaderValue::from_str(&read_secret(token).await?);
            let mut token = token.map_err(|_| "the authorization token is not a valid header value")?;
            token.set_sensitive(true);
            request.headers_mut().insert(header::AUTHORIZATION, token);
        }

        let reply = endpoint::send(self.client, request).await?;
        let json = reply.json();
        self.session(&reply, "Token", |name| json[name].as_str().map(str::to_owned)).ok_or_else(|| {
            // The EKS agent reports errors as plain text that names the exception.
            let text = String::from_utf8_lossy(&reply.body);
            let exception = text.split(|c: char| !c.is_ascii_alphabetic()).find(|word| word.ends_with("Exception"));
            reply.error(json["Code"].as_str().or(json["code"].as_str()).or(exception))
        })
    }

    fn session(&self, reply: &Reply, token_field: &str, field: impl Fn(&str) -> Option<String>) -> Option<Session> {
        let field = |name: &str| field(name).filter(|value| !value.is_empty() && HeaderValue::from_str(value).is_ok());

        let keys = AwsKeys {
            id: field("AccessKeyId")?,
            secret: Secret::new(field("SecretAccessKey")?),
            session: field(token_field).map(Secret::new),
            region: self.identity.region.clone(),
        };

        let lifetime = time_until(field("Expiration")?.parse().ok()?);
        reply.status.is_success().then_some(Session { keys, lifetime: Some(lifetime) })
    }
}

/// Returns the text of the first XML element with this name.
fn element(reply: &Reply, name: &str) -> Option<String> {
    let document = roxmltree::Document::parse(str::from_utf8(&reply.body).ok()?).ok()?;
    let element = document.descendants().find(|node| node.tag_name().name() == name)?;
    Some(element.text()?.trim().to_owned())
}

/// Returns whether `arn:aws:sts::ACCOUNT:assumed-role/NAME/SESSION` belongs to `arn:aws:iam::ACCOUNT:role/PATH/NAME`.
fn is_session_of(session: &str, role: &str) -> bool {
    let Some((account, path)) = role.split_once(":role/") else { return false };
    let name = path.rsplit('/').next().unwrap_or(path);
    session.starts_with(&format!("{}:assumed-role/{name}/", account.replacen(":iam:", ":sts:", 1)))
}
