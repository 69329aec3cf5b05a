//! The number of pages that a PDF's page tree claims. Editors leave removed and rewritten pages in the file, but not in
//! the tree.

/// How many nested dictionaries are remembered. Binary content can open any number of them, so older ones are overwritten.
const DEPTH: usize = 8;

/// The entries of a dictionary that show whether it is the root of a page tree.
#[derive(Clone, Copy, Default)]
pub(super) struct Dictionary {
    /// Whether it has `/Type /Pages`. Bookmarks have a `/Count` too.
    pub(super) is_node: bool,
    pub(super) has_parent: bool,
    pub(super) count: u64,
}

#[derive(Default)]
pub(super) struct PageTree {
    /// A ring buffer of the open dictionaries, of which the one at `innermost` was opened last.
    open: [Dictionary; DEPTH],
    innermost: usize,
    /// The largest count of a root since the last trailer.
    in_revision: u64,
    /// The same for the latest earlier revision that had a root.
    in_earlier_revision: u64,
}

impl PageTree {
    pub(super) const fn dictionary(&mut self) -> &mut Dictionary {
        &mut self.open[self.innermost]
    }

    pub(super) fn open_dictionary(&mut self) {
        self.innermost = (self.innermost + 1) % DEPTH;
        *self.dictionary() = Dictionary::default();
    }

    pub(super) fn close_dictionary(&mut self) {
        let closed = std::mem::take(self.dictionary());
        self.innermost = (self.innermost + DEPTH - 1) % DEPTH;

        if closed.is_node && !closed.has_parent {
            self.add_root(closed.count);
        }
    }

    pub(super) fn add_root(&mut self, count: u64) {
        self.in_revision = self.in_revision.max(count);
    }

    /// Notes a trailer. An incremental update may follow, whose root then replaces the earlier ones.
    pub(super) const fn end_revision(&mut self) {
        self.in_earlier_revision = self.count();
        self.in_revision = 0;
    }

    /// Returns the count of the latest root, or 0 if none was found.
    pub(super) const fn count(&self) -> u64 {
        if self.in_revision > 0 { self.in_revision } else { self.in_earlier_revision }
    }
}
