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
use super::settle::Settle;
use crate::layer::dialect::{Call, Dialect, Report, Tally};

/// Reads a response as [`Metered`](crate::layer::Metered) does, and records the result in a [`Receipt`].
pub struct Reader {
    dialect: Arc<dyn Dialect>,
    form: Form,
    receipt: Receipt,
}

/// A response's reported usage and outcome. The default leaves the whole reservation charged.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Receipt {
    streamed: u64,
    tally: Tally,
    lied: bool,
    ending: Option<Ending>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Ending {
    Complete,
    Failed,
    Rejected,
    Unreadable,
}

impl Reader {
    /// Creates a reader for the response to `call`.
    pub fn new(dialect: Arc<dyn Dialect>, call: &Call, status: StatusCode, mut headers: HeaderMap) -> Self {
        let mut receipt = Receipt::default();
        if status == StatusCode::TOO_MANY_REQUESTS {
            receipt.settle_rejected();
        }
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

    /// Returns the receipt for a response that is abandoned before its end.
    ///
    /// Closing a stream stops the upstream. A non-streaming response has already been generated, so it stays charged.
    pub fn abandon(mut self) -> Receipt {
        if matches!(self.form, Form::Stream { .. } | Form::Whole { failed: true, .. }) {
            self.receipt.settle_failed();
        }
        self.receipt
    }
}

impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reader").field("receipt", &self.receipt).finish_non_exhaustive()
    }
}

impl Receipt {
    /// Settles the charge of a request that was sent, according to this receipt.
    pub fn apply(self, mut charge: Charge) {
        charge.start();
        charge.streamed(self.streamed);
        if self.lied {
            charge.told(Report::Lie);
        }
        charge.told(Report::Told(self.tally));
        match self.ending {
            Some(Ending::Complete) => charge.settle(),
            Some(Ending::Failed) => charge.settle_failed(),
            Some(Ending::Rejected) => charge.settle_rejected(),
            Some(Ending::Unreadable) => charge.settle_unreadable(),
            None => {}
        }
    }
}

impl Settle for Receipt {
    fn streamed(&mut self, text_bytes: u64) {
        if !self.is_settled() {
            self.streamed = self.streamed.saturating_add(text_bytes);
        }
    }

    fn record_usage(&mut self, report: Report) {
        match report {
            _ if self.is_settled() => {}
            Report::None => {}
            Report::Told(tally) => self.tally = self.tally.then(tally),
            Report::Lie => (self.tally, self.lied) = (Tally::default(), true),
        }
    }

    fn has_usage(&self) -> bool {
        self.tally.usage().is_some()
    }

    fn is_settled(&self) -> bool {
        self.ending.is_some()
    }

    fn settle(&mut self) {
        self.ending.get_or_insert(Ending::Complete);
    }

    fn settle_failed(&mut self) {
        self.ending.get_or_insert(Ending::Failed);
    }

    fn settle_rejected(&mut self) {
        self.ending.get_or_insert(Ending::Rejected);
    }

    fn settle_unreadable(&mut self) {
        self.ending.get_or_insert(Ending::Unreadable);
    }
}
