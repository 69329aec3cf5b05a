//! An untyped YAML value with locations, for fields with several forms: `mode: strict` or
//! `mode: { elastic: { beta: 0.05 } }`.
//!
//! Invariant: any value is accepted here, so that the field's own validation can suggest a fix.

use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{Location, Spanned};

use crate::config::model::access::TokenSource;

/// Any YAML value.
#[derive(Clone, Debug)]
pub(crate) enum Tree {
    Text(String),
    Number(f64),
    Map(Vec<(String, Spanned<Tree>)>),
    List(Vec<Spanned<Tree>>),
    Flag(bool),
    Nothing,
}

impl Tree {
    /// Returns whether this is a boolean or null.
    pub(crate) fn is_bool_or_null(&self) -> bool {
        matches!(self, Self::Flag(_) | Self::Nothing)
    }
}

/// Returns a value as JSON.
pub(in crate::config) fn json_of(tree: &Tree) -> serde_json::Value {
    use serde_json::Value;
    match tree {
        Tree::Text(text) => Value::from(text.as_str()),
        // Keep whole numbers as integers: `64.0` is not a valid token count.
        Tree::Number(number) if number.fract() == 0.0 && number.abs() < 1e15 => Value::from(*number as i64),
        Tree::Number(number) => Value::from(*number),
        Tree::Flag(flag) => Value::from(*flag),
        Tree::Nothing => Value::Null,
        Tree::List(list) => list.iter().map(|value| json_of(&value.value)).collect(),
        Tree::Map(map) => map.iter().map(|(name, value)| (name.clone(), json_of(&value.value))).collect(),
    }
}

/// Returns the location of the value that these keys lead to, or of the last one that exists on the way.
pub(in crate::config) fn locate(tree: &Spanned<Tree>, path: &[impl AsRef<str>]) -> Location {
    let (Tree::Map(entries), [key, rest @ ..]) = (&tree.value, path) else { return tree.referenced };
    entries.iter().find(|(name, _)| name == key.as_ref()).map_or(tree.referenced, |(_, value)| locate(value, rest))
}

impl fmt::Display for Tree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => write!(f, "`{text}`"),
            Self::Number(number) => write!(f, "`{number}`"),
            Self::Map(_) => f.write_str("a map"),
            Self::List(_) | Self::Flag(_) | Self::Nothing => f.write_str("this"),
        }
    }
}

impl<'de> Deserialize<'de> for Tree {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Any;

        impl<'de> Visitor<'de> for Any {
            type Value = Tree;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a name, or one name with its settings")
            }

            fn visit_str<E>(self, text: &str) -> Result<Tree, E> {
                Ok(Tree::Text(text.to_owned()))
            }

            fn visit_i64<E>(self, number: i64) -> Result<Tree, E> {
                Ok(Tree::Number(number as f64))
            }

            fn visit_u64<E>(self, number: u64) -> Result<Tree, E> {
                Ok(Tree::Number(number as f64))
            }

            fn visit_f64<E>(self, number: f64) -> Result<Tree, E> {
                Ok(Tree::Number(number))
            }

            fn visit_bool<E>(self, flag: bool) -> Result<Tree, E> {
                Ok(Tree::Flag(flag))
            }

            fn visit_unit<E>(self) -> Result<Tree, E> {
                Ok(Tree::Nothing)
            }

            fn visit_none<E>(self) -> Result<Tree, E> {
                Ok(Tree::Nothing)
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Tree, A::Error> {
                let mut elements = Vec::new();
                while let Some(element) = list.next_element()? {
                    elements.push(element);
                }
                Ok(Tree::List(elements))
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Tree, A::Error> {
                let mut entries = Vec::new();
                while let Some(entry) = map.next_entry()? {
                    entries.push(entry);
                }
                Ok(Tree::Map(entries))
            }
        }

        deserializer.deserialize_any(Any)
    }
}

impl TokenSource {
    /// Parses a command, given either as a list of arguments or as a shell command line.
    pub(in crate::config) fn command(written: &Tree) -> Option<Self> {
        let word = |word: &Tree| match word {
            Tree::Text(text) => Some(text.clone()),
            Tree::Number(number) => Some(number.to_string()),
            _ => None,
        };

        let words: Vec<String> = match written {
            Tree::List(words) => words.iter().map(|written| word(&written.value)).collect::<Option<_>>()?,
            Tree::Text(line) => ["sh", "-c", line].map(str::to_owned).to_vec(),
            _ => return None,
        };
        (!words.is_empty()).then_some(Self::Command(words))
    }
}
