//! Memory of one request body, which stays charged to its lease until the last slice of it is dropped.
//!
//! Large bodies are mapped from the operating system and returned to it. The allocator would copy them as they grow, and
//! keep their memory in each thread's arena after they are freed.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use memmap2::{MmapMut, MmapOptions};

use super::budget::Lease;
use crate::layer::parts::MAX_INLINE;

/// The longest body on the heap, where it costs no system calls.
const MAX_HEAP_BODY: usize = 128 << 10;

/// How many bytes of bodies may be on the heap before only short ones are put there.
const MAX_HEAP: usize = 16 << 20;

static ON_HEAP: AtomicUsize = AtomicUsize::new(0);

/// A body that is being received or read.
#[derive(Debug)]
pub(in crate::server) struct Buffer {
    heap: Vec<u8>,
    /// The mapping that is used instead, and how much of it is filled.
    mapped: Option<(MmapMut, usize)>,
    /// The length that was announced, or 0.
    announced: usize,
    /// The length that the body can reach.
    most: usize,
    /// The last field, so that it is dropped after the memory.
    pub(in crate::server) lease: Lease,
}

impl Buffer {
    pub(in crate::server) fn new(announced: usize, most: usize, lease: Lease) -> Self {
        Self { heap: Vec::new(), mapped: None, announced, most, lease }
    }

    /// Appends a piece.
    ///
    /// # Errors
    /// If the system has no memory, or the body becomes longer than was announced.
    pub(in crate::server) fn push(&mut self, piece: &[u8]) -> io::Result<()> {
        if self.mapped.is_none() {
            let length = self.announced.max(self.heap.len() + piece.len());
            if length <= MAX_INLINE || (length <= MAX_HEAP_BODY && ON_HEAP.load(Ordering::Relaxed) < MAX_HEAP) {
                let before = self.heap.capacity();
                self.heap.reserve_exact(length - self.heap.len());
                ON_HEAP.fetch_add(self.heap.capacity() - before, Ordering::Relaxed);
                self.heap.extend_from_slice(piece);
                return Ok(());
            }
            // Only the pages that are written take memory.
            let mut map = MmapOptions::new().len(self.most.max(length)).no_reserve_swap().map_anon()?;
            #[cfg(target_os = "linux")]
            let _ = map.advise(memmap2::Advice::NoHugePage);
            let heap = std::mem::take(&mut self.heap);
            ON_HEAP.fetch_sub(heap.capacity(), Ordering::Relaxed);
            map[..heap.len()].copy_from_slice(&heap);
            self.mapped = Some((map, heap.len()));
        }
        if let Some((map, filled)) = &mut self.mapped {
            map.get_mut(*filled..*filled + piece.len()).ok_or(io::ErrorKind::InvalidData)?.copy_from_slice(piece);
            *filled += piece.len();
        }
        Ok(())
    }

    pub(in crate::server) fn bytes(&self) -> &[u8] {
        self.mapped.as_ref().map_or(&self.heap, |(map, filled)| &map[..*filled])
    }

    pub(in crate::server) fn bytes_mut(&mut self) -> &mut [u8] {
        self.mapped.as_mut().map_or(&mut self.heap, |(map, filled)| &mut map[..*filled])
    }

    /// Returns the body without a copy. The buffer can be changed again once all slices of it are dropped.
    pub(in crate::server) fn share(self: &Arc<Self>) -> Bytes {
        struct Shared(Arc<Buffer>);

        impl AsRef<[u8]> for Shared {
            fn as_ref(&self) -> &[u8] {
                self.0.bytes()
            }
        }

        Bytes::from_owner(Shared(Arc::clone(self)))
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        ON_HEAP.fetch_sub(self.heap.capacity(), Ordering::Relaxed);
    }
}
