//! Quotas: an amount of a unit per window.

use std::fmt;
use std::num::NonZeroU64;
use std::time::Duration;

use super::error::QuotaError;
use super::hash::StableHash;
use super::kind::WindowKind;
use super::slices::Slices;
use super::unit::{MAX_AMOUNT, Unit};
use super::window::{Grid, WindowLength};
use super::zone::Zone;

/// An amount of a unit per window.
///
/// A quota of zero cannot be built. Replicas compare whole quotas to see whether they are configured
/// alike; rights pass between those that differ in the amount only (docs/decisions/0020).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Quota {
    unit: Unit,
    amount: NonZeroU64,
    window: WindowLength,
    kind: WindowKind,
    at_once: bool,
}

impl Quota {
    /// The largest amount: 2^41, about 2.2 trillion, half of what a wallet can hold.
    pub const MAX_AMOUNT: u64 = MAX_AMOUNT;

    /// Starts a quota of tokens, prompt and output together.
    ///
    /// ```
    /// use quotum::Quota;
    /// let quota = Quota::tokens(100_000).per_minute();
    /// assert_eq!(quota.amount(), 100_000);
    /// ```
    pub const fn tokens(amount: u64) -> QuotaAmount {
        QuotaAmount { unit: Unit::Tokens, amount }
    }

    /// Starts a quota of requests.
    pub const fn requests(amount: u64) -> QuotaAmount {
        QuotaAmount { unit: Unit::Requests, amount }
    }

    /// Starts a quota of prompt tokens.
    pub const fn input_tokens(amount: u64) -> QuotaAmount {
        QuotaAmount { unit: Unit::InputTokens, amount }
    }

    /// Starts a quota of output tokens.
    pub const fn output_tokens(amount: u64) -> QuotaAmount {
        QuotaAmount { unit: Unit::OutputTokens, amount }
    }

    /// Returns the quota that config or the wire describes.
    ///
    /// # Errors
    /// Says which of the parts is out of range; nothing was built.
    pub fn new(unit: Unit, amount: u64, window: Duration) -> Result<Self, QuotaError> {
        let amount = NonZeroU64::new(amount).ok_or(QuotaError::ZeroAmount)?;
        if amount.get() > Self::MAX_AMOUNT {
            return Err(QuotaError::AmountTooLarge(amount.get()));
        }
        let window = WindowLength::new(window).ok_or(QuotaError::Window(window))?;
        Ok(Self { unit, amount, window, kind: WindowKind::Fixed, at_once: false })
    }

    /// Returns this quota with windows of another kind.
    ///
    /// # Errors
    /// Says why the kind does not fit amount and window; nothing was built.
    pub fn of_kind(self, kind: WindowKind) -> Result<Self, QuotaError> {
        Slices::of(self.amount(), self.window, kind, self.at_once).map(|_| Self { kind, ..self })
    }

    /// Returns this quota as a limit on every interval as long as the window
    /// ([`WindowKind::SLIDING`]).
    ///
    /// # Panics
    /// If the amount is under 5 or the window not a multiple of 4 ms: a mistake of the
    /// program. Input from outside goes through [`Quota::of_kind`].
    #[must_use]
    pub fn sliding(self) -> Self {
        self.of_kind(WindowKind::SLIDING).expect("a quota written in code fits its kind")
    }

    /// Returns this quota as a bucket that refills at amount / window and holds `burst`.
    ///
    /// # Panics
    /// If the burst is under 2.25 times what comes in within 250 ms or between two units,
    /// or over [`Quota::MAX_AMOUNT`]: a mistake of the program. Input from outside goes
    /// through [`Quota::of_kind`].
    #[must_use]
    pub fn bucket(self, burst: u64) -> Self {
        let burst = NonZeroU64::new(burst).expect("a burst written in code is not zero");
        self.of_kind(WindowKind::Bucket { burst }).expect("a quota written in code fits its kind")
    }

    /// Returns this quota without vesting. All of a long window can be spent at its start then, and a crash loses a
    /// replica's share for the rest of it.
    ///
    /// Windows of 20 minutes and more otherwise vest: a quarter at once, the rest in equal
    /// steps of about ten minutes. It changes nothing for shorter and other kinds of windows.
    #[must_use]
    pub const fn at_once(self) -> Self {
        Self { at_once: true, ..self }
    }

    /// Says whether a long window's rights come all at once.
    pub const fn is_at_once(self) -> bool {
        self.at_once
    }

    /// Returns what a minute lets through at this quota's rate.
    pub(crate) fn by_the_minute(self) -> u64 {
        let minute = u128::from(self.amount()) * 60_000 / u128::from(self.window.ms().get());
        minute.min(u128::from(MAX_AMOUNT)) as u64
    }

    /// Returns the slices in which this quota is counted.
    pub(crate) fn slices(self) -> Slices {
        Slices::of(self.amount(), self.window, self.kind, self.at_once).expect("checked when the quota was built")
    }

    /// Returns the grid on which use is counted: the slices of a sliding window or a bucket, or the windows themselves.
    pub fn grid(self) -> Grid {
        self.slices().grid
    }

    /// Returns the most that can ever be reserved in one slice of [`Quota::grid`], over all
    /// replicas, and so the largest request that can be admitted.
    pub fn largest_claim(self) -> u64 {
        self.slices().most()
    }

    /// Returns the fixed windows or days in which a caller's accounts keep this quota; `None` if they would be shorter than a
    /// second or longer than a day.
    ///
    /// An account carries nothing into the next window. So a slice of a bucket has half of the burst, because two slices can be
    /// spent at their border, and lasts as long as that takes to refill.
    pub(crate) fn for_callers(self) -> Option<Self> {
        let (amount, length) = match self.kind {
            WindowKind::Day { .. } => return Some(self),
            WindowKind::Fixed | WindowKind::Sliding { .. } => (self.slices().amount, self.slices().length()),
            WindowKind::Bucket { burst } => {
                let half = burst.get() / 2;
                let ms = (u128::from(half) * u128::from(self.window.ms().get())).div_ceil(self.amount().into());
                (half, Duration::from_millis(ms.try_into().ok()?))
            }
        };
        let slice = Self::new(self.unit, amount, length).ok()?;
        (WindowLength::SECOND..=WindowLength::DAY).contains(&slice.window).then_some(slice)
    }

    /// Returns how many slices of [`Quota::grid`] one window can touch. It is more than one only in a sliding window.
    pub(super) const fn slices_of_a_window(self) -> u64 {
        match self.kind {
            WindowKind::Sliding { parts } => parts as u64 + 1,
            _ => 1,
        }
    }

    /// Returns for how long what was used goes on counting: in a bucket until it is full again. Other windows than these two
    /// begin anew.
    pub(crate) fn looks_back(self) -> Duration {
        match self.kind {
            WindowKind::Fixed | WindowKind::Day { .. } => Duration::ZERO,
            WindowKind::Sliding { .. } => self.window.duration(),
            WindowKind::Bucket { burst } => {
                let window_ms = u128::from(self.window.ms().get());
                let refilled_ms = u128::from(burst.get()) * window_ms / u128::from(self.amount());
                Duration::from_millis(u64::try_from(refilled_ms).unwrap_or(u64::MAX))
            }
        }
    }

    /// Returns how long before the start of a slice of [`Quota::grid`] its shares are frozen: a quarter of its length,
    /// at most 2 s. An edge may not be longer either.
    pub fn lead(self) -> Duration {
        super::window::lead(self.slices().length())
    }

    /// Returns for how many slices of [`Quota::grid`] a right can be spent. It is more than one only in a bucket.
    pub fn lifetime(self) -> u64 {
        self.slices().lifetime
    }

    /// Returns what is counted.
    pub const fn unit(self) -> Unit {
        self.unit
    }

    /// Returns the limit of one window, in units.
    pub const fn amount(self) -> u64 {
        self.amount.get()
    }

    /// Returns the length of a window.
    pub const fn window(self) -> WindowLength {
        self.window
    }

    /// Returns how windows follow one another.
    pub const fn kind(self) -> WindowKind {
        self.kind
    }

    /// Returns the quota with another amount, at least 1.
    pub(crate) const fn with_amount(self, amount: u64) -> Self {
        let amount = match NonZeroU64::new(amount) {
            Some(amount) => amount,
            None => NonZeroU64::MIN,
        };
        Self { amount, ..self }
    }

    /// Returns what quotas are sorted by so that those of one unit stand together, the shortest windows first.
    pub(crate) const fn by_length(self) -> (Unit, NonZeroU64, WindowKind, NonZeroU64) {
        (self.unit, self.window.ms(), self.kind, self.amount)
    }

    /// Returns the hash of all parts: the version as logs and /status show it.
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
            WindowKind::Day { zone } => {
                hash.write_u64(3);
                hash.write(&zone.to_bytes());
            }
        }
        hash.write(&[u8::from(self.at_once)]);
        hash.finish()
    }
}

impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { unit, amount, window, .. } = self;
        match self.kind {
            WindowKind::Fixed => write!(f, "{amount} {unit} per {window:?}"),
            WindowKind::Sliding { .. } => write!(f, "{amount} {unit} in any {window:?}"),
            WindowKind::Bucket { burst } => write!(f, "{amount} {unit} per {window:?} with a burst of {burst}"),
            WindowKind::Day { zone: Zone::UTC } => write!(f, "{amount} {unit} per day of UTC"),
            WindowKind::Day { zone } => write!(f, "{amount} {unit} per day of {zone}"),
        }
    }
}

/// An amount that becomes a quota with its window.
#[derive(Clone, Copy, Debug)]
#[must_use = "a quota needs a window: call per_minute() or per()"]
pub struct QuotaAmount {
    unit: Unit,
    amount: u64,
}

impl QuotaAmount {
    /// Returns the quota per second.
    ///
    /// # Panics
    /// As [`QuotaAmount::per`].
    pub fn per_second(self) -> Quota {
        self.per(WindowLength::SECOND.duration())
    }

    /// Returns the quota per minute.
    ///
    /// # Panics
    /// As [`QuotaAmount::per`].
    pub fn per_minute(self) -> Quota {
        self.per(WindowLength::MINUTE.duration())
    }

    /// Returns the quota per local day of this zone.
    ///
    /// # Panics
    /// As [`QuotaAmount::per`].
    pub fn per_day(self, zone: Zone) -> Quota {
        let quota = self.per(WindowLength::DAY.duration());
        quota.of_kind(WindowKind::Day { zone }).expect("the window is a day")
    }

    /// Returns the quota per window of this length.
    ///
    /// # Panics
    /// If the amount is zero or over [`Quota::MAX_AMOUNT`], or the window is under
    /// 1 ms or over 366 days: a mistake of the program. Input from outside goes
    /// through [`Quota::new`].
    pub fn per(self, window: Duration) -> Quota {
        Quota::new(self.unit, self.amount, window).expect("a quota written in code is in range")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_of_zero_cannot_be_built() {
        assert_eq!(Quota::new(Unit::Tokens, 0, Duration::from_secs(60)), Err(QuotaError::ZeroAmount));
    }

    #[test]
    fn another_amount_is_another_version() {
        let minute = Quota::tokens(100).per_minute();
        assert_ne!(minute.version(), Quota::tokens(101).per_minute().version());
        assert_ne!(minute.version(), Quota::requests(100).per_minute().version());
    }
}
