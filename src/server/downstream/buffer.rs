//! Buffer for one request body. Its memory stays charged to its lease until the last slice of it is dropped.
//!
//! Large bodies use an anonymous memory mapping, which goes back to the operating system when dropped. The allocator
//! would copy them as they grow, and keep their memory in per-thread arenas after they are freed.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use memmap2::{MmapMut, MmapOptions};

use super::body_memory::Lease;
use crate::layer::parts::MAX_INLINE;

/// Largest body that is stored on the heap, which avoids the system calls and page faults of a mapping. The text of
/// a usual context window fits.
const MAX_HEAP_BODY: usize = 1 << 20;

/// Once bodies take this many bytes of heap in total, only those up to `MAX_INLINE` are stored on the heap.
const MAX_HEAP: usize = 16 << 20;

static ON_HEAP: AtomicUsize = AtomicUsize::new(0);

/// A body that is being received or read.
#[derive(Debug)]
pub(in crate::server) struct Buffer {
    heap: Vec<u8>,
    /// The memory mapping used instead of `heap` for a large body, and the number of bytes written to it.
    mapped: Option<(MmapMut, usize)>,
    /// The declared content length, or 0 if unknown.
    declared_len: usize,
    /// The maximum length of the body.
    max_len: usize,
    /// The last field, so that it is dropped after the memory.
    pub(in crate::server) lease: Lease,
}

impl Buffer {
    pub(in crate::server) fn new(declared_len: usize, max_len: usize, lease: Lease) -> Self {
        Self { heap: Vec::new(), mapped: None, declared_len, max_len, lease }
    }

    /// Appends a chunk.
    ///
    /// # Errors
    /// If the system is out of memory, or the body exceeds its declared length.
    pub(in crate::server) fn push(&mut self, chunk: &[u8]) -> io::Result<()> {
        if self.mapped.is_none() {
            let length = self.declared_len.max(self.heap.len() + chunk.len());
            if length <= MAX_INLINE || (length <= MAX_HEAP_BODY && ON_HEAP.load(Ordering::Relaxed) < MAX_HEAP) {
                let before = self.heap.capacity();
                self.heap.reserve_exact(length - self.heap.len());
                ON_HEAP.fetch_add(self.heap.capacity() - before, Ordering::Relaxed);
                self.heap.extend_from_slice(chunk);
                return Ok(());
            }

            // Only the pages that are written take memory.
            let mut map = MmapOptions::new().len(self.max_len.max(length)).no_reserve_swap().map_anon()?;
            #[cfg(target_os = "linux")]
            let _ = map.advise(memmap2::Advice::NoHugePage);
            let heap = std::mem::take(&mut self.heap);
            ON_HEAP.fetch_sub(heap.capacity(), Ordering::Relaxed);
            map[..heap.len()].copy_from_slice(&heap);
            self.mapped = Some((map, heap.len()));
        }

        if let Some((map, filled)) = &mut self.mapped {
            map.get_mut(*filled..*filled + chunk.len()).ok_or(io::ErrorKind::InvalidData)?.copy_from_slice(chunk);
            *filled += chunk.len();
        }
        Ok(())
    }

    pub(in crate::server) fn bytes(&self) -> &[u8] {
        self.mapped.as_ref().map_or(&self.heap, |(map, filled)| &map[..*filled])
    }

    pub(in crate::server) fn bytes_mut(&mut self) -> &mut [u8] {
        self.mapped.as_mut().map_or(&mut self.heap, |(map, filled)| &mut map[..*filled])
    }

    /// Returns the body without copying. The buffer becomes mutable again once all slices of it are dropped.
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
