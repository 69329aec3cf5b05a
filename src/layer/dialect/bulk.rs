//! Storage for the long values of a request body, which are replaced by short markers in the body's *outline*.
//!
//! The proxy edits bodies (model, `stream_options`, defaults, LiteLLM's fields), differently for each attempt. It edits
//! only the outline and sends the long values as slices of the original, so each body is in memory only once.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use bytes::Bytes;

/// Bodies up to this size are used as they are, without markers.
pub const MAX_INLINE: usize = 16 << 10;

/// Number of hexadecimal digits in a marker that hold the index of its value.
const DIGITS: usize = 4;

/// The long values extracted from a body. Cheap to clone. Empty by default.
#[derive(Clone, Debug, Default)]
pub struct Bulk(Option<Arc<Values>>);

#[derive(Debug)]
pub(super) struct Values {
    /// The common prefix of the markers, which are JSON strings. It is random, so that a body cannot contain it.
    prefix: String,
    values: Vec<Bytes>,
    body: Bytes,
    /// The outline before any edit.
    outline: Bytes,
}

impl Values {
    pub(super) fn new(body: &Bytes) -> Self {
        let random = RandomState::new();
        let prefix = format!("\"{:016x}{:016x}", random.hash_one(0), random.hash_one(1));
        Self { prefix, values: Vec::new(), body: body.clone(), outline: Bytes::new() }
    }

    /// Stores a part of the body and returns its marker.
    pub(super) fn take(&mut self, part: &[u8]) -> String {
        self.values.push(self.body.slice_ref(part));
        format!("{}{:0DIGITS$x}\"", self.prefix, self.values.len() - 1)
    }

    /// Returns the value of the marker that `text` begins with.
    fn get(&self, text: &[u8]) -> Option<&Bytes> {
        let digits = text.strip_prefix(self.prefix.as_bytes())?.get(..DIGITS)?;
        self.values.get(usize::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()?)
    }

    pub(super) fn with_outline(self, outline: Bytes) -> (Bytes, Bulk) {
        (outline.clone(), Bulk(Some(Arc::new(Self { outline, ..self }))))
    }
}

impl Bulk {
    /// Returns the values of a body without markers.
    pub(in crate::layer) fn none() -> &'static Self {
        &Self(None)
    }

    /// Returns an outline that is a single marker, for a body that cannot be edited.
    pub fn opaque(body: &Bytes) -> (Bytes, Self) {
        let mut values = Values::new(body);
        let marker = values.take(body);
        values.with_outline(marker.into())
    }

    /// Returns the original JSON if `json` is a marker.
    pub(super) fn resolve(&self, json: &str) -> Option<&str> {
        str::from_utf8(self.0.as_ref()?.get(json.as_bytes())?).ok()
    }

    /// Returns the length of an outline with its markers expanded.
    pub fn length(&self, outline: &Bytes) -> usize {
        self.0.as_ref().map_or(outline.len(), |_| self.chunks(outline.clone()).iter().map(Bytes::len).sum())
    }

    /// Returns whether no values were extracted, so that the outline is the whole body.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Expands an outline into the chunks of the full body. An unedited outline yields the original, byte for byte.
    pub fn chunks(&self, mut outline: Bytes) -> Vec<Bytes> {
        let Some(bulk) = &self.0 else { return vec![outline] };
        if outline == bulk.outline {
            return vec![bulk.body.clone()];
        }

        let mut pieces = Vec::new();
        while let Some(at) = memchr::memmem::find(&outline, bulk.prefix.as_bytes())
            && let Some(value) = bulk.get(&outline[at..])
        {
            pieces.extend([outline.slice(..at), value.clone()]);
            outline = outline.slice(outline.len().min(at + bulk.prefix.len() + DIGITS + 1)..);
        }
        pieces.push(outline);
        pieces
    }
}
