//! Usage metering for responses that an external HTTP client receives in chunks, possibly in a different process from
//! the one that holds the charge.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use serde::{Deserialize, Serialize};

use super::body::Form;
use super::charge::Charge;
use super::format;
use super::observation::{Ending, Observation};
use super::settle::Settle;
use crate::layer::dialect::{Call, Dialect};

/// Reads a response as [`Metered`](crate::layer::Metered) does, and records the result in a [`Receipt`].
pub struct Reader {
    dialect: Arc<dyn Dialect>,
    form: Form,
    receipt: Receipt,
}

/// A response's usage and ending. The default is that of a request abandoned before its response.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Receipt {
    seen: Observation,
    /// The ending, and what the response had shown by then.
    settled: Option<(Ending, Observation)>,
}

impl Reader {
    /// Creates a reader for the response to `call`.
    pub fn new(dialect: Arc<dyn Dialect>, call: &Call, status: StatusCode, mut headers: HeaderMap) -> Self {
        let mut receipt = Receipt::default();
        let form = format::form(status, &mut headers, &mut receipt, call);
        Self { dialect, form, receipt }
    }

    /// Parses a chunk of the body, and returns the part to forward to the caller.
    pub fn read(&mut self, bytes: Bytes) -> Bytes {
        self.form.read(&mut self.receipt, &*self.dialect, bytes)
    }

    /// Finishes a complete body, and returns any bytes that are still buffered.
    pub fn end(&mut self) -> Bytes {
        self.form.ended(&mut self.receipt, &*self.dialect)
    }

    /// Returns the receipt as soon as the rest of the body cannot change it.
    pub fn settled(&self) -> Option<Receipt> {
        self.receipt.is_settled().then_some(self.receipt)
    }

    /// Records that the upstream broke the response off.
    pub fn broke(&mut self) {
        self.form.broke(&mut self.receipt, &*self.dialect);
    }

    /// Returns the receipt. A response that has not ended counts as abandoned.
    pub fn abandon(self) -> Receipt {
        self.receipt
    }
}

impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reader").field("receipt", &self.receipt).finish_non_exhaustive()
    }
}

impl Receipt {
    /// Returns the receipt of a request whose connection failed before the response.
    pub fn lost() -> Self {
        let mut receipt = Self::default();
        receipt.seen.responded(None);
        receipt.finish(Ending::Failed);
        receipt
    }

    /// Settles the charge of a request that was sent, according to this receipt.
    pub fn apply(self, mut charge: Charge) {
        charge.start();
        let (ending, seen) = self.settled.unwrap_or((Ending::Abandoned, self.seen));
        *charge.observation() = seen;
        charge.finish(ending);
    }
}

impl Settle for Receipt {
    fn observation(&mut self) -> &mut Observation {
        &mut self.seen
    }

    fn finish(&mut self, ending: Ending) {
        self.settled.get_or_insert((ending, self.seen));
    }

    fn is_settled(&self) -> bool {
        self.settled.is_some()
    }
}
