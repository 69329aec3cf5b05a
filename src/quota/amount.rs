//! Quotas: an amount of a unit per window.

use std::fmt;
use std::num::NonZeroU64;
use std::time::Duration;

use super::error::QuotaError;
use super::hash::StableHash;
use super::kind::WindowKind;
use super::slices::Slices;
use super::time::Timestamp;
use super::unit::{MAX_AMOUNT, Unit};
use super::usd::Usd;
use super::window::{Grid, Window, WindowLength};
use super::zone::Zone;

/// An amount of one unit per window, such as 100,000 tokens per minute.
///
/// The amount is never zero. Replicas compare whole quotas to detect configuration mismatches. They can still transfer
/// rights between quotas that differ only in their amount (docs/decisions/0020).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Quota {
    unit: Unit,
    amount: NonZeroU64,
    window: WindowLength,
    kind: WindowKind,
    at_once: bool,
}

impl Quota {
    /// The maximum amount: 2^41, about 2.2 trillion. This is half the capacity of a wallet.
    pub const MAX_AMOUNT: u64 = MAX_AMOUNT;

    /// Starts building a quota of total tokens (prompt plus output).
    ///
    /// ```
    /// use quotum::Quota;
    /// let quota = Quota::tokens(100_000).per_minute();
    /// assert_eq!(quota.amount(), 100_000);
    /// ```
    pub const fn tokens(amount: u64) -> QuotaAmount {
        QuotaAmount { unit: Unit::Tokens, amount }
    }

    /// Starts building a quota of requests.
    pub const fn requests(amount: u64) -> QuotaAmount {
        QuotaAmount { unit: Unit::Requests, amount }
    }

    /// Starts building a quota of prompt tokens.
    pub const fn input_tokens(amount: u64) -> QuotaAmount {
        QuotaAmount { unit: Unit::InputTokens, amount }
    }

    /// Starts building a quota of output tokens.
    pub const fn output_tokens(amount: u64) -> QuotaAmount {
        QuotaAmount { unit: Unit::OutputTokens, amount }
    }

    /// Creates a quota with fixed windows from unchecked input, such as a config file or a peer's message.
    ///
    /// # Errors
    /// Returns an error if the amount or the window is out of range.
    pub fn new(unit: Unit, amount: u64, window: Duration) -> Result<Self, QuotaError> {
        let amount = NonZeroU64::new(amount).ok_or(QuotaError::ZeroAmount)?;
        if amount.get() > Self::MAX_AMOUNT {
            return Err(QuotaError::AmountTooLarge(amount.get()));
        }
        let window = WindowLength::new(window).ok_or(QuotaError::Window(window))?;
        Ok(Self { unit, amount, window, kind: WindowKind::Fixed, at_once: false })
    }

    /// Returns this quota with a different kind of window.
    ///
    /// # Errors
    /// Returns an error if `kind` does not work with the quota's amount and window length.
    pub fn of_kind(self, kind: WindowKind) -> Result<Self, QuotaError> {
        Slices::of(self.amount(), self.window, kind, self.at_once).map(|_| Self { kind, ..self })
    }

    /// Returns this quota with a sliding window ([`WindowKind::SLIDING`]), so that it is enforced over every interval
    /// of the window's length.
    ///
    /// # Panics
    /// Panics if the amount is less than 5 or the window is not a multiple of 4 ms. Use [`Quota::of_kind`] for
    /// unchecked input.
    #[must_use]
    pub fn sliding(self) -> Self {
        self.of_kind(WindowKind::SLIDING).expect("the quota must be valid for a sliding window")
    }

    /// Returns this quota as a token bucket that refills at `amount / window` and has a capacity of `burst`.
    ///
    /// # Panics
    /// Panics if `burst` exceeds [`Quota::MAX_AMOUNT`], or is less than 2.25 times the refill of 250 ms (or of one
    /// unit, if that is more). Use [`Quota::of_kind`] for unchecked input.
    #[must_use]
    pub fn bucket(self, burst: u64) -> Self {
        let burst = NonZeroU64::new(burst).expect("the burst must not be zero");
        self.of_kind(WindowKind::Bucket { burst }).expect("the burst must be valid for the quota's rate")
    }

    /// Turns off gradual release, so that the whole amount of a long window is available from its start. The drawback
    /// is that a crash loses the replica's share for the rest of the window.
    ///
    /// By default, windows of 20 minutes or more are released gradually: 25% immediately, and the rest in equal steps
    /// about every ten minutes. This method has no effect on shorter windows, sliding windows or buckets.
    #[must_use]
    pub const fn at_once(self) -> Self {
        Self { at_once: true, ..self }
    }

    /// Returns whether gradual release is turned off. See [`Quota::at_once`].
    pub const fn is_at_once(self) -> bool {
        self.at_once
    }

    /// Returns whether a deployment gets this quota's amount in several steps.
    #[doc(hidden)]
    pub fn is_released_gradually(self) -> bool {
        self.slices().release_steps > 1
    }

    /// Returns this quota's rate in units per minute.
    pub(crate) fn rate_per_minute(self) -> u64 {
        let minute = u128::from(self.amount()) * 60_000 / u128::from(self.window.ms().get());
        minute.min(u128::from(MAX_AMOUNT)) as u64
    }

    /// Returns the slices in which this quota is counted.
    pub(crate) fn slices(self) -> Slices {
        Slices::of(self.amount(), self.window, self.kind, self.at_once).expect("checked when the quota was built")
    }

    /// Returns the intervals in which usage is counted: slices for a sliding window or a bucket, otherwise whole
    /// windows. For a calendar week, month or year, these are the days that it consists of.
    #[doc(hidden)]
    pub fn grid(self) -> Grid {
        self.slices().grid
    }

    /// Returns whether this is a bucket or a sliding window of up to a minute.
    pub(crate) fn has_short_slices(self) -> bool {
        matches!(self.kind, WindowKind::Sliding { .. } | WindowKind::Bucket { .. })
            && self.window <= WindowLength::MINUTE
    }

    /// Returns the calendar period that contains `at`, or for other kinds the slice of [`Quota::grid`].
    pub(crate) fn window_at(self, at: Timestamp) -> Window {
        match self.kind {
            WindowKind::Fixed => self.window.window_at(at),
            WindowKind::Week { zone } => zone.week_at(at),
            WindowKind::Month { zone } => zone.month_at(at),
            WindowKind::Year { zone } => zone.year_at(at),
            _ => self.grid().window_at(at),
        }
    }

    /// Returns the largest request that can be admitted. This is the maximum that all replicas together can reserve in
    /// one slice, which is the period for which they divide the quota.
    pub fn largest_claim(self) -> u64 {
        self.slices().max_spendable()
    }

    /// Returns the fixed-window or calendar quota that enforces this quota as a per-caller limit. Returns `None` if its
    /// window would be shorter than a second or longer than [`WindowLength::MAX`].
    ///
    /// Per-caller accounts carry nothing over to the next window. A bucket therefore becomes a window with half the
    /// burst, which lasts as long as that half takes to refill. Half, because two windows' amounts can be spent around
    /// a boundary.
    pub(crate) fn for_callers(self) -> Option<Self> {
        let (amount, length) = match self.kind {
            WindowKind::Day { .. } | WindowKind::Week { .. } | WindowKind::Month { .. } | WindowKind::Year { .. } => {
                return Some(self);
            }
            WindowKind::Fixed | WindowKind::Sliding { .. } => (self.slices().amount, self.slices().length()),
            WindowKind::Bucket { burst } => {
                let half = burst.get() / 2;
                let ms = (u128::from(half) * u128::from(self.window.ms().get())).div_ceil(self.amount().into());
                (half, Duration::from_millis(ms.try_into().ok()?))
            }
        };

        let slice = Self::new(self.unit, amount, length).ok()?;
        (slice.window >= WindowLength::SECOND).then_some(slice)
    }

    /// Returns how many slices of [`Quota::grid`] one window can overlap. This is 1 except for sliding windows.
    pub(super) const fn slices_per_window(self) -> u64 {
        match self.kind {
            WindowKind::Sliding { parts } => parts as u64 + 1,
            _ => 1,
        }
    }

    /// Returns how long past usage keeps counting against the quota: the window length for a sliding window, and the
    /// time to refill completely for a bucket. Fixed and calendar windows reset, so it is zero for them.
    pub(crate) fn lookback(self) -> Duration {
        match self.kind {
            WindowKind::Sliding { .. } => self.window.duration(),
            WindowKind::Bucket { burst } => {
                let window_ms = u128::from(self.window.ms().get());
                let refilled_ms = u128::from(burst.get()) * window_ms / u128::from(self.amount());
                Duration::from_millis(u64::try_from(refilled_ms).unwrap_or(u64::MAX))
            }
            _ => Duration::ZERO,
        }
    }

    /// Returns the lead time: how long before a slice starts its shares are fixed. It is 25% of the
    /// slice, at most 2 s. A [`Policy::edge`](crate::Policy::edge) of up to this length is valid.
    pub fn lead(self) -> Duration {
        super::window::lead(self.slices().length())
    }

    /// Returns the number of slices for which unused quota stays spendable. This is 1 except for
    /// buckets.
    pub fn lifetime(self) -> u64 {
        self.slices().lifetime
    }

    /// Returns the unit that the quota counts.
    pub const fn unit(self) -> Unit {
        self.unit
    }

    /// Returns the limit of one window, in units.
    pub const fn amount(self) -> u64 {
        self.amount.get()
    }

    /// Returns the length of a window. For a calendar kind, this is [`WindowKind::nominal_length`].
    pub const fn window(self) -> WindowLength {
        self.window
    }

    /// Returns the kind of window.
    pub const fn kind(self) -> WindowKind {
        self.kind
    }

    /// Returns this quota with a different amount. Zero is raised to 1.
    pub(crate) const fn with_amount(self, amount: u64) -> Self {
        let amount = match NonZeroU64::new(amount) {
            Some(amount) => amount,
            None => NonZeroU64::MIN,
        };
        Self { amount, ..self }
    }

    /// Returns a sort key that groups quotas by unit, with the shortest window first.
    pub(crate) const fn sort_key(self) -> (Unit, NonZeroU64, WindowKind, NonZeroU64) {
        (self.unit, self.window.ms(), self.kind, self.amount)
    }

    /// Returns a stable hash of all fields. Logs and `/status` show it as the quota's version.
    pub fn version(self) -> u64 {
        let mut hash = StableHash::new();
        hash.write_u64(self.unit as u64);
        hash.write_u64(self.amount.get());
        hash.write_u64(self.window.ms().get());

        match self.kind {
            WindowKind::Fixed => hash.write_u64(0),
            WindowKind::Sliding { parts } => hash.write(&[1, parts]),
            WindowKind::Bucket { burst } => {
                hash.write_u64(2);
                hash.write_u64(burst.get());
            }
            // Their nominal lengths tell the calendar kinds apart.
            WindowKind::Day { zone }
            | WindowKind::Week { zone }
            | WindowKind::Month { zone }
            | WindowKind::Year { zone } => {
                hash.write_u64(3);
                hash.write(&zone.to_bytes());
            }
        }

        hash.write(&[u8::from(self.at_once)]);
        hash.finish()
    }

    /// Describes the quota for messages, such as `3000 tokens per day`. The `Display` form is a value in `/status`, so
    /// it always gives the window in seconds.
    pub(crate) fn readable(self) -> String {
        format!("{} {} {}", self.amount, self.unit, self.readable_window(|burst| burst.to_string()))
    }

    /// Describes a quota that counts millionths of a dollar, such as `$200.00 per month (UTC)`.
    pub(crate) fn readable_in_dollars(self) -> String {
        let dollars = |micros| Usd::from_micros(micros).to_string();
        format!("{} {}", dollars(self.amount()), self.readable_window(dollars))
    }

    fn readable_window(self, show: impl Fn(u64) -> String) -> String {
        let window = self.window.readable();
        let name = self.kind.name();
        match (self.kind, self.kind.zone()) {
            (_, Some(Zone::UTC)) => format!("per {name} (UTC)"),
            (_, Some(zone)) => format!("per {name} (time zone {})", zone.readable()),
            (WindowKind::Sliding { .. }, _) => format!("in any {window}"),
            (WindowKind::Bucket { burst }, _) => format!("per {window} with a burst of {}", show(burst.get())),
            _ => format!("per {window}"),
        }
    }
}

impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { unit, amount, window, kind, .. } = self;
        match (kind, kind.zone()) {
            (_, Some(Zone::UTC)) => write!(f, "{amount} {unit} per {} of UTC", kind.name()),
            (_, Some(zone)) => write!(f, "{amount} {unit} per {} of {zone}", kind.name()),
            (WindowKind::Sliding { .. }, _) => write!(f, "{amount} {unit} in any {window:?}"),
            (WindowKind::Bucket { burst }, _) => write!(f, "{amount} {unit} per {window:?} with a burst of {burst}"),
            _ => write!(f, "{amount} {unit} per {window:?}"),
        }
    }
}

/// An amount without a window yet. Call a method such as [`per_minute`](Self::per_minute) to get a [`Quota`].
#[derive(Clone, Copy, Debug)]
#[must_use = "a quota needs a window: call per_minute() or per()"]
pub struct QuotaAmount {
    unit: Unit,
    amount: u64,
}

impl QuotaAmount {
    /// Returns a quota of this amount per second.
    ///
    /// # Panics
    /// See [`QuotaAmount::per`].
    pub fn per_second(self) -> Quota {
        self.per(WindowLength::SECOND.duration())
    }

    /// Returns a quota of this amount per minute.
    ///
    /// # Panics
    /// See [`QuotaAmount::per`].
    pub fn per_minute(self) -> Quota {
        self.per(WindowLength::MINUTE.duration())
    }

    /// Returns a quota of this amount per calendar day in `zone`.
    ///
    /// # Panics
    /// See [`QuotaAmount::per`].
    pub fn per_day(self, zone: Zone) -> Quota {
        let quota = self.per(WindowLength::DAY.duration());
        quota.of_kind(WindowKind::Day { zone }).expect("the window is a day")
    }

    /// Returns a quota of this amount per calendar week in `zone`, for per-caller limits. Weeks start on Monday.
    ///
    /// # Panics
    /// See [`QuotaAmount::per`].
    pub fn per_week(self, zone: Zone) -> Quota {
        let quota = self.per(WindowLength::WEEK.duration());
        quota.of_kind(WindowKind::Week { zone }).expect("the window is a week")
    }

    /// Returns a quota of this amount per calendar month in `zone`, for per-caller limits.
    ///
    /// # Panics
    /// See [`QuotaAmount::per`].
    pub fn per_month(self, zone: Zone) -> Quota {
        let quota = self.per(WindowLength::MONTH.duration());
        quota.of_kind(WindowKind::Month { zone }).expect("the window is a month")
    }

    /// Returns a quota of this amount per calendar year in `zone`, for per-caller limits.
    ///
    /// # Panics
    /// See [`QuotaAmount::per`].
    pub fn per_year(self, zone: Zone) -> Quota {
        let quota = self.per(WindowLength::YEAR.duration());
        quota.of_kind(WindowKind::Year { zone }).expect("the window is a year")
    }

    /// Returns a quota of this amount per fixed window of the given length.
    ///
    /// # Panics
    /// Panics if the amount is zero or exceeds [`Quota::MAX_AMOUNT`], or if the window is not a whole number of
    /// milliseconds from 1 ms to 366 days. Use [`Quota::new`] for unchecked input.
    pub fn per(self, window: Duration) -> Quota {
        Quota::new(self.unit, self.amount, window).expect("the amount and the window must be in range")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_amount_is_rejected() {
        assert_eq!(Quota::new(Unit::Tokens, 0, Duration::from_secs(60)), Err(QuotaError::ZeroAmount));
    }

    #[test]
    fn messages_name_long_windows() {
        let per = |seconds| Quota::tokens(3_000).per(Duration::from_secs(seconds));
        for (seconds, window) in [
            (1, "1s"),
            (60, "60s"),
            (90, "90s"),
            (600, "10 minutes"),
            (3_600, "hour"),
            (86_400, "day"),
            (90_000, "25 hours"),
            (30 * 86_400, "30 days"),
        ] {
            assert_eq!(per(seconds).readable(), format!("3000 tokens per {window}"));
        }
        assert_eq!(Quota::tokens(3_000).per_day(Zone::UTC).readable(), "3000 tokens per day (UTC)");
        assert_eq!(per(86_400).to_string(), "3000 tokens per 86400s");
    }

    #[test]
    fn version_depends_on_amount_and_unit() {
        let minute = Quota::tokens(100).per_minute();
        assert_ne!(minute.version(), Quota::tokens(101).per_minute().version());
        assert_ne!(minute.version(), Quota::requests(100).per_minute().version());
    }
}
