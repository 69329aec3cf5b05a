//! Service tiers. A tier is any name that the price fields of a model end with.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The bytes of a name that tell tiers apart. The longest name in use has 9.
const LENGTH: usize = 24;

/// The tiers that cost less than the standard one, and that providers apply without always reporting them.
const DISCOUNTS: [&str; 2] = ["flex", "balanced"];

/// The name of a service tier, or of an endpoint that has its own prices.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct Tier([u8; LENGTH]);

impl Tier {
    /// The tier of prices without a suffix. It is ordered before all others.
    pub const STANDARD: Self = Self([0; LENGTH]);

    pub(super) const PRIORITY: Self = Self::named("priority");

    /// Parses a `service_tier`. Returns `None` for `auto`, which leaves the choice to the provider.
    pub fn of(name: &str) -> Option<Self> {
        let is = |known: &str| name.eq_ignore_ascii_case(known);
        if is("auto") {
            None
        } else if ["standard", "standard_only", "default", "on_demand"].into_iter().any(is) {
            Some(Self::STANDARD)
        } else {
            Some(if is("fast") { Self::PRIORITY } else { Self::named(name) })
        }
    }

    /// Spells a name as the end of a price field: in lower case, and with `_` for all but letters and digits.
    pub(super) const fn named(name: &str) -> Self {
        let mut bytes = [0; LENGTH];
        let mut at = 0;
        while at < name.len() && at < LENGTH {
            let byte = name.as_bytes()[at];
            bytes[at] = if byte.is_ascii_alphanumeric() { byte.to_ascii_lowercase() } else { b'_' };
            at += 1;
        }
        Self(bytes)
    }

    pub(super) fn is_known_discount(self) -> bool {
        DISCOUNTS.map(Self::named).contains(&self)
    }
}

impl From<String> for Tier {
    fn from(name: String) -> Self {
        Self::of(&name).unwrap_or_default()
    }
}

impl From<Tier> for String {
    fn from(tier: Tier) -> Self {
        if tier == Tier::STANDARD {
            return "standard".into();
        }
        tier.0.into_iter().take_while(|byte| *byte != 0).map(char::from).collect()
    }
}

impl fmt::Debug for Tier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from(*self))
    }
}
