//! The flag that selects the pod which a command talks to.

use quotum::pod::commands::client::default_address;

#[derive(Debug, clap::Args)]
pub(crate) struct Target {
    /// URL or host:port of the pod's admin port [default: QUOTUM_ADMIN_LISTEN, or else 127.0.0.1:9090].
    #[arg(long)]
    admin: Option<String>,
}

impl Target {
    pub(crate) fn address(&self) -> String {
        self.admin.clone().unwrap_or_else(default_address)
    }
}
