//! Cloud identities: which credential exchange a deployment uses, chosen from its settings and the environment.
//!
//! Both file formats resolve their settings here. Nothing here opens a file or a connection, and no message repeats a
//! value, because it may be a secret in the wrong field.

pub(crate) mod aws;
pub(crate) mod azure;
pub(crate) mod input;

pub use aws::{AwsIdentity, AwsKeys, AwsRole, AwsSource};
pub use azure::{AzureIdentity, AzureProof};
pub use input::SecretSource;
