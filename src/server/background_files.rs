//! Passes running background responses to the next process, in files of the state directory (docs/decisions/0089).
//!
//! Invariants: a file has no credential and no caller's name. Its responses are continued only by the process that
//! redeems its voucher, so no copy of it can refund them again.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::proxy::Proxy;
use super::records::pending::{Entry, MAX_WAIT};
use super::upstream::poll::{Endpoint, Poller};
use crate::Limiter;
use crate::layer::parts::{Outcome, Settlement, StoredBackground};
use crate::limiter::Voucher;

const VERSION: u32 = 1;
const PREFIX: &str = "background-";

/// The time between two tries to redeem a voucher.
const RETRY: Duration = Duration::from_millis(250);

#[derive(Serialize, Deserialize)]
struct File {
    version: u32,
    voucher: Voucher,
    responses: Vec<Response>,
}

#[derive(Serialize, Deserialize)]
struct Response {
    endpoint: Endpoint,
    charge: StoredBackground,
}

/// Stores those of a stopping pod's responses that another process can poll.
pub(super) fn store(folder: &Path, limiter: &Limiter, running: &mut [Entry]) {
    let storable = running.iter_mut().filter_map(|entry| {
        let endpoint = entry.poller.as_ref()?.storable()?.clone();
        Some((Response { endpoint, charge: StoredBackground::of(&entry.background, limiter.now())? }, entry))
    });
    let (responses, entries): (Vec<_>, Vec<_>) = storable.unzip();
    if responses.is_empty() {
        return;
    }

    let id = limiter.status().replica.bits();
    let path = folder.join(format!("{PREFIX}{id:032x}.json"));
    match write(&path, &File { version: VERSION, voucher: Voucher::issue(limiter, id, MAX_WAIT), responses }) {
        Ok(()) => {
            for entry in entries {
                entry.is_stored = true;
            }
        }
        Err(error) => discard(&path, &format!("it cannot be written: {error}")),
    }
}

fn write(path: &Path, contents: &File) -> io::Result<()> {
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(&serde_json::to_vec(contents)?)?;
    file.sync_all()
}

fn read(path: &Path) -> io::Result<File> {
    let file: File = serde_json::from_slice(&fs::read(path)?)?;
    if file.version == VERSION { Ok(file) } else { Err(io::Error::other("it is from a later release")) }
}

/// Continues the responses that earlier processes have stored. If it is cancelled, it leaves the files that it has not
/// yet taken to the next process.
pub(super) async fn resume(folder: PathBuf, limiter: Limiter, proxy: Arc<Proxy>) {
    let is_ours = |name: &str| name.starts_with(PREFIX) && name.ends_with(".json");
    let files = fs::read_dir(folder).into_iter().flatten().flatten();
    let paths = files.filter(|file| file.file_name().to_str().is_some_and(is_ours)).map(|file| file.path());
    for path in paths.filter(|path| path.is_file()).collect::<Vec<_>>() {
        match read(&path) {
            Ok(file) if redeem(file.voucher, &limiter).await => {
                let _ = fs::remove_file(&path);
                for response in file.responses {
                    resume_one(response, &limiter, &proxy);
                }
            }
            Ok(_) => {
                discard(&path, "it has been used before, is over an hour old, or does not belong to the fleet's usage")
            }
            Err(error) => discard(&path, &format!("it cannot be read: {error}")),
        }
    }
}

async fn redeem(voucher: Voucher, limiter: &Limiter) -> bool {
    loop {
        match voucher.redeem(limiter).await {
            Some(is_redeemed) => return is_redeemed,
            None => tokio::time::sleep(RETRY).await,
        }
    }
}

fn discard(path: &Path, why: &str) {
    tracing::warn!(
        event = "background_discarded",
        "the responses in {} are not continued, because {why}. Those that were logged as \
         background_stored and not as background_settled keep their bounds",
        path.display()
    );
    let _ = fs::remove_file(path);
}

fn resume_one(Response { endpoint, charge }: Response, limiter: &Limiter, proxy: &Proxy) {
    let response = charge.id.clone();
    let report = move |Settlement { outcome, tokens, cost, .. }| {
        if outcome == Outcome::default() {
            return;
        }
        let cost_usd = cost.unwrap_or_default().total.dollars();
        let input_tokens = tokens.input;
        let output_tokens = tokens.output;
        tracing::info!(
            event = "background_settled",
            response,
            cost_usd,
            input_tokens,
            output_tokens,
            "settled a background response of an earlier process"
        );
    };

    let models = proxy.models();
    let Some(backend) = models.all().find(|backend| backend.configured.id == endpoint.deployment) else {
        let response = charge.id;
        let deployment = endpoint.deployment;
        return tracing::warn!(
            event = "background_discarded",
            response,
            deployment,
            "a background response keeps its charge, because its deployment was removed"
        );
    };

    let prices_of = |model: &str| backend.configured.dollars.prices(|| model.to_owned());
    let background = charge.restore(limiter, &backend.limits.meter, prices_of);
    proxy.recorder.pending.insert(background, Some(Arc::new(Poller::at(&backend.upstream, endpoint))), report);
}

#[test]
fn version_1_is_read_and_written_unchanged() {
    let path = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/process/records/background-version-1.json"));
    assert_eq!(serde_json::to_string(&read(path).unwrap()).unwrap(), fs::read_to_string(path).unwrap().trim());
}
