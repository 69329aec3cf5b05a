//! Counter of the text bytes in a JSON value.
//!
//! The count is an upper bound on the text's tokens, because every token is at least one byte.

use std::fmt;

use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

/// Maximum length in JSON of a boolean, an integer and a float.
pub(super) const BOOL_BYTES: u64 = 5;
pub(super) const INTEGER_BYTES: u64 = 20;
pub(super) const FLOAT_BYTES: u64 = 24;

/// Total UTF-8 bytes of all strings in a value, excluding object keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TextBytes(pub(super) u64);

impl<'de> Deserialize<'de> for TextBytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Count;

        impl<'de> Visitor<'de> for Count {
            type Value = u64;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("any JSON value")
            }

            fn visit_str<E>(self, text: &str) -> Result<u64, E> {
                Ok(text.len() as u64)
            }

            // In tool calls, numbers and booleans are text to the model.
            fn visit_bool<E>(self, _: bool) -> Result<u64, E> {
                Ok(BOOL_BYTES)
            }

            fn visit_i64<E>(self, _: i64) -> Result<u64, E> {
                Ok(INTEGER_BYTES)
            }

            fn visit_u64<E>(self, _: u64) -> Result<u64, E> {
                Ok(INTEGER_BYTES)
            }

            fn visit_f64<E>(self, _: f64) -> Result<u64, E> {
                Ok(FLOAT_BYTES)
            }

            fn visit_unit<E>(self) -> Result<u64, E> {
                Ok(0)
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<u64, A::Error> {
                let mut sum = 0u64;
                while let Some(TextBytes(bytes)) = items.next_element()? {
                    sum = sum.saturating_add(bytes);
                }
                Ok(sum)
            }

            fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<u64, A::Error> {
                let mut sum = 0u64;
                while let Some((_, TextBytes(bytes))) = fields.next_entry::<IgnoredAny, _>()? {
                    sum = sum.saturating_add(bytes);
                }
                Ok(sum)
            }
        }

        deserializer.deserialize_any(Count).map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_count_their_decoded_bytes() {
        let text = r#"[{"content":"h\u00e9","parts":[{"text":"abc"}]}, null]"#;
        assert_eq!(serde_json::from_str::<TextBytes>(text).unwrap(), TextBytes(3 + 3));
    }
}
