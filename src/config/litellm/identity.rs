//! Cloud identity settings of a LiteLLM entry, in LiteLLM's order of precedence.

use super::section::describe_ignored;
use super::section::{json_of, text_of};
use super::{Entry, Reader};
use crate::config::model::identity::input::variable;
use crate::config::model::identity::{AzureProof, SecretSource, aws, azure};
use crate::config::yaml::tree::Tree;
use crate::config::{Access, Secret, TokenSource};

/// The parameters that are read only if the entry uses an identity of that cloud.
const AWS: [&str; 5] =
    ["aws_role_name", "aws_session_name", "aws_external_id", "aws_web_identity_token", "aws_sts_endpoint"];
const AZURE: [&str; 4] = ["tenant_id", "client_id", "client_secret", "azure_scope"];
const GOOGLE: [&str; 2] = ["vertex_credentials", "vertex_ai_credentials"];

/// The values of `AZURE_CREDENTIAL` with which LiteLLM uses workload identity.
const WORKLOAD_CREDENTIALS: [&str; 3] =
    ["DefaultAzureCredential", "WorkloadIdentityCredential", "DeploymentIdentityCredential"];

pub(super) const AZURE_ADVICE: &str = "For workload identity, set `litellm_settings: { enable_azure_ad_token_refresh: \
     true }` and give the pod the label `azure.workload.identity/use: \"true\"`";

pub(super) fn is_param(name: &str) -> bool {
    AWS.iter().chain(&AZURE).chain(&GOOGLE).any(|known| *known == name)
}

impl<'a> Reader<'a> {
    /// Reports the entry's identity parameters that had no effect as ignored settings.
    pub(super) fn note_unused_identity(&mut self, entry: &Entry<'a>, access: &Access) {
        let is_used = |name: &str| match &access.token {
            Some(TokenSource::Aws(identity)) if name == "aws_external_id" => identity.role.is_some(),
            Some(TokenSource::Aws(_)) => AWS.contains(&name),
            Some(TokenSource::Azure(_)) => AZURE.contains(&name),
            Some(TokenSource::Google(_)) => GOOGLE.contains(&name),
            // Offline, the variables that select an identity are not known.
            _ => self.is_offline && entry.param("api_key").is_none(),
        };

        let names = entry.params.entries().chain(entry.defaults.entries()).map(|(name, _)| name);
        let unused: Vec<&str> = names.filter(|name| is_param(name) && !is_used(name)).collect();
        self.ignored.extend(unused.into_iter().map(|name| describe_ignored("litellm_params", name)));
    }

    /// Returns a parameter, or else the variable `fallback`. An unset `os.environ/NAME` skips only this entry.
    fn identity_param(&mut self, entry: &Entry<'a>, name: &str, fallback: &str) -> Result<Option<String>, String> {
        let Some(written) = entry.param(name) else { return Ok(variable(self.env, &[fallback])) };
        let text = text_of(&written.value).ok_or_else(|| format!("its {name} is not a string"))?;

        let Some(named) = text.strip_prefix("os.environ/") else { return Ok(Some(text.trim().to_owned())) };
        match variable(self.env, &[named]) {
            None if self.is_offline => {
                self.read.unchecked.push(format!("{} ({text})", entry.field(&format!(".litellm_params.{name}"))));
                Ok(None)
            }
            None => Err(format!("its {name} is in the environment variable {named}, which is not set")),
            value => Ok(value),
        }
    }

    /// Returns the AWS credentials that sign an entry's requests, or `None` if an offline check cannot determine them.
    pub(super) fn aws_credentials(
        &mut self,
        entry: &Entry<'a>,
        region: String,
    ) -> Result<Option<aws::Credentials>, String> {
        let access_key_id = self.param_text(entry, "aws_access_key_id");
        let secret_access_key = self.param_text(entry, "aws_secret_access_key");
        let session_token = self.param_text(entry, "aws_session_token");
        let mut settings =
            aws::Settings { access_key_id, secret_access_key, session_token, region, ..aws::Settings::default() };

        settings.role_arn = self.identity_param(entry, "aws_role_name", "AWS_ROLE_NAME")?;
        if settings.role_arn.as_ref().is_some_and(|arn| !arn.starts_with("arn:")) {
            return Err(
                "signs in to AWS with its `aws_role_name` or AWS_ROLE_NAME, which is not an ARN. Write it like \
                        arn:aws:iam::123456789012:role/NAME"
                    .into(),
            );
        }

        let has_role = settings.role_arn.is_some() || entry.param("aws_role_name").is_some();
        if !has_role && self.identity_param(entry, "aws_profile_name", "AWS_PROFILE_NAME")?.is_some() {
            return Err(
                "has `aws_profile_name` or AWS_PROFILE_NAME, but AWS profiles are not supported. Remove it, and \
                        use access keys, `aws_role_name` or the pod's identity"
                    .into(),
            );
        }

        let token = self.identity_param(entry, "aws_web_identity_token", "AWS_WEB_IDENTITY_TOKEN")?;
        // Plain access keys need no STS, so a mistake in its settings must not exclude the entry.
        if !has_role
            && token.is_none()
            && let Some(keys @ aws::Credentials::Static(_)) = aws::resolve(&settings, self.env).ok().flatten()
        {
            return Ok(Some(keys));
        }

        settings.session_name = self.identity_param(entry, "aws_session_name", "AWS_SESSION_NAME")?;
        settings.external_id = self.identity_param(entry, "aws_external_id", "AWS_EXTERNAL_ID")?;
        settings.sts_endpoint = self.identity_param(entry, "aws_sts_endpoint", "AWS_STS_ENDPOINT")?;
        if let Some(token) = token {
            settings.web_identity_token = self.oidc_token(&token, "aws_web_identity_token")?;
            if self.is_offline {
                return Ok(None);
            }
            if settings.role_arn.is_none() || settings.session_name.is_none() {
                return Err(
                    "has `aws_web_identity_token` or AWS_WEB_IDENTITY_TOKEN, which LiteLLM uses only with a role \
                            and a session name. Write `aws_role_name` and `aws_session_name`"
                        .into(),
                );
            }
        }

        match aws::resolve(&settings, self.env)? {
            None if !self.is_offline => {
                Err("has no key. Add aws_access_key_id and aws_secret_access_key (or set AWS_ACCESS_KEY_ID and \
                 AWS_SECRET_ACCESS_KEY), or set AWS_BEARER_TOKEN_BEDROCK. On EKS, give the pod a role with IRSA \
                 or Pod Identity"
                    .into())
            }
            credentials => Ok(credentials),
        }
    }

    /// Returns the Entra ID identity of an Azure entry without a key. `oidc` is its `azure_ad_token`, if it has one.
    pub(super) fn azure_identity(
        &mut self,
        entry: &Entry<'a>,
        oidc: Option<&str>,
    ) -> Result<Option<TokenSource>, String> {
        let settings = azure::Settings {
            tenant_id: self.identity_param(entry, "tenant_id", "AZURE_TENANT_ID")?,
            client_id: self.identity_param(entry, "client_id", "AZURE_CLIENT_ID")?,
            scope: self.identity_param(entry, "azure_scope", "AZURE_SCOPE")?,
        };
        let secret = self.identity_param(entry, "client_secret", "AZURE_CLIENT_SECRET")?;
        let has_client = settings.tenant_id.is_some() && settings.client_id.is_some();
        let uses_secret = has_client || entry.param("client_secret").is_some();
        let secret = if uses_secret { secret } else { None };

        let proof = match (oidc, secret) {
            (Some(oidc), _) => self.oidc_token(oidc, "azure_ad_token")?.map(AzureProof::FederatedToken),
            (None, Some(secret)) => Some(AzureProof::ClientSecret(Secret::new(secret))),
            (None, None) if entry.param("azure_username").is_some() => {
                return Err(
                    "signs in with Entra ID by user name and password, which is not supported. Use an api_key, \
                            a client_secret or workload identity"
                        .into(),
                );
            }
            (None, None) => self.azure_workload_token()?.map(AzureProof::FederatedToken),
        };

        match proof.map(|proof| azure::resolve(settings, proof, self.env)) {
            Some(Err(_)) if self.is_offline => Ok(None),
            identity => Ok(identity.transpose()?.map(TokenSource::Azure)),
        }
    }

    /// Returns the pod's federated token if the file enables its use.
    fn azure_workload_token(&self) -> Result<Option<SecretSource>, String> {
        let is_enabled = self.file.map("litellm_settings").any("enable_azure_ad_token_refresh");
        if !is_enabled.is_some_and(|flag| matches!(flag.value, Tree::Flag(true))) {
            return Ok(None);
        }

        let token = azure::federated_token(self.env);
        let kind = variable(self.env, &["AZURE_CREDENTIAL"]);
        if token.is_some() && kind.is_some_and(|kind| !WORKLOAD_CREDENTIALS.contains(&kind.as_str())) {
            return Err(
                "AZURE_CREDENTIAL selects a credential that is not supported. Unset it to use workload identity".into(),
            );
        }
        Ok(token)
    }

    /// Resolves one of LiteLLM's `oidc/PROVIDER/ARGUMENT` references. Returns `None` only offline.
    fn oidc_token(&self, reference: &str, field: &str) -> Result<Option<SecretSource>, String> {
        let value = |name: &str| match variable(self.env, &[name]) {
            None if !self.is_offline => Err(format!("its {field} needs the variable {name}, which is not set")),
            value => Ok(value),
        };
        let file = |path: String| SecretSource::File(path.into());

        match reference.strip_prefix("oidc/").and_then(|rest| rest.split_once('/')) {
            Some(("file", path)) => Ok(Some(file(path.to_owned()))),
            Some(("env_path", name)) => Ok(value(name)?.map(file)),
            Some(("azure", _)) => Ok(value("AZURE_FEDERATED_TOKEN_FILE")?.map(file)),
            Some(("env", name)) => Ok(value(name)?.map(|token| SecretSource::Value(Secret::new(token)))),
            _ => Err(format!(
                "its {field} is not a supported token source. Write oidc/file/PATH, oidc/env_path/VARIABLE, \
                 oidc/env/VARIABLE or oidc/azure/AUDIENCE"
            )),
        }
    }

    /// Returns the Google credentials of a Vertex entry.
    pub(super) fn google(&mut self, entry: &Entry<'a>, provider: &str) -> Option<TokenSource> {
        if !provider.starts_with("vertex_ai") {
            return None;
        }

        let settings = self.file.map("litellm_settings");
        let written = GOOGLE.iter().find_map(|name| entry.param(name)).or_else(|| settings.get(GOOGLE[0]));
        let written = match written.map(|written| &written.value) {
            Some(json @ Tree::Map(_)) => Some(json_of(json).to_string()),
            _ => self.text(written, &entry.field(".litellm_params.vertex_credentials")),
        };

        let credentials =
            written.or_else(|| self.variable(&["VERTEXAI_CREDENTIALS", "GOOGLE_APPLICATION_CREDENTIALS"]));
        Some(TokenSource::Google(credentials.map(Secret::new)))
    }
}
