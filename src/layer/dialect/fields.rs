//! A JSON object parsed into keys and raw values.
//!
//! Invariants: every value can be forwarded byte for byte. Duplicate keys are rejected, because it is unknown which
//! value an upstream would use.

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;
use serde::Deserialize;
use serde::de::{Deserializer, Error, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::json::Text;

/// An object's fields, in their original order.
#[derive(Debug)]
pub(super) struct Fields<'a>(Vec<Field<'a>>);

#[derive(Debug)]
struct Field<'a> {
    name: Cow<'a, str>,
    /// The raw JSON of the value. In an outline it may be a marker.
    written: &'a str,
    value: Json<'a>,
}

/// A valid JSON value.
#[derive(Clone, Copy, Debug)]
pub(super) struct Json<'a>(&'a str);

impl<'a> Json<'a> {
    pub(super) fn get(self) -> &'a str {
        self.0
    }
}

impl<'a> Fields<'a> {
    /// Reads an object.
    pub(super) fn parse(json: &'a str) -> serde_json::Result<Self> {
        // serde_json would copy a string of any length into its error.
        let is_long_string = json.len() > MAX_NAME && json.trim_ascii_start().starts_with('"');
        serde_json::from_str(if is_long_string { "\"\"" } else { json })
    }

    /// Resolves an outline's markers for reading. Edits still write the markers.
    pub(super) fn resolved(mut self, resolve: impl Fn(&str) -> Option<&'a str>) -> Self {
        for field in &mut self.0 {
            field.value = resolve(field.written).map_or(field.value, Json);
        }
        self
    }

    /// Returns each name with its value.
    pub(super) fn values(&self) -> impl Iterator<Item = (&str, Json<'a>)> {
        self.0.iter().map(|field| (&*field.name, field.value))
    }

    /// Returns the value of a field, unless it is absent or `null`.
    #[inline]
    pub(super) fn get(&self, name: &str) -> Option<Json<'a>> {
        let field = self.0.iter().find(|field| field.name == name)?;
        (field.written != "null").then_some(field.value)
    }

    /// Serializes the object with one field set. All other values are preserved byte for byte.
    pub(super) fn with(&self, name: &str, value: &str) -> Bytes {
        self.written(name, Some(value))
    }

    /// Serializes the object without a field. Returns `None` if it has no such field.
    pub(super) fn without(&self, name: &str) -> Option<Bytes> {
        self.0.iter().any(|field| field.name == name).then(|| self.written(name, None))
    }

    /// Returns each name with its raw JSON, without resolving markers.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &str)> + Clone {
        self.0.iter().map(|field| (&*field.name, field.written))
    }

    /// Returns the object as text with only the fields that `keep` accepts.
    pub(super) fn retaining(&self, keep: impl Fn(&str) -> bool) -> Bytes {
        Self::object(self.iter().filter(|(name, _)| keep(name)))
    }

    fn written(&self, name: &str, value: Option<&str>) -> Bytes {
        Self::object(self.iter().filter(|(field, _)| *field != name).chain(value.map(|value| (name, value))))
    }

    /// Returns the text of an object with these names and JSON values.
    pub(super) fn object<'b>(fields: impl Iterator<Item = (&'b str, &'b str)> + Clone) -> Bytes {
        // Only an estimate, because the rare names that need escapes are longer.
        let length: usize = fields.clone().map(|(field, value)| field.len() + value.len() + r#""":,"#.len()).sum();
        let mut text = Vec::with_capacity(2 + length);

        for (field, value) in fields {
            text.push(if text.is_empty() { b'{' } else { b',' });
            // Writing to memory does not fail.
            let _ = serde_json::to_writer(&mut text, field);
            text.push(b':');
            text.extend_from_slice(value.as_bytes());
        }

        if text.is_empty() {
            text.push(b'{');
        }
        text.push(b'}');
        Bytes::from(text)
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Fields<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Object;

        impl<'de> Visitor<'de> for Object {
            type Value = Fields<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a JSON object")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Fields<'de>, A::Error> {
                let mut fields: Vec<Field<'de>> = Vec::with_capacity(USUAL_FIELDS);
                while let Some((name, value)) = map.next_entry::<&'de RawValue, &'de RawValue>()? {
                    let name = Text::of(name.get()).filter(|name| name.length <= Some(MAX_NAME));
                    let name = name.ok_or_else(|| A::Error::custom(BAD_NAME))?.prefix(MAX_NAME);

                    if fields.iter().any(|field| field.name == name) {
                        return Err(A::Error::custom(DUPLICATE));
                    }
                    if fields.len() == MAX_FIELDS {
                        return Err(A::Error::custom(TOO_MANY));
                    }

                    fields.push(Field { name, written: value.get(), value: Json(value.get()) });
                }
                Ok(Fields(fields))
            }
        }

        deserializer.deserialize_map(Object)
    }
}

/// Parses JSON. Validates UTF-8 once up front, to avoid checking each name and value separately.
pub(super) fn from_bytes<'a, T: Deserialize<'a>>(json: &'a [u8]) -> serde_json::Result<T> {
    std::str::from_utf8(json).map_or_else(|_| serde_json::from_slice(json), serde_json::from_str)
}

/// Maximum number of fields in an object. Far more than any API uses, and few enough to check for duplicates pairwise.
pub(super) const MAX_FIELDS: usize = 256;

/// Maximum length of a field name, in bytes.
const MAX_NAME: usize = 1 << 10;

/// Initial capacity for fields, enough for most requests and responses.
const USUAL_FIELDS: usize = 8;

const DUPLICATE: &str = "duplicate field";
const BAD_NAME: &str = "invalid field name";
const TOO_MANY: &str = "too many fields";

/// Describes why valid JSON could not be parsed as [`Fields`], without quoting any of the input.
pub(super) fn not_fields(error: &serde_json::Error) -> String {
    let message = error.to_string();
    // Match the prefix, because an error about a value may quote the same words later in its text.
    if message.starts_with(DUPLICATE) {
        "has a duplicate field".to_owned()
    } else if message.starts_with(TOO_MANY) {
        format!("is an object of more than {MAX_FIELDS} fields")
    } else if message.starts_with(BAD_NAME) {
        format!("has a field name that is longer than {MAX_NAME} bytes or not valid Unicode")
    } else {
        "is not an object".to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_a_field_preserves_the_others() {
        let fields: Fields<'_> = serde_json::from_str(r#"{"a": 1.50, "b" : {"c":  [1e2]}, "a\u0062": null}"#).unwrap();
        assert_eq!(&fields.with("d", "true")[..], br#"{"a":1.50,"b":{"c":  [1e2]},"ab":null,"d":true}"#);
        assert_eq!(&fields.with("b", "0")[..], br#"{"a":1.50,"ab":null,"b":0}"#);
        assert!(fields.get("ab").is_none());
        assert_eq!(fields.without("b").as_deref(), Some(&br#"{"a":1.50,"ab":null}"#[..]));
        assert_eq!(fields.without("c"), None);
        let one: Fields<'_> = serde_json::from_str(r#"{"a":1}"#).unwrap();
        assert_eq!(one.without("a").as_deref(), Some(&b"{}"[..]));
    }

    #[test]
    fn duplicate_name_is_rejected() {
        assert!(serde_json::from_str::<Fields<'_>>(r#"{"max_tokens":1,"max\u005ftokens":2}"#).is_err());
    }
}
