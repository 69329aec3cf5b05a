//! Settings for peer discovery through the Kubernetes API, derived from the pod's environment and service account.

use super::Environment;
use super::file::{self, FileError};
use crate::cluster::Seeds;

/// Directory in which Kubernetes mounts the service account's token, the API server's CA certificate and the namespace.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// Where to list the fleet's pods in the Kubernetes API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pods {
    /// Their label selector.
    pub selector: String,
    /// The namespace that this pod is in.
    pub namespace: String,
    /// The API server's URL.
    pub api: String,
    /// The name of the container that runs quotum.
    pub container: Option<String>,
}

/// Failure to determine the API server's address or the pod's namespace.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApiServerError {
    /// This process is not running in Kubernetes.
    #[error(
        "KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT are not set, so this process is in no pod of Kubernetes. Unset this setting outside a cluster"
    )]
    NotInKubernetes,
    /// The file that names the pod's namespace cannot be read.
    #[error(transparent)]
    Namespace(#[from] FileError),
}

/// Checks that `selector` looks like a label selector. `app` is the application name for the example in the error.
///
/// # Errors
/// If it does not.
pub fn check_selector(selector: &str, app: &str) -> Result<(), String> {
    let are_labels =
        selector.split(',').all(|label| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_graphic()));
    if are_labels && selector.contains(['=', '(']) {
        return Ok(());
    }
    Err(format!("found no label selector in `{selector}`. Write one like app.kubernetes.io/name={app}"))
}

impl Pods {
    /// Finds the API server and the namespace in which to list the pods that match `selector`.
    ///
    /// # Errors
    /// If this process is not running in Kubernetes, or its namespace cannot be read.
    pub fn find(selector: String, env: Environment<'_>) -> Result<Self, ApiServerError> {
        let (Some(host), Some(port)) = (env("KUBERNETES_SERVICE_HOST"), env("KUBERNETES_SERVICE_PORT")) else {
            return Err(ApiServerError::NotInKubernetes);
        };

        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let container = env("QUOTUM_CONTAINER");
        let namespace = match env("QUOTUM_NAMESPACE") {
            Some(namespace) => namespace,
            None => {
                let path = format!("{SERVICE_ACCOUNT}/namespace");
                file::text(path.as_ref(), file::read(path.as_ref())?)?.trim().to_owned()
            }
        };

        Ok(Self { selector, namespace, api: format!("https://{host}:{port}"), container })
    }

    /// Returns seeds that discover peers through the API server, and also through the headless Service `host` if given.
    /// `port` is the gossip port of every pod.
    ///
    /// # Errors
    /// If the API client cannot be created.
    #[cfg(feature = "kube")]
    pub fn seeds(&self, host: Option<&str>, port: u16) -> Result<Seeds, String> {
        use std::sync::Arc;

        use crate::cluster::UdpNet;
        use crate::cluster::discovery::kube::{Kube, KubeConfig};

        let config = KubeConfig {
            api: self.api.clone(),
            namespace: self.namespace.clone(),
            selector: self.selector.clone(),
            token_file: Some(format!("{SERVICE_ACCOUNT}/token").into()),
            ca_file: Some(format!("{SERVICE_ACCOUNT}/ca.crt").into()),
        };

        let kube = match host {
            Some(host) => Kube::new(Arc::new(UdpNet), host, port, config),
            None => Kube::by_labels(port, config),
        };
        Ok(Seeds::By(Arc::new(kube?.in_container(self.container.clone()))))
    }

    /// Stand-in for builds without the `kube` feature.
    ///
    /// # Errors
    /// Always.
    #[cfg(not(feature = "kube"))]
    pub fn seeds(&self, _host: Option<&str>, _port: u16) -> Result<Seeds, String> {
        Err("this quotum was built without the feature `kube`".to_owned())
    }
}
