//! Amounts of money, and the names under which budgets are counted.

use std::fmt;

const MICROS_PER_DOLLAR: u64 = 1_000_000;

/// The prefix that separates the names of budgets from those of other per-caller limits. It is part of every account's
/// id, so it must be the same in every release.
const BUDGET_PREFIX: &str = "\0usd\0";

/// An amount of US dollars, counted in millionths.
///
/// ```
/// use quotum::Usd;
/// assert_eq!(Usd::from_dollars(0.07), Some(Usd::from_micros(70_000)));
/// assert_eq!(Usd::from_micros(12_500_000).to_string(), "$12.50");
/// ```
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Usd(u64);

impl Usd {
    /// No money.
    pub const ZERO: Self = Self(0);

    /// Creates an amount from millionths of a dollar.
    pub const fn from_micros(micros: u64) -> Self {
        Self(micros)
    }

    /// Creates an amount from dollars, rounded up to a millionth. Floating-point error is not rounded up, so 0.07 is
    /// exactly 70,000 millionths. Returns `None` if `dollars` is negative, not a number, or too large to count.
    pub fn from_dollars(dollars: f64) -> Option<Self> {
        let micros = dollars * MICROS_PER_DOLLAR as f64;
        let nearest = micros.round();
        let is_whole = (micros - nearest).abs() <= micros * 8.0 * f64::EPSILON;
        let rounded = if is_whole { nearest } else { micros.ceil() };
        (0.0..u64::MAX as f64).contains(&micros).then_some(Self(rounded as u64))
    }

    /// Returns the amount in millionths of a dollar.
    pub const fn micros(self) -> u64 {
        self.0
    }

    /// Returns the amount in dollars.
    pub fn dollars(self) -> f64 {
        self.0 as f64 / MICROS_PER_DOLLAR as f64
    }
}

impl fmt::Display for Usd {
    /// Writes two decimals, or up to six if the amount has fractions of a cent.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let decimals = format!("{:06}", self.0 % MICROS_PER_DOLLAR);
        f.pad(&format!("${}.{:0<2}", self.0 / MICROS_PER_DOLLAR, decimals.trim_end_matches('0')))
    }
}

impl fmt::Debug for Usd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Returns the internal name of the per-caller limit that counts the budgets called `name`.
pub(crate) fn budget_name(name: &str) -> String {
    format!("{BUDGET_PREFIX}{name}")
}

/// Splits the internal name of a per-caller limit into the name to show, and whether the limit counts dollars.
pub(crate) fn split_name(internal: &str) -> (&str, bool) {
    internal.strip_prefix(BUDGET_PREFIX).map_or((internal, false), |name| (name, true))
}
