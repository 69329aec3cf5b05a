//! Reloading of the callers file.
//!
//! Invariant: a rejected file changes nothing, except that it revokes the keys that it no longer lists.

use std::cell::RefCell;
use std::path::PathBuf;
use std::sync::Arc;

use super::auth::callers::Callers;
use crate::config::model::secret_files::{self, FileError};
use crate::config::{self, Config, STATE_DIR};
use crate::pod::reread::Reread;
use crate::pod::storage::Unstored;

/// Returns a watcher that applies a changed callers file, and logs its new warnings.
pub(super) fn watch(config: &Config, path: PathBuf, callers: Arc<Callers>) -> Reread {
    // Warnings about the file at startup were already logged with the configuration's warnings.
    let of_models = config.proxy.callers.model_warnings(&path, config.deployments.iter().map(Arc::as_ref));
    let file = RefCell::new(CallersFile {
        warnings: [config.proxy.callers.warnings(&path), of_models].concat(),
        accepted: config.proxy.callers.clone(),
        unstored: config.unstored,
        path: path.clone(),
        callers: callers.clone(),
    });

    Reread::of(
        "callers file",
        // A file that was rejected for a missing price is tried again when that price has been added.
        move || {
            let deployments = callers.deployments();
            let bytes = secret_files::read(&path)?;
            let may_have_budgets = bytes.windows(3).any(|word| word.eq_ignore_ascii_case(b"usd"));
            let unpriced = deployments.iter().filter(|deployment| may_have_budgets && deployment.dollars.lacks_price());
            Ok((bytes, Vec::from_iter(unpriced.map(|deployment| deployment.id.clone()))))
        },
        move |(bytes, _)| {
            let mut file = file.borrow_mut();
            file.apply(&bytes).inspect_err(|_| file.revoke_unlisted(bytes))
        },
    )
}

struct CallersFile {
    path: PathBuf,
    callers: Arc<Callers>,
    unstored: Option<Unstored>,
    /// The last valid contents, and their warnings.
    accepted: config::callers::Callers,
    warnings: Vec<String>,
}

impl CallersFile {
    fn apply(&mut self, bytes: &[u8]) -> Result<(), FileError> {
        let path = &self.path;
        let new = config::read_callers(path, bytes)?;

        if let Some(unstored) = self.unstored
            && new.enforces_budgets()
        {
            return Err(FileError::unusable(path, unstored.explain(STATE_DIR) + ". That takes a restart"));
        }

        let deployments = self.callers.deployments();
        let is_limited = new.budgets_apply(deployments.iter().map(Arc::as_ref));
        let unpriced = deployments.iter().find(|deployment| deployment.dollars.lacks_price() && is_limited(deployment));
        if let Some(unpriced) = unpriced {
            let why = format!(
                "has a dollar limit, but the deployment `{}` has no price. Give it a `price`, or set prices_file",
                unpriced.id
            );
            return Err(FileError::unusable(path, why));
        }

        self.callers.replace(&new).map_err(|error| FileError::unusable(path, error.to_string()))?;

        let warnings = [new.warnings(path), new.model_warnings(path, deployments.iter().map(Arc::as_ref))].concat();
        for warning in warnings.iter().filter(|warning| !self.warnings.contains(warning)) {
            tracing::warn!(event = "config_remark", "{warning}");
        }
        self.warnings = warnings;
        self.accepted = new;
        Ok(())
    }

    /// Applies the last valid contents again, without the keys that a rejected file no longer lists.
    fn revoke_unlisted(&self, bytes: Vec<u8>) {
        let text = secret_files::text(&self.path, bytes).unwrap_or_default();
        let Some(listed) = config::callers::listed_keys(&text) else { return };

        let mut rest = self.accepted.clone();
        rest.keys.retain(|hash, _| listed.contains(hash));
        let revoked = self.accepted.keys.len() - rest.keys.len();

        if self.callers.replace(&rest).is_ok() && revoked > 0 {
            tracing::warn!(
                event = "keys_revoked",
                revoked,
                "the callers file is rejected, but the keys that it no longer lists have stopped working"
            );
        }
    }
}
