//! The charge of a background response, as a `background-*.json` file stores it for the next process.

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::background::{Background, CallerTokens};
use super::charged_window::{Account, ChargedWindow};
use super::settlement::{Cost, Settlement};
use crate::layer::estimate::meter::Meter;
use crate::layer::price::list::PriceList;
use crate::layer::price::quote::StoredQuote;
use crate::limiter::StoredAccount;
use crate::{Claim, Limiter, Timestamp, Unit, Usd};

/// The units that a window's `unit` is an index into. The first is dollars.
const UNITS: [Option<Unit>; 4] = [None, Some(Unit::Tokens), Some(Unit::InputTokens), Some(Unit::OutputTokens)];

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredBackground {
    pub(crate) id: String,
    created_unix_ms: u64,
    quote: Option<StoredQuote>,
    /// The charge in each of [`UNITS`], with dollars in millionths.
    charged: [u64; UNITS.len()],
    min_tokens: u64,
    windows: Vec<StoredWindow>,
}

#[derive(Debug, Serialize, Deserialize)]
struct StoredWindow {
    account: StoredAccount,
    unit: usize,
    max_charged: u64,
}

impl StoredBackground {
    /// Returns `None` if none of the response's windows outlasts a restart.
    pub(crate) fn of(background: &Background, now: Timestamp) -> Option<Self> {
        let stored = |ChargedWindow { account, unit, max_charged }: &ChargedWindow| {
            let account = match account {
                Account::Caller(caller, start) => StoredAccount::of(caller, *start)?,
                Account::Stored(_, account) => *account,
            };
            Some(StoredWindow {
                account,
                unit: UNITS.iter().position(|known| known == unit)?,
                max_charged: *max_charged,
            })
        };
        let windows: Vec<_> = background.windows.iter().filter_map(stored).collect();

        let dollars = background.settlement.cost.unwrap_or_default().total;
        (!windows.is_empty()).then(|| Self {
            id: background.id.clone(),
            created_unix_ms: now.minus(background.age()).unix_ms(),
            quote: background.quote.as_ref().map(StoredQuote::of),
            charged: UNITS.map(|unit| unit.map_or(dollars.micros(), |unit| background.caller.charged.amount(unit))),
            min_tokens: background.caller.min,
            windows,
        })
    }

    /// Returns the charge, with the deployment's current settings. Without a price, its dollars stay as they are.
    pub(crate) fn restore(
        self,
        limiter: &Limiter,
        meter: &Meter,
        prices_of: impl FnOnce(&str) -> Option<PriceList>,
    ) -> Background {
        let restored = |StoredWindow { account, unit, max_charged }| {
            Some(ChargedWindow {
                account: Account::Stored(limiter.clone(), account),
                unit: *UNITS.get(unit)?,
                max_charged,
            })
        };
        let [micros, tokens, input, output] = self.charged;
        let charged = Claim::prompt_and_output(input, output).with(Unit::Tokens, tokens);

        Background {
            id: self.id,
            quote: self.quote.and_then(|quote| quote.restore(prices_of)),
            budgets: Vec::new(),
            windows: self.windows.into_iter().filter_map(restored).collect(),
            caller: CallerTokens { charged, min: self.min_tokens },
            metering: meter.callers_terms(),
            settlement: Settlement {
                cost: Some(Cost { total: Usd::from_micros(micros), caller: None }),
                ..Settlement::default()
            },
            began: (Instant::now(), limiter.now().since(Timestamp::from_unix_ms(self.created_unix_ms))),
        }
    }
}
