//! The definition of a budget: an amount of dollars per window.

use std::fmt;
use std::time::Duration;

use crate::quota::{Quota, QuotaError, Unit, Usd, WindowKind, WindowLength, Zone};

/// An amount of dollars per window, such as $200 per month. Enforce it with
/// [`Limiter::budgets`](crate::Limiter::budgets).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Budget(Quota);

impl Budget {
    /// The maximum amount, about $2.2 million.
    pub const MAX_AMOUNT: Usd = Usd::from_micros(Quota::MAX_AMOUNT);

    /// Starts building a budget from a number of dollars, such as `200` or `0.5`.
    ///
    /// # Panics
    /// Panics if [`Usd::from_dollars`] rejects the number. Use [`Budget::new`] for unchecked input.
    pub fn usd(dollars: impl Into<f64>) -> BudgetAmount {
        Self::of(Usd::from_dollars(dollars.into()).expect("a budget must be a positive number of dollars"))
    }

    /// Starts building a budget from an exact amount.
    pub const fn of(amount: Usd) -> BudgetAmount {
        BudgetAmount(amount)
    }

    /// Creates a budget from unchecked input. For a calendar kind, `window` is [`WindowKind::nominal_length`]. The
    /// burst of a bucket is in millionths of a dollar.
    ///
    /// # Errors
    /// Returns an error if the amount is zero or too large, or if the window is invalid or lasts a minute or less.
    pub fn new(amount: Usd, window: Duration, kind: WindowKind) -> Result<Self, BudgetError> {
        Self::from_quota(Quota::new(Unit::Tokens, amount.micros(), window)?.of_kind(kind)?)
    }

    /// Creates a budget from a quota whose amount and burst are in millionths of a dollar. Its unit is ignored.
    pub(crate) fn from_quota(quota: Quota) -> Result<Self, BudgetError> {
        let quota = Quota::new(Unit::Tokens, quota.amount(), quota.window().duration())?.of_kind(quota.kind())?;
        match quota.for_callers() {
            Some(slice) if slice.window() > WindowLength::MINUTE => Ok(Self(quota)),
            _ => Err(BudgetError::Length(Self(quota))),
        }
    }

    /// Returns the quota that counts this budget in millionths of a dollar.
    pub(crate) const fn quota(self) -> Quota {
        self.0
    }

    /// Wraps a result of [`Budget::quota`].
    pub(super) const fn counted_by(quota: Quota) -> Self {
        Self(quota)
    }

    /// Returns the amount per window.
    pub const fn amount(self) -> Usd {
        Usd::from_micros(self.0.amount())
    }

    /// Returns the kind of window.
    pub const fn kind(self) -> WindowKind {
        self.0.kind()
    }

    /// Returns the length of a window. For a calendar kind, this is [`WindowKind::nominal_length`].
    pub const fn window(self) -> WindowLength {
        self.0.window()
    }
}

impl fmt::Display for Budget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.readable_in_dollars())
    }
}

impl fmt::Debug for Budget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Budget({self})")
    }
}

/// An amount without a window yet. Call a method such as [`per_month`](Self::per_month) to get a [`Budget`].
///
/// # Panics
/// Every method panics if the amount is zero or exceeds [`Budget::MAX_AMOUNT`]. Use [`Budget::new`] for unchecked
/// input.
#[derive(Clone, Copy, Debug)]
#[must_use = "a budget needs a window: call per_month() or per()"]
pub struct BudgetAmount(Usd);

impl BudgetAmount {
    /// Returns a budget of this amount per calendar day in `zone`.
    pub fn per_day(self, zone: Zone) -> Budget {
        self.build(WindowLength::DAY.duration(), WindowKind::Day { zone })
    }

    /// Returns a budget of this amount per calendar week in `zone`. Weeks start on Monday.
    pub fn per_week(self, zone: Zone) -> Budget {
        self.build(WindowLength::WEEK.duration(), WindowKind::Week { zone })
    }

    /// Returns a budget of this amount per calendar month in `zone`.
    pub fn per_month(self, zone: Zone) -> Budget {
        self.build(WindowLength::MONTH.duration(), WindowKind::Month { zone })
    }

    /// Returns a budget of this amount per calendar year in `zone`.
    pub fn per_year(self, zone: Zone) -> Budget {
        self.build(WindowLength::YEAR.duration(), WindowKind::Year { zone })
    }

    /// Returns a budget of this amount per fixed window of the given length.
    ///
    /// # Panics
    /// Also panics unless the window is a whole number of milliseconds, longer than a minute and at most 366 days.
    pub fn per(self, window: Duration) -> Budget {
        self.build(window, WindowKind::Fixed)
    }

    fn build(self, window: Duration, kind: WindowKind) -> Budget {
        Budget::new(self.0, window, kind).unwrap_or_else(|error| panic!("{error}"))
    }
}

/// The error for an invalid budget, or an invalid list of budgets.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BudgetError {
    /// The limiter runs in a pod that has no lasting state directory.
    #[error("{0}")]
    Unstored(String),
    /// The amount is zero.
    #[error("the budget is $0, which would reject every request. Use at least $0.000001")]
    ZeroAmount,
    /// The amount exceeds [`Budget::MAX_AMOUNT`].
    #[error("the budget of {0} is too large. The maximum is {max}", max = Budget::MAX_AMOUNT)]
    AmountTooLarge(Usd),
    /// The window, or the slice in which it is counted, lasts a minute or less, or more than 366 days.
    #[error(
        "the budget of {0} cannot be enforced: {part} must last longer than a minute, and at most 366 days",
        part = .0.kind().counted_in()
    )]
    Length(Budget),
    /// The window's length does not work with its kind.
    #[error(transparent)]
    Window(QuotaError),
    /// The burst is too small for the bucket's refill rate, or exceeds the maximum amount.
    #[error("the burst of {burst} is out of range for this rate. Use {least} to {max}", max = Budget::MAX_AMOUNT)]
    #[non_exhaustive]
    Burst {
        /// The requested burst.
        burst: Usd,
        /// The smallest valid burst.
        least: Usd,
    },
    /// The list of budgets with this name is empty or too long.
    #[error("each {0} needs 1 to 4 budgets")]
    Count(String),
    /// Two budgets have the same windows.
    #[error("each {name} has two budgets with the same window ({budget}). Keep only the smaller one")]
    #[non_exhaustive]
    Repeated {
        /// The name of the budgets.
        name: String,
        /// One of the two budgets.
        budget: Budget,
    },
}

impl From<QuotaError> for BudgetError {
    /// Converts the error of a quota that counts millionths of a dollar.
    fn from(error: QuotaError) -> Self {
        match error {
            QuotaError::ZeroAmount => Self::ZeroAmount,
            QuotaError::AmountTooLarge(micros) => Self::AmountTooLarge(Usd::from_micros(micros)),
            QuotaError::Burst { burst, least } => {
                Self::Burst { burst: Usd::from_micros(burst), least: Usd::from_micros(least) }
            }
            other => Self::Window(other),
        }
    }
}
